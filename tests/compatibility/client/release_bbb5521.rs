//! The items that release bbb5521 adds to `quipu-client`.

use super::*;

implements! { Access: Clone + Debug + Send + Sync + Unpin }
function! { Access::alter_user: async fn(it: &Access, name: &str, change: UserChange) -> Result<()>
}
function! { Access::delete_user: async fn(it: &Access, name: &str) -> Result<()> }
function! { Access::list_users: async fn(it: &Access) -> Result<Vec<UserDescription>> }
function! { Access::create_acls: async fn(it: &Access, acls: &[acl::Acl]) -> Result<()> }
function! { Access::delete_acls: async fn(it: &Access, acls: &[acl::Acl]) -> Result<Vec<acl::Acl>> }
function! { Access::list_acls: async fn(it: &Access) -> Result<Vec<acl::Acl>> }
function! { Access::check: async fn(it: &Access, principal: &acl::Principal, host: Option<IpAddr>,
operation: acl::Operation, resource_type: acl::ResourceType, name: &str) ->
Result<AccessDecision> }
function! { Access::history: async fn(it: &Access, from: Offset) -> Result<HistoryPage> }

all_fields! { AccessDecision { allowed: bool, acl: Option<acl::Acl> } }
implements! { AccessDecision: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

function! { Admin::plan_rebalance: async fn(it: &Admin, leaders_only: bool) -> Result<RebalancePlan>
}
function! { Admin::list_offset: async fn(it: &Admin, topic: &str, partition: u32, at: OffsetSpec) ->
Result<ListedOffset> }
function! { Admin::check_health: async fn(it: &Admin) -> Result<ClusterHealth> }
function! { Admin::resolve_offset: async fn(it: &Admin, topic: &str, partition: u32,
start: StartOffset) -> Result<Offset> }
function! { Admin::list_group_offsets: async fn(it: &Admin, group: &str) -> Result<Vec<GroupOffset>>
}
function! { Admin::alter_group_offsets: async fn(it: &Admin, group: &str, offsets: &[GroupOffset])
-> Result<()> }

function! { Assignment::new: fn(topic: &str, partition: u32, start: StartOffset) -> Assignment }
function! { Assignment::until: fn(it: Assignment, end: EndOffset) -> Assignment }

variants! { Assignor { RackAware } }

all_fields! { CircuitBreakerConfig { failure_threshold: u32, pause: Duration, max_pause: Duration }
}
implements! { CircuitBreakerConfig: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync +
Unpin }

function! { Client::transactional_producer: async fn(it: &Client, transactional_id: &str,
config: TransactionalProducerConfig) -> Result<TransactionalProducer> }
function! { Client::transactions: fn(it: &Client) -> Transactions }
function! { Client::sequenced_producer: fn(it: &Client, topic: &str, partition: u32, id: ProducerId)
-> SequencedProducer }
function! { Client::access: fn(it: &Client) -> Access }
function! { Client::monitor: fn(it: &Client) -> Monitor }

all_fields! { ClientConfig { keep_alive_interval: Duration, tls: Option<TlsConfig>,
credentials: Option<Credentials> } }
constant! { ClientConfig::DEFAULT_PORT: u16 }

function! { Consumer::seek: async fn(it: &mut Consumer, topic: &str, partition: u32,
start: StartOffset) -> Result<()> }
function! { Consumer::recv: async fn(it: &mut Consumer) -> Option<Result<ConsumerRecord>> }
function! { Consumer::next_batch: async fn(it: &mut Consumer) -> Option<Result<ConsumerBatch>> }

all_fields! { ConsumerBatch { topic: Arc<str>, partition: u32, records: Vec<StoredRecord> } }
implements! { ConsumerBatch: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { ConsumerConfig { fetch_max_bytes: u32, offset_reset: OffsetReset, isolation: Isolation
} }

function! { ConsumerRecord::trace: fn(it: &ConsumerRecord) -> Option<TraceContext> }

implements! { Credentials: Clone + Debug + Send + Sync + Unpin }
function! { Credentials::password: fn(user: impl Into<String>, password: impl Into<SecretString>) ->
Credentials }
function! { Credentials::token_file: fn(path: impl Into<PathBuf>) -> Credentials }
function! { [F: Future<Output = Result<SecretString, E>> + Send + 'static, E: Display + 'static]
Credentials::token_provider: fn(provider: impl Fn() -> F + Send + Sync + 'static) -> Credentials
}

all_fields! { DeadLetter { failure: Option<FailureMetadata>, value_omitted: bool } }

all_fields! { DeadLetterFilter { queue: Option<QueueName>, partition: Option<u32>,
from: Option<Offset>, to: Option<Offset>, key: Option<Bytes>, include_redriven: bool } }
implements! { DeadLetterFilter: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

implements! { DeadLetterQueue: Clone + Debug + Send + Sync + Unpin }
function! { DeadLetterQueue::new: fn(client: &Client, topic: impl Into<String>) -> DeadLetterQueue }
function! { DeadLetterQueue::read: async fn(it: &DeadLetterQueue, filter: &DeadLetterFilter,
visit: impl FnMut(DeadLetter) -> bool + Send) -> Result<()> }
function! { DeadLetterQueue::redrive: async fn(it: &DeadLetterQueue, filter: &DeadLetterFilter) ->
Result<RedriveSummary> }

implements! { [H: Send] DedupHandler<H>: Send }
implements! { [H: Sync] DedupHandler<H>: Sync }
implements! { [H: Unpin] DedupHandler<H>: Unpin }
implements! { [H: Debug] DedupHandler<H>: Debug }
implements! { [H: Handler] DedupHandler<H>: Handler }
function! { [H: Handler] DedupHandler::by_envelope: fn(window: usize, handler: H) -> DedupHandler<H>
}
function! { [H: Handler] DedupHandler::by_id: fn(window: usize, handler: H, message_id: impl
Fn(&Work) -> Option<Bytes> + Send + Sync + 'static) -> DedupHandler<H> }

implements! { DeliveryFuture: Debug + Future<Output = Result<RecordMetadata, Error>> + Send + Sync +
Unpin }

variants! { EndOffset { Never, Latest, Offset(Offset), Timestamp(TimestampMs) } }
implements! { EndOffset: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { Envelope { data_version: Option<String> } }

variants! { EnvelopeError { Duplicate { name: String }, InvalidText { name: String }, InvalidValue {
name: String, value: String, expected: &'static str }, StructuredMode { content_type: String } }
}

implements! { Error: From<TransactionError> }
function! { Error::kind: fn(it: &Error) -> ErrorKind }
function! { Error::is_unknown_resource: fn(it: &Error) -> bool }
function! { Error::is_forbidden: fn(it: &Error) -> bool }

variants! { ErrorKind { Broker(ErrorReason), Unreachable, Tls, TimedOut, Closed, InvalidArgument,
Malformed } }
implements! { ErrorKind: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { [E: Into<Box<dyn std::error::Error + Send + Sync>>] Failure: From<E> }

all_fields! { FailureMetadata { topic: Arc<str>, partition: u32, offset: Offset,
timestamp: TimestampMs, group: String, attempts: u32, first_failed_at: TimestampMs,
failed_at: TimestampMs, cause: String } }
implements! { FailureMetadata: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { FailureMetadata::parse: fn(all: &[RecordHeader]) -> Option<FailureMetadata> }

all_fields! { GroupConfig { start: StartOffset, auto_commit_interval: Option<Duration> } }

function! { GroupConsumer::mark_processed: fn(it: &mut GroupConsumer, topic: &str, partition: u32,
next: Offset) -> () }
function! { GroupConsumer::seek: async fn(it: &mut GroupConsumer, topic: &str, partition: u32,
start: StartOffset) -> Result<()> }
function! { GroupConsumer::recv: async fn(it: &mut GroupConsumer) -> Option<Result<ConsumerRecord>>
}
function! { GroupConsumer::next_batch: async fn(it: &mut GroupConsumer) ->
Option<Result<ConsumerBatch>> }
function! { GroupConsumer::positions: fn(it: &mut GroupConsumer) -> GroupPositions }
function! { GroupConsumer::rewind: async fn(it: &mut GroupConsumer) -> Result<()> }

implements! { GroupPositions: Clone + Debug + Send + Sync + Unpin }

all_fields! { HistoryEntry { offset: Offset, timestamp: TimestampMs, principal: Option<String>,
description: String } }
implements! { HistoryEntry: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { HistoryPage { entries: Vec<HistoryEntry>, next_offset: Option<Offset> } }
implements! { HistoryPage: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

fields! { Message { record: ConsumerRecord, failures: u32, first_failed_at: Option<TimestampMs> } }
implements! { Message: Debug + Send + Sync + Unpin }
function! { Message::accept: fn(it: Message) -> SettleFuture }
function! { Message::retry: fn(it: Message, delay: Option<Duration>, cause: impl Display) ->
SettleFuture }
function! { Message::reject: fn(it: Message, cause: impl Display) -> SettleFuture }
function! { Message::requeue: fn(it: Message) -> SettleFuture }
function! { Message::extend: fn(it: &Message, duration: Duration) -> SettleFuture }

implements! { Monitor: Clone + Debug + Send + Sync + Unpin }
function! { Monitor::statistics: async fn(it: &Monitor, query: &monitor::StatisticsQuery) ->
Result<monitor::Statistics> }
function! { Monitor::history: async fn(it: &Monitor, node: Option<u64>,
query: &monitor::HistoryQuery) -> Result<monitor::History> }
function! { Monitor::events: async fn(it: &Monitor, node: Option<u64>) ->
Result<Vec<monitor::NodeEvent>> }

implements! { NewMessage: Clone + Debug + Send + Sync + Unpin }
function! { NewMessage::new: fn(value: impl Into<Bytes>) -> NewMessage }
function! { NewMessage::key: fn(it: NewMessage, key: impl Into<Bytes>) -> NewMessage }
function! { NewMessage::header: fn(it: NewMessage, name: impl Into<String>, value: impl Into<Bytes>)
-> NewMessage }
function! { NewMessage::trace: fn(it: NewMessage, trace: &TraceContext) -> NewMessage }
function! { NewMessage::id: fn(it: NewMessage, id: impl Into<Bytes>) -> NewMessage }
function! { NewMessage::priority: fn(it: NewMessage, priority: u8) -> NewMessage }
function! { NewMessage::delay: fn(it: NewMessage, delay: Duration) -> NewMessage }
function! { NewMessage::deliver_at: fn(it: NewMessage, time: TimestampMs) -> NewMessage }
function! { NewMessage::expire_after: fn(it: NewMessage, duration: Duration) -> NewMessage }
function! { NewMessage::expire_at: fn(it: NewMessage, time: TimestampMs) -> NewMessage }

function! { NewTopic::config: fn(it: NewTopic, name: impl Into<String>, value: impl ToString) ->
NewTopic }

variants! { OffsetReset { Fail, Earliest, Latest } }
implements! { OffsetReset: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

variants! { OffsetSpec { Earliest, Latest, LastStable, Timestamp(TimestampMs) } }
implements! { OffsetSpec: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { OpenTransaction { topic: String, partition: u32, first_offset: Offset,
producer: ProducerIdentity, last_write: TimestampMs } }
implements! { OpenTransaction: Clone + Debug + Eq + Ord + PartialEq + PartialOrd + Send + Sync +
Unpin }

implements! { OutputRecord: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { OutputRecord::new: fn(topic: impl Into<Cow<'static, str>>) -> OutputRecord }
function! { OutputRecord::partition: fn(it: OutputRecord, partition: u32) -> OutputRecord }
function! { OutputRecord::timestamp: fn(it: OutputRecord, timestamp: TimestampMs) -> OutputRecord }
function! { OutputRecord::key: fn(it: OutputRecord, key: impl Into<Bytes>) -> OutputRecord }
function! { OutputRecord::value: fn(it: OutputRecord, value: impl Into<Bytes>) -> OutputRecord }
function! { OutputRecord::header: fn(it: OutputRecord, name: impl Into<String>, value: impl
Into<Bytes>) -> OutputRecord }
function! { OutputRecord::trace: fn(it: OutputRecord, trace: &TraceContext) -> OutputRecord }

variants! { Payload<'static> { Borrowed(&'static [u8]), Owned(Bytes) } }
implements! { ['a] Payload<'a>: Clone + Debug + Send + Sync + Unpin }
implements! { Payload<'_>: Deref<Target = [u8]> + From<Bytes> + From<String> + From<Vec<u8>> }
implements! { ['a, T: AsRef<[u8]> + ?Sized] Payload<'a>: From<&'a T> }
implements! { [const N: usize] Payload<'_>: From<[u8; N]> }

variants! { ProcessingOrder { Key, Partition, None } }
implements! { ProcessingOrder: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin
}

function! { Producer::send: async fn(it: &Producer, record: Record<'_>) -> Result<RecordMetadata> }
function! { Producer::enqueue: async fn(it: &Producer, record: Record<'_>) -> Result<DeliveryFuture>
}

implements! { Queue: Clone + Debug + Send + Sync + Unpin }
function! { Queue::new: fn(client: &Client, topic: &str) -> Queue }
function! { Queue::with_group: fn(client: &Client, topic: &str, group: &str) -> Queue }
function! { Queue::with_producer: fn(it: Queue, producer: Producer) -> Queue }
function! { Queue::list: async fn(client: &Client) -> Result<Vec<QueueDescription>> }
function! { Queue::create: async fn(it: &Queue, config: QueueConfig) -> Result<()> }
function! { Queue::describe: async fn(it: &Queue) -> Result<QueueDescription> }
function! { Queue::dead_letter_topic: async fn(it: &Queue) -> Result<Option<String>> }
function! { Queue::purge: async fn(it: &Queue) -> Result<()> }
function! { Queue::delete: async fn(it: &Queue) -> Result<()> }
function! { Queue::pending: async fn(it: &Queue, partition: u32, from: Offset) ->
Result<Vec<PendingRange>> }
function! { Queue::claim: async fn(it: &Queue, partition: u32, offset: Offset) -> Result<Message> }
function! { Queue::send: async fn(it: &Queue, message: NewMessage) -> Result<RecordMetadata> }
function! { Queue::enqueue: async fn(it: &Queue, message: NewMessage) -> Result<DeliveryFuture> }
function! { Queue::receiver: async fn(it: &Queue, config: ReceiverConfig) -> Result<Receiver> }

all_fields! { QueueConfig { partitions: Option<u32>, settings: HashMap<String, String>,
start_offsets: HashMap<u32, Offset> } }
implements! { QueueConfig: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }
function! { QueueConfig::setting: fn(it: QueueConfig, name: impl Into<String>, value: impl
Into<String>) -> QueueConfig }

implements! { Receiver: Debug + Send + Sync + Unpin }
function! { Receiver::recv: async fn(it: &mut Receiver) -> Result<Message> }
function! { Receiver::close: async fn(it: Receiver) -> Result<()> }

all_fields! { ReceiverConfig { prefetch: usize, buffer_bytes: usize,
lock_duration: Option<Duration>, extend_locks: bool } }
implements! { ReceiverConfig: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin
}

function! { ['a] Record::key: fn(it: Record<'a>, key: impl Into<Payload<'a>>) -> Record<'a> }
function! { ['a] Record::value: fn(it: Record<'a>, value: impl Into<Payload<'a>>) -> Record<'a> }
function! { ['a] Record::trace: fn(it: Record<'a>, trace: &'a TraceContext) -> Record<'a> }

all_fields! { RedriveSummary { sent: u64, skipped: u64 } }
implements! { RedriveSummary: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin
}

variants! { RequestError { Rejected { cause: String } } }

function! { [F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static, Fut: Future<Output = Result<Reply,
Failure>> + Send] Responder::start: async fn(client: &Client, config: WorkerConfig, handler: F)
-> Result<Worker> }

implements! { Scheduler: Clone + Debug + Send + Sync + Unpin }
function! { Scheduler::new: fn(client: &Client) -> Scheduler }
function! { Scheduler::send_at: async fn(it: &Scheduler, record: Record<'_>, time: TimestampMs) ->
Result<()> }
function! { Scheduler::send_after: async fn(it: &Scheduler, record: Record<'_>, delay: Duration) ->
Result<()> }
function! { Scheduler::send_periodically: async fn(it: &Scheduler, record: Record<'_>, name: &str,
expression: &str) -> Result<()> }
function! { Scheduler::list: async fn(it: &Scheduler, topic: &str) -> Result<Vec<Cron>> }
function! { Scheduler::delete: async fn(it: &Scheduler, topic: &str, name: &str) -> Result<bool> }

implements! { SequencedProducer: Clone + Debug + Send + Sync + Unpin }
function! { SequencedProducer::send: async fn(it: &SequencedProducer, first_sequence: u64,
records: &[Record<'_>]) -> Result<Option<Offset>> }

implements! { SettleFuture: Debug + Future<Output = Result<(), Error>> + Send + Sync + Unpin }

variants! { StartOffset { Earliest, Latest, Offset(Offset), Timestamp(TimestampMs), FromEnd(u64) } }
implements! { StartOffset: Clone + Copy + Debug + Eq + FromStr<Err = Error> + PartialEq + Send +
Sync + Unpin }

all_fields! { SubscriptionConfig { url: String, secret: Option<WebhookSecret>, queue: QueueConfig }
}
implements! { SubscriptionConfig: Clone + Debug + Send + Sync + Unpin }
function! { SubscriptionConfig::new: fn(url: impl Into<String>, secret: WebhookSecret) ->
SubscriptionConfig }

implements! { Subscriptions: Clone + Debug + Send + Sync + Unpin }
function! { Subscriptions::new: fn(client: &Client) -> Subscriptions }
function! { Subscriptions::create: async fn(it: &Subscriptions, topic: &str, group: &str,
config: SubscriptionConfig) -> Result<()> }
function! { Subscriptions::list: async fn(it: &Subscriptions) -> Result<Vec<Subscription>> }
function! { Subscriptions::delete: async fn(it: &Subscriptions, topic: &str, group: &str) ->
Result<()> }

all_fields! { TlsConfig { ca: Option<PathBuf>, identity: Option<TlsIdentity> } }
implements! { TlsConfig: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }
function! { TlsConfig::from_dir: fn(dir: impl AsRef<Path>) -> TlsConfig }

all_fields! { TlsIdentity { cert: PathBuf, key: PathBuf } }
implements! { TlsIdentity: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { ['a] Transaction<'a>: Debug + Send + Sync + Unpin }
function! { Transaction::send: async fn(it: &Transaction<'_>, record: Record<'_>) ->
Result<RecordMetadata, TransactionError> }
function! { Transaction::enqueue: async fn(it: &Transaction<'_>, record: Record<'_>) ->
Result<DeliveryFuture, TransactionError> }
function! { Transaction::send_offsets: async fn(it: &Transaction<'_>, positions: &GroupPositions) ->
Result<(), TransactionError> }
function! { Transaction::commit: async fn(it: Transaction<'_>) -> Result<(), TransactionError> }
function! { Transaction::abort: async fn(it: Transaction<'_>) -> Result<(), TransactionError> }

all_fields! { TransactionDescription { transactional_id: String, coordinator: Option<u64>,
producer: ProducerIdentity, state: TransactionState, timeout: Duration,
started_at: Option<TimestampMs>, partitions: Vec<(String, u32)> } }
implements! { TransactionDescription: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

variants! { TransactionError { Aborted(Error), Fenced(Error), Unknown(Error) } }
implements! { TransactionError: Clone + Debug + Display + Send + Sync + Unpin + std::error::Error }
implements! { Error: From<TransactionError> }
function! { TransactionError::is_retryable: fn(it: &TransactionError) -> bool }

implements! { TransactionalProducer: Debug + Send + Sync + Unpin }
function! { TransactionalProducer::begin: async fn(it: &mut TransactionalProducer) ->
Result<Transaction<'_>, TransactionError> }
function! { TransactionalProducer::resolve: async fn(it: &mut TransactionalProducer) ->
Result<Decision, TransactionError> }
function! { TransactionalProducer::close: async fn(it: TransactionalProducer) -> Result<(),
TransactionError> }

all_fields! { TransactionalProducerConfig { producer: ProducerConfig, transaction_timeout: Duration
} }
implements! { TransactionalProducerConfig: Clone + Debug + Default + Eq + PartialEq + Send + Sync +
Unpin }

implements! { Transactions: Clone + Debug + Send + Sync + Unpin }
function! { Transactions::list: async fn(it: &Transactions, open_for: Option<Duration>) ->
Result<Vec<TransactionDescription>> }
function! { Transactions::describe: async fn(it: &Transactions, id: &str) ->
Result<TransactionDescription> }
function! { Transactions::abort: async fn(it: &Transactions, id: &str) -> Result<()> }
function! { Transactions::open: async fn(it: &Transactions) -> Result<Vec<OpenTransaction>> }
function! { Transactions::hanging: async fn(it: &Transactions) -> Result<Vec<OpenTransaction>> }
function! { Transactions::abort_hanging: async fn(it: &Transactions, topic: &str, partition: u32,
producer: ProducerIdentity) -> Result<()> }

all_fields! { TransformConfig { group: GroupConfig, transactional_id: String,
producer: TransactionalProducerConfig, commit_interval: Duration, commit_bytes: usize,
retry_delays: Vec<Duration>, attempt_timeout: Duration } }
implements! { TransformConfig: Clone + Debug + Send + Sync + Unpin }
function! { TransformConfig::new: fn(group: impl Into<String>, topic: impl Into<String>,
transactional_id: impl Into<String>) -> TransformConfig }

all_fields! { UserChange { create: bool, password: Option<SecretString>,
access_key: Option<SecretString>, add_roles: Vec<String>, remove_roles: Vec<String> } }
implements! { UserChange: Clone + Debug + Default + Send + Sync + Unpin }

variants! { WebhookError { InvalidSecret, InvalidHeader(&'static str), Outdated, WrongSignature } }
implements! { WebhookError: Clone + Copy + Debug + Display + Eq + PartialEq + Send + Sync + Unpin +
std::error::Error }

implements! { WebhookSecret: Clone + Debug + ExposeSecret<str> + FromStr<Err = WebhookError> + Send
+ Sync + Unpin }
function! { WebhookSecret::generate: fn() -> WebhookSecret }
function! { ['a] WebhookSecret::verify: fn(it: &WebhookSecret, headers: &'a HeaderMap, body: &[u8])
-> Result<&'a str, WebhookError> }

function! { [F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static, Fut: Future<Output =
Result<Vec<OutputRecord>, Failure>> + Send + 'static] Worker::transform: async
fn(client: &Client, config: TransformConfig, handler: F) -> Result<Worker> }
function! { Worker::wait: async fn(it: &mut Worker) -> Result<()> }

all_fields! { WorkerConfig { group: String, topic: String, order: ProcessingOrder,
settings: HashMap<String, String>, overwrite_settings: bool,
breaker: Option<CircuitBreakerConfig>, lock_duration: Duration, prefetch: Option<usize> } }
constant! { WorkerConfig::MAX_RETRY_DELAY: Duration }
constant! { WorkerConfig::MAX_RETRIES: usize }

all_fields! { monitor::History { start_ms: i64, interval_ms: u32, columns: Vec<Vec<f32>>,
incomplete: bool } }
implements! { monitor::History: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { monitor::Statistics { nodes: Vec<(u64, monitor::NodeUsage)>, missing_nodes: Vec<u64>,
topics: Vec<monitor::TopicStatistics>, groups: Vec<monitor::GroupStatistics>,
clients: Vec<monitor::ClientStatistics> } }
implements! { monitor::Statistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

exports! { quipu_client { Access, AccessDecision, CircuitBreakerConfig, ClusterHealth,
ConsumerBatch, Credentials, Cron, DeadLetterFilter, DeadLetterQueue, Decision, DedupHandler,
DeliveryFuture, EndOffset, ErrorKind, ExposeSecret, FailureMetadata, GroupPositions,
HealthProblem, HistoryEntry, HistoryPage, Isolation, Message, Monitor, NewMessage, OffsetReset,
OffsetSpec, OpenTransaction, OutputRecord, Payload, PendingLock, PendingRange, PendingState,
PlannedMove, ProblemKind, ProcessingOrder, ProducerEpoch, ProducerIdentity, Queue, QueueConfig,
QueueDescription, QueueLength, QueueName, QuotaUser, RebalancePlan, Receiver, ReceiverConfig,
RedriveSummary, Scheduler, SecretString, SequencedProducer, SettleFuture, StartOffset,
Subscription, SubscriptionConfig, Subscriptions, TlsConfig, TlsIdentity, Transaction,
TransactionDescription, TransactionError, TransactionState, TransactionalProducer,
TransactionalProducerConfig, Transactions, TransformConfig, UserChange, UserDescription,
WebhookError, WebhookSecret } }

exports! { quipu_client::access { Access, AccessDecision, HistoryEntry, HistoryPage, UserChange,
UserDescription } }

exports! { quipu_client::acl { Acl, CLUSTER_NAME, InvalidAcl, MAX_NAME_BYTES, Operation,
PatternType, Permission, Principal, ResourceType, WILDCARD } }

exports! { quipu_client::admin { Admin, ClusterDescription, ClusterHealth, HealthProblem,
ListedOffset, NewTopic, Node, NodeState, OffsetSpec, PartitionDescription, PlannedMove,
ProblemKind, Quota, QuotaChange, QuotaUser, RebalancePlan, Topic, TopicDescription } }

exports! { quipu_client::consumer { Assignment, Consumer, ConsumerBatch, ConsumerConfig,
ConsumerRecord, EndOffset, OffsetReset, StartOffset } }

exports! { quipu_client::dead_letters { DeadLetter, DeadLetterFilter, DeadLetterQueue,
FailureMetadata, RedriveSummary, dead_letter_topic } }

exports! { quipu_client::dedup { DedupHandler } }

exports! { quipu_client::envelope { Envelope, EnvelopeError, TraceContext, borrow_headers } }

exports! { quipu_client::groups { Assignor, GroupConfig, GroupConsumer, GroupDescription,
GroupListing, GroupOffset, GroupPositions, MemberDescription, RebalanceListener, TopicPartition,
TopicPartitions } }

exports! { quipu_client::monitor { ClientStatistics, GroupStatistics, History, HistoryQuery,
HistoryRange, Monitor, NodeEvent, NodeUsage, PartitionLag, PartitionStatistics, Series,
Statistics, StatisticsQuery, Throughput, TopicStatistics } }

exports! { quipu_client::producer { Acks, DeliveryFuture, Payload, Producer, ProducerConfig, Record,
RecordMetadata, SequencedProducer, murmur2, partition_for_key } }

exports! { quipu_client::push { Subscription, SubscriptionConfig, Subscriptions, WebhookError,
WebhookSecret } }

exports! { quipu_client::queue { Message, NewMessage, PendingLock, PendingRange, PendingState,
Queue, QueueConfig, QueueDescription, QueueLength, QueueName, Receiver, ReceiverConfig,
SettleFuture } }

exports! { quipu_client::request_reply { Reply, RequestError, Requester, RequesterConfig, Responder
} }

exports! { quipu_client::schedule { Cron, Scheduler } }

exports! { quipu_client::transactions { OpenTransaction, Transaction, TransactionDescription,
TransactionError, TransactionState, TransactionalProducer, TransactionalProducerConfig,
Transactions } }

exports! { quipu_client::worker { CircuitBreakerConfig, Failure, Handler, OutputRecord,
ProcessingOrder, TransformConfig, Work, Worker, WorkerConfig, exponential_delays } }
