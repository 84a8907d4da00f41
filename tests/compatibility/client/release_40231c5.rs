//! The items that `quipu-client` defines in release 40231c5.
//!
//! `docs/rust-client-upgrade.md` lists the items that cannot exist together with those of bbb5521.
//! They are left out.

use super::*;

variants! { Acks { All, Leader, None } }
implements! { Acks: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

implements! { Admin: Clone + Debug + Send + Sync + Unpin }
function! { Admin::create_topic: async fn(it: &Admin, topic: NewTopic) -> Result<Topic> }
function! { Admin::list_topics: async fn(it: &Admin, include_internal: bool) -> Result<Vec<Topic>> }
function! { Admin::describe_topic: async fn(it: &Admin, name: &str) -> Result<TopicDescription> }
function! { Admin::alter_topic_config: async fn(it: &Admin, name: &str, set: HashMap<String,
String>, reset: Vec<String>) -> Result<Topic> }
function! { Admin::delete_topic: async fn(it: &Admin, name: &str) -> Result<()> }
function! { Admin::add_partitions: async fn(it: &Admin, name: &str, partitions: u32) ->
Result<Topic> }
function! { Admin::reassign_partition: async fn(it: &Admin, topic: &str, partition: u32,
replicas: Vec<u64>) -> Result<()> }
function! { Admin::delete_records: async fn(it: &Admin, topic: &str, partition: u32,
before: Option<Offset>) -> Result<Offset> }
function! { Admin::transfer_leader: async fn(it: &Admin, topic: &str, partition: u32, to: u64) ->
Result<()> }
function! { Admin::drain_node: async fn(it: &Admin, node: u64) -> Result<()> }
function! { Admin::remove_node: async fn(it: &Admin, node: u64) -> Result<()> }
function! { Admin::alter_quota: async fn(it: &Admin, change: QuotaChange) -> Result<Quota> }
function! { Admin::list_quotas: async fn(it: &Admin) -> Result<Vec<Quota>> }
function! { Admin::list_offset: async fn(it: &Admin, topic: &str, partition: u32, at: OffsetAt) ->
Result<ListedOffset> }
function! { Admin::describe_cluster: async fn(it: &Admin) -> Result<ClusterDescription> }
function! { Admin::list_groups: async fn(it: &Admin) -> Result<Vec<GroupListing>> }
function! { Admin::describe_group: async fn(it: &Admin, group: &str) -> Result<GroupDescription> }
function! { Admin::group_offsets: async fn(it: &Admin, group: &str) -> Result<Vec<GroupOffset>> }
function! { Admin::set_group_offsets: async fn(it: &Admin, group: &str, offsets: &[GroupOffset]) ->
Result<()> }
function! { Admin::delete_group_offsets: async fn(it: &Admin, group: &str, partitions: &[(&str,
u32)]) -> Result<()> }
function! { Admin::delete_group: async fn(it: &Admin, group: &str) -> Result<()> }

implements! { Assignment: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { Assignment::new: fn(topic: &str, partition: u32, start: Start) -> Assignment }
function! { Assignment::until: fn(it: Assignment, end: End) -> Assignment }

variants! { Assignor { Uniform, Rack, Range } }
implements! { Assignor: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { BreakerConfig { pause: Duration } }
implements! { BreakerConfig: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

implements! { Client: Clone + Debug + Send + Sync + Unpin }
function! { Client::connect: async fn(config: impl Into<ClientConfig> + Send) -> Result<Client> }
function! { Client::with_channels: fn(config: impl Into<ClientConfig>, dial: impl Fn(&str) ->
Channel + Send + Sync + 'static) -> Result<Client> }
function! { Client::producer: async fn(it: &Client, config: ProducerConfig) -> Result<Producer> }
function! { Client::new_producer_id: async fn(it: &Client) -> Result<ProducerId> }
function! { Client::numbered_producer: fn(it: &Client, topic: &str, partition: u32, id: ProducerId)
-> NumberedProducer }
function! { Client::consumer: fn(it: &Client, config: ConsumerConfig) -> Consumer }
function! { Client::group_consumer: fn(it: &Client, config: GroupConfig) -> Result<GroupConsumer> }
function! { Client::admin: fn(it: &Client) -> Admin }

all_fields! { ClientConfig { brokers: Vec<String>, connect_timeout: Duration,
request_timeout: Duration, keep_alive: Duration, client_id: String } }
implements! { ClientConfig: Clone + Debug + Eq + From<&'static str> + PartialEq + Send + Sync +
Unpin }
function! { ClientConfig::new: fn(brokers: &str) -> ClientConfig }

implements! { Consumer: Debug + Send + Stream<Item = Result<ConsumerRecord, Error>> + Sync + Unpin }
function! { Consumer::assign: async fn(it: &mut Consumer, assignments: impl IntoIterator<Item =
Assignment, IntoIter: Send> + Send) -> Result<()> }
function! { Consumer::pause: fn(it: &mut Consumer, topic: &str, partition: u32) -> Result<()> }
function! { Consumer::resume: fn(it: &mut Consumer, topic: &str, partition: u32) -> Result<()> }
function! { Consumer::seek: async fn(it: &mut Consumer, topic: &str, partition: u32, start: Start)
-> Result<()> }
function! { Consumer::position: fn(it: &Consumer, topic: &str, partition: u32) -> Option<Offset> }
function! { Consumer::next_batch: async fn(it: &mut Consumer) -> Option<Result<RecordChunk>> }

all_fields! { ConsumerConfig { fetch_bytes: u32, prefetch: usize, out_of_range: OutOfRange,
retry_backoff: Duration, retry_backoff_max: Duration } }
implements! { ConsumerConfig: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { ConsumerRecord { topic: Arc<str>, partition: u32, offset: Offset,
timestamp: TimestampMs, key: Option<Bytes>, value: Option<Bytes>, headers: Vec<RecordHeader> } }
implements! { ConsumerRecord: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { DeadLetter { partition: u32, offset: Offset, timestamp: TimestampMs,
trail: Option<Trail>, key: Option<Bytes>, value: Option<Bytes>, headers: Vec<RecordHeader>,
value_left: bool, redriven: bool } }
implements! { DeadLetter: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { DeadLetters: Clone + Debug + Send + Sync + Unpin }
function! { DeadLetters::new: fn(client: &Client, topic: impl Into<String>) -> DeadLetters }
function! { DeadLetters::read: async fn(it: &DeadLetters, which: &Letters, visit: impl
FnMut(DeadLetter) -> bool + Send) -> Result<()> }
function! { DeadLetters::redrive: async fn(it: &DeadLetters, which: &Letters) -> Result<Redriven> }

implements! { DelayRelay: Clone + Copy + Debug + Send + Sync + Unpin }
constant! { DelayRelay: DelayRelay }
function! { DelayRelay::start: async fn(client: &Client, topics: &[&str]) -> Result<Worker> }

implements! { Delayed: Debug + Send + Sync + Unpin }
function! { Delayed::new: async fn(client: &Client) -> Result<Delayed> }
function! { Delayed::send_at: async fn(it: &Delayed, record: Record<'_>, at: TimestampMs) ->
Result<()> }

implements! { Delivery: Debug + Future<Output = Result<RecordMetadata, Error>> + Send + Sync + Unpin
}

variants! { End { Never, Latest, Offset(Offset), Timestamp(TimestampMs) } }
implements! { End: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { Envelope { id: String, event_type: String, source: String, version: Option<String>,
time: Option<TimestampMs>, correlation_id: Option<String>, content_type: Option<String>,
trace: Option<TraceContext>, extensions: BTreeMap<String, String> } }
implements! { Envelope: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { Envelope::new: fn(event_type: impl Into<String>, source: impl Into<String>) -> Envelope
}
function! { Envelope::to_headers: fn(it: &Envelope) -> Result<Vec<RecordHeader>, EnvelopeError> }
function! { Envelope::from_headers: fn(headers: &[RecordHeader]) -> Result<Envelope, EnvelopeError>
}

variants! { EnvelopeError { Missing { name: &'static str } } }
implements! { EnvelopeError: Clone + Debug + Display + Eq + PartialEq + Send + Sync + Unpin +
std::error::Error }

implements! { Error: Clone + Debug + Display + Send + Sync + Unpin + std::error::Error }
implements! { RequestError: From<Error> }
function! { Error::reason: fn(it: &Error) -> Reason }
function! { Error::is_retryable: fn(it: &Error) -> bool }
function! { Error::outcome: fn(it: &Error) -> Outcome }
function! { Error::is: fn(it: &Error, reason: ErrorReason) -> bool }

variants! { Failure { Transient(String), Permanent(String) } }
implements! { Failure: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { Failure::transient: fn(cause: impl Display) -> Failure }
function! { Failure::permanent: fn(cause: impl Display) -> Failure }
function! { Failure::cause: fn(it: &Failure) -> &str }

all_fields! { GroupConfig { group: String, topics: Vec<String>, pattern: Option<String>,
start: Start, auto_commit: Option<Duration>, instance_id: Option<String>, client_id: String,
rack: String, assignor: Assignor, session_timeout: Duration, rebalance_timeout: Duration,
max_poll_interval: Duration, consumer: ConsumerConfig, listener: Option<Arc<dyn
RebalanceListener>> } }
implements! { GroupConfig: Clone + Debug + Send + Sync + Unpin }
function! { GroupConfig::new: fn(group: impl Into<String>, topic: impl Into<String>) -> GroupConfig
}

implements! { GroupConsumer: Debug + Send + Stream<Item = Result<ConsumerRecord, Error>> + Sync +
Unpin }
function! { GroupConsumer::assignment: fn(it: &GroupConsumer) -> Vec<TopicPartition> }
function! { GroupConsumer::member_id: fn(it: &GroupConsumer) -> String }
function! { GroupConsumer::position: fn(it: &GroupConsumer, topic: &str, partition: u32) ->
Option<Offset> }
function! { GroupConsumer::commit: async fn(it: &mut GroupConsumer) -> Result<()> }
function! { GroupConsumer::commit_offset: async fn(it: &GroupConsumer, topic: &str, partition: u32,
next: Offset) -> Result<()> }
function! { GroupConsumer::stop_at: fn(it: &mut GroupConsumer, topic: &str, partition: u32,
next: Offset) -> () }
function! { GroupConsumer::pause: fn(it: &mut GroupConsumer, topic: &str, partition: u32) ->
Result<()> }
function! { GroupConsumer::resume: fn(it: &mut GroupConsumer, topic: &str, partition: u32) ->
Result<()> }
function! { GroupConsumer::seek: async fn(it: &mut GroupConsumer, topic: &str, partition: u32,
start: Start) -> Result<()> }
function! { GroupConsumer::next_batch: async fn(it: &mut GroupConsumer) ->
Option<Result<RecordChunk>> }
function! { GroupConsumer::close: async fn(it: GroupConsumer) -> Result<()> }

all_fields! { GroupOffset { topic: String, partition: u32, offset: Offset,
leader_epoch: Option<LeaderEpoch>, metadata: String, committed_at: TimestampMs } }
implements! { GroupOffset: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { GroupOffset::new: fn(topic: impl Into<String>, partition: u32, offset: Offset) ->
GroupOffset }

all_fields! { Letters { partition: Option<u32>, from: Option<Offset>, to: Option<Offset>,
key: Option<Bytes>, redriven: bool } }
implements! { Letters: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { ListedOffset { offset: Offset, timestamp: Option<TimestampMs> } }
implements! { ListedOffset: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { NewTopic { name: String, partitions: Option<u32>, replication_factor: Option<u32>,
config: HashMap<String, String> } }
implements! { NewTopic: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }
function! { NewTopic::new: fn(name: impl Into<String>) -> NewTopic }
function! { NewTopic::replication_factor: fn(it: NewTopic, replicas: u32) -> NewTopic }
function! { NewTopic::partitions: fn(it: NewTopic, partitions: u32) -> NewTopic }

implements! { NumberedProducer: Clone + Debug + Send + Sync + Unpin }
function! { NumberedProducer::send: async fn(it: &NumberedProducer, first: u64,
records: &[Record<'_>]) -> Result<Option<Offset>> }

variants! { OffsetAt { Earliest, Latest, Timestamp(TimestampMs) } }
implements! { OffsetAt: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { [H: Send] Once<H>: Send }
implements! { [H: Sync] Once<H>: Sync }
implements! { [H: Unpin] Once<H>: Unpin }
implements! { [H: Debug] Once<H>: Debug }
implements! { [H: Handler] Once<H>: Handler }
function! { [H: Handler] Once::by_envelope: fn(window: usize, handler: H) -> Once<H> }
function! { [H: Handler] Once::by: fn(window: usize, handler: H, id_of: impl Fn(&Work) ->
Option<Bytes> + Send + Sync + 'static) -> Once<H> }

variants! { Order { Key, Partition } }
implements! { Order: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

variants! { OutOfRange { Fail, Earliest, Latest } }
implements! { OutOfRange: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

variants! { Outcome { Definite, Indefinite } }
implements! { Outcome: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { Producer: Clone + Debug + Send + Sync + Unpin }
function! { Producer::send: async fn(it: &Producer, record: Record<'_>) -> Result<Delivery> }
function! { Producer::flush: async fn(it: &Producer) -> Result<()> }
function! { Producer::close: async fn(it: &Producer) -> Result<()> }

all_fields! { ProducerConfig { acks: Acks, compression: Compression, linger: Duration,
batch_bytes: usize, buffer_bytes: usize, max_in_flight: usize, idempotent: bool,
delivery_timeout: Duration, request_timeout: Duration, retry_backoff: Duration,
retry_backoff_max: Duration } }
implements! { ProducerConfig: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }
constant! { ProducerConfig::MAX_IN_FLIGHT: usize }

variants! { Reason { Broker(ErrorReason), Unreachable, TimedOut, Closed, InvalidArgument, Malformed
} }
implements! { Reason: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { ['a] Record<'a>: Clone + Debug + Send + Sync + Unpin }
function! { ['a] Record::new: fn(topic: &'a str) -> Record<'a> }
function! { ['a] Record::partition: fn(it: Record<'a>, partition: u32) -> Record<'a> }
function! { ['a] Record::key: fn(it: Record<'a>, key: &'a [u8]) -> Record<'a> }
function! { ['a] Record::value: fn(it: Record<'a>, value: &'a [u8]) -> Record<'a> }
function! { ['a] Record::headers: fn(it: Record<'a>, headers: &'a [(&'a str, Option<&'a [u8]>)]) ->
Record<'a> }
function! { ['a] Record::timestamp: fn(it: Record<'a>, timestamp: TimestampMs) -> Record<'a> }

all_fields! { RecordChunk { topic: Arc<str>, partition: u32, records: Vec<StoredRecord> } }
implements! { RecordChunk: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { RecordMetadata { partition: u32, offset: Option<Offset>, timestamp: TimestampMs } }
implements! { RecordMetadata: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { Redriven { sent: u64, kept: u64 } }
implements! { Redriven: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { Reply { value: Option<Bytes>, headers: Vec<RecordHeader> } }
implements! { Reply: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
implements! { [T: Into<Bytes>] Reply: From<T> }

variants! { RequestError { Failed(Error), TimedOut { after: Duration } } }
implements! { RequestError: Clone + Debug + Display + From<Error> + Send + Sync + Unpin +
std::error::Error }

implements! { Requester: Debug + Send + Sync + Unpin }
function! { Requester::start: async fn(client: &Client, config: RequesterConfig) ->
Result<Requester> }
function! { Requester::request: async fn(it: &Requester, record: Record<'_>) -> Result<Reply,
RequestError> }

all_fields! { RequesterConfig { reply_topic: String, partition: Option<u32>, timeout: Duration,
producer: ProducerConfig } }
implements! { RequesterConfig: Clone + Debug + Send + Sync + Unpin }
function! { RequesterConfig::new: fn(reply_topic: impl Into<String>) -> RequesterConfig }

implements! { Responder: Clone + Copy + Debug + Send + Sync + Unpin }
constant! { Responder: Responder }
function! { [F: Fn(Arc<Work>) -> Replying + Send + Sync + 'static, Replying: Future<Output =
Result<Reply, Failure>> + Send] Responder::start: async fn(client: &Client,
config: WorkerConfig, handler: F) -> Result<Worker> }

variants! { Start { Earliest, Latest, Offset(Offset), Timestamp(TimestampMs), FromEnd(u64) } }
implements! { Start: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { TopicPartition: Into<(Arc<str>, u32)> }

all_fields! { Trail { topic: Arc<str>, partition: u32, offset: Offset, timestamp: TimestampMs,
group: String, attempts: u32, first_failed_at: TimestampMs, failed_at: TimestampMs,
cause: String } }
implements! { Trail: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

all_fields! { Work { record: ConsumerRecord, attempt: u32, first_failed_at: Option<TimestampMs> } }
implements! { Work: Clone + Debug + Send + Sync + Unpin }

implements! { Worker: Debug + Send + Sync + Unpin }
function! { Worker::start: async fn(client: &Client, config: WorkerConfig, handler: impl Handler) ->
Result<Worker> }
function! { Worker::ended: async fn(it: &mut Worker) -> Result<()> }
function! { Worker::close: async fn(it: Worker) -> Result<()> }

all_fields! { WorkerConfig { order: Order, concurrency: usize, retry_delays: Vec<Duration>,
attempt_timeout: Duration, breaker: Option<BreakerConfig>, commit_interval: Duration,
window: usize, buffer_bytes: usize, drain_timeout: Duration, producer: ProducerConfig } }
implements! { WorkerConfig: Clone + Debug + Send + Sync + Unpin }
constant! { WorkerConfig::LONGEST_DELAY: Duration }
constant! { WorkerConfig::MOST_RETRIES: usize }
function! { WorkerConfig::new: fn(group: impl Into<String>, topic: impl Into<String>) ->
WorkerConfig }

function! { borrow_headers: fn(headers: &[RecordHeader]) -> Vec<(&str, Option<&[u8]>)> }

function! { dead_letter_topic: fn(topic: &str, group: &str) -> Result<String> }

function! { exponential_delays: fn(first: Duration, factor: u32, retries: usize) -> Vec<Duration> }

all_fields! { quipu_proto::v1::QuotaUser { name: Option<String>, per_client_id: bool } }
implements! { quipu_proto::v1::QuotaUser: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }
function! { quipu_proto::v1::QuotaUser::name: fn(it: &quipu_proto::v1::QuotaUser) -> &str }

exports! { quipu_client { Acks, Admin, Assignment, Assignor, BreakerConfig, Client, ClientConfig,
ClusterDescription, Compression, Consumer, ConsumerConfig, ConsumerRecord, DeadLetter,
DeadLetters, DelayRelay, Delayed, Delivery, End, Envelope, EnvelopeError, Error, ErrorReason,
Failure, GroupConfig, GroupConsumer, GroupDescription, GroupListing, GroupOffset, Handler,
LeaderEpoch, Letters, ListedOffset, MemberDescription, NewTopic, Node, NodeState,
NumberedProducer, Offset, OffsetAt, Once, Order, OutOfRange, Outcome, PartitionDescription,
Producer, ProducerConfig, ProducerId, Quota, QuotaChange, Reason, RebalanceListener, Record,
RecordChunk, RecordHeader, RecordMetadata, Redriven, Reply, RequestError, Requester,
RequesterConfig, Responder, Result, Start, StoredRecord, TimestampMs, Topic, TopicDescription,
TopicPartition, TopicPartitions, TraceContext, Trail, Work, Worker, WorkerConfig,
borrow_headers, dead_letter_topic, exponential_delays, murmur2, partition_for_key } }
