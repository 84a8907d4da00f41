//! The items of `quipu-model` and `quipu-proto` that release bbb5521 adds to the client.

use super::*;

all_fields! { ClusterHealth { cluster_id: String, metadata_leader: u64, nodes: u32, partitions: u32,
problems: Vec<HealthProblem>, uneven_replicas: u32, uneven_leaders: u32 } }
implements! { ClusterHealth: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { Cron { name: String, expression: String } }
implements! { Cron: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

variants! { Decision { Abort, Commit } }
implements! { Decision: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + Send +
Sync + Unpin }

variants! { ErrorReason { Unspecified, InvalidTimestamp, QuorumLost, OtherCluster, QueueFull,
NotLocked, Unauthenticated, TopicForbidden, GroupForbidden, ClusterForbidden, SecurityDisabled,
UnknownUser, UserAlreadyExists, UpgradeRequired, TransactionalIdForbidden,
UnknownTransactionalId, InvalidTransactionTimeout, InvalidTransactionState,
ConcurrentTransactions, TransactionAborted, NotInTransaction, UnstableOffsets } }

all_fields! { HealthProblem { kind: i32, node: u64, topic: String, partitions: Vec<u32>,
message: String } }
implements! { HealthProblem: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { HealthProblem::kind: fn(it: &HealthProblem) -> ProblemKind }
function! { HealthProblem::set_kind: fn(it: &mut HealthProblem, value: ProblemKind) -> () }

variants! { Isolation { ReadCommitted, ReadUncommitted } }
implements! { Isolation: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

all_fields! { PendingLock { member_id: String, remaining_ms: u64 } }
implements! { PendingLock: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

all_fields! { PendingRange { first_offset: u64, end_offset: u64, deliveries: u32, failures: u32,
state: Option<PendingState> } }
implements! { PendingRange: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

variants! { PendingState { Locked(PendingLock), DelayedUntilMs(i64), Dead(String) } }
implements! { PendingState: Clone + Debug + Eq + Hash + PartialEq + Send + Sync + Unpin }

all_fields! { PlannedMove { topic: String, partition: u32, from: Vec<u64>, to: Vec<u64> } }
implements! { PlannedMove: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

variants! { ProblemKind { Unspecified, NodeUnreachable, NodeNotReady, NodeDraining, NodeDiskFailed,
NodeDiskFull, NodeOutOfMemory, NoLeader, ReplicaBehind, ReplicaFailed, ReplicaCorrupt,
PartitionMoving, NodeClockDiffers, NodeRejected, NodeCertificate } }
implements! { ProblemKind: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd
+ Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<ProblemKind> }
function! { ProblemKind::is_valid: const fn(value: i32) -> bool }
function! { ProblemKind::from_i32: fn(value: i32) -> Option<ProblemKind> }
function! { ProblemKind::as_str_name: fn(it: &ProblemKind) -> &'static str }
function! { ProblemKind::from_str_name: fn(value: &str) -> Option<ProblemKind> }

implements! { ProducerEpoch: Clone + Copy + Debug + Default + Display + Eq + Hash + Ord + PartialEq
+ PartialOrd + Send + Sync + Unpin }
function! { ProducerEpoch::new: const fn(value: i16) -> ProducerEpoch }
function! { ProducerEpoch::get: const fn(it: ProducerEpoch) -> i16 }

all_fields! { ProducerIdentity { id: ProducerId, epoch: ProducerEpoch } }
implements! { ProducerIdentity: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd +
Send + Sync + Unpin }

all_fields! { QueueDescription { queue: Option<QueueName>, length: Option<QueueLength>,
settings: HashMap<String, String> } }
implements! { QueueDescription: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { QueueLength { waiting: u64, locked: u64, delayed: u64, dead: u64,
oldest_timestamp_ms: Option<i64> } }
implements! { QueueLength: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }
function! { QueueLength::oldest_timestamp_ms: fn(it: &QueueLength) -> i64 }

all_fields! { QueueName { topic: String, group: String } }
implements! { QueueName: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

all_fields! { Quota { user: Option<QuotaUser> } }

all_fields! { QuotaChange { user: Option<QuotaUser> } }

all_fields! { QuotaUser { name: Option<String>, per_client_id: bool } }
implements! { QuotaUser: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { QuotaUser::name: fn(it: &QuotaUser) -> &str }

all_fields! { RebalancePlan { moves: Vec<PlannedMove>, in_progress: Vec<PlannedMove> } }
implements! { RebalancePlan: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { Subscription { queue: Option<QueueName>, url: String } }
implements! { Subscription: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

function! { TimestampMs::plus: fn(it: TimestampMs, duration: Duration) -> TimestampMs }
function! { TimestampMs::since: fn(it: TimestampMs, earlier: TimestampMs) -> Duration }

function! { TraceContext::from_headers: fn(all: &[RecordHeader]) -> Option<TraceContext> }
function! { TraceContext::headers: fn(it: &TraceContext) -> impl Iterator<Item = (&'static str,
&str)> }
function! { TraceContext::write_to: fn(it: &TraceContext, all: &mut Vec<RecordHeader>) -> () }
function! { TraceContext::is_valid_parent: fn(text: &str) -> bool }

variants! { TransactionState { Unspecified, Empty, Ongoing, Committing, Aborting, Committed, Aborted
} }
implements! { TransactionState: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<TransactionState> }
function! { TransactionState::is_valid: const fn(value: i32) -> bool }
function! { TransactionState::from_i32: fn(value: i32) -> Option<TransactionState> }
function! { TransactionState::as_str_name: fn(it: &TransactionState) -> &'static str }
function! { TransactionState::from_str_name: fn(value: &str) -> Option<TransactionState> }

all_fields! { UserDescription { name: String, mechanisms: Vec<String>, has_access_key: bool,
roles: Vec<String> } }
implements! { UserDescription: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin
}

all_fields! { acl::Acl { principal: acl::Principal, host: Option<IpAddr>,
resource_type: acl::ResourceType, pattern_type: acl::PatternType, name: String,
operation: acl::Operation, permission: acl::Permission } }
implements! { acl::Acl: Clone + Debug + Display + Eq + Hash + Ord + PartialEq + PartialOrd + Send +
Sync + Unpin }
function! { acl::Acl::parse_host: fn(text: &str) -> Result<Option<IpAddr>, acl::InvalidAcl> }
function! { acl::Acl::validate: fn(it: &acl::Acl) -> Result<(), acl::InvalidAcl> }
function! { acl::Acl::matches_name: fn(it: &acl::Acl, name: &str) -> bool }

constant! { acl::CLUSTER_NAME: &str }

variants! { acl::InvalidAcl { PrincipalType, Name, Host, ClusterName, ResourceType(i32),
Operation(i32) } }
implements! { acl::InvalidAcl: Clone + Debug + Display + Eq + PartialEq + Send + Sync + Unpin +
std::error::Error }

constant! { acl::MAX_NAME_BYTES: usize }

variants! { acl::Operation { All, Read, Write, Create, Delete, Alter, Describe, ClusterAction,
DescribeConfigs, AlterConfigs, IdempotentWrite } }
implements! { acl::Operation: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + Send
+ Sync + Unpin }
constant! { acl::Operation::VALUES: [acl::Operation; 11] }
function! { acl::Operation::code: fn(it: acl::Operation) -> i8 }
function! { acl::Operation::from_code: fn(code: i32) -> Result<acl::Operation, acl::InvalidAcl> }

variants! { acl::PatternType { Literal, Prefixed } }
implements! { acl::PatternType: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd +
Send + Sync + Unpin }

variants! { acl::Permission { Allow, Deny } }
implements! { acl::Permission: Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd +
Send + Sync + Unpin }

implements! { acl::Principal: Clone + Debug + Display + Eq + FromStr<Err = acl::InvalidAcl> + Hash +
Ord + PartialEq + PartialOrd + Send + Sync + Unpin }
function! { acl::Principal::user: fn(name: &str) -> Result<acl::Principal, acl::InvalidAcl> }
function! { acl::Principal::role: fn(name: &str) -> Result<acl::Principal, acl::InvalidAcl> }
function! { acl::Principal::anonymous: fn() -> acl::Principal }
function! { acl::Principal::admin: fn() -> acl::Principal }
function! { acl::Principal::all_users: fn() -> acl::Principal }
function! { acl::Principal::name: fn(it: &acl::Principal) -> &str }
function! { acl::Principal::as_str: fn(it: &acl::Principal) -> &str }

variants! { acl::ResourceType { Topic, Group, Cluster, TransactionalId } }
implements! { acl::ResourceType: Clone + Copy + Debug + Display + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + Unpin }
constant! { acl::ResourceType::VALUES: [acl::ResourceType; 4] }
function! { acl::ResourceType::code: fn(it: acl::ResourceType) -> i8 }
function! { acl::ResourceType::from_code: fn(code: i32) -> Result<acl::ResourceType,
acl::InvalidAcl> }

constant! { acl::WILDCARD: &str }

all_fields! { monitor::ClientStatistics { client_id: String, user: String,
throughput: Option<monitor::Throughput> } }
implements! { monitor::ClientStatistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { monitor::GroupStatistics { group: String, topic: String, queue: bool, lag: u64,
lag_seconds: f64, retention_ratio: f64, consumed_per_second: f64, in_flight: u64, delayed: u64,
dead_letters: u64, partitions: Vec<monitor::PartitionLag> } }
implements! { monitor::GroupStatistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { monitor::HistoryQuery { series: Vec<i32>, range: i32, topic: String, group: String } }
implements! { monitor::HistoryQuery: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }
function! { monitor::HistoryQuery::series: fn(it: &monitor::HistoryQuery) -> impl Iterator<Item =
monitor::Series> }
function! { monitor::HistoryQuery::push_series: fn(it: &mut monitor::HistoryQuery,
value: monitor::Series) -> () }
function! { monitor::HistoryQuery::range: fn(it: &monitor::HistoryQuery) -> monitor::HistoryRange }
function! { monitor::HistoryQuery::set_range: fn(it: &mut monitor::HistoryQuery,
value: monitor::HistoryRange) -> () }

variants! { monitor::HistoryRange { Hour, Day } }
implements! { monitor::HistoryRange: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<monitor::HistoryRange> }
function! { monitor::HistoryRange::is_valid: const fn(value: i32) -> bool }
function! { monitor::HistoryRange::from_i32: fn(value: i32) -> Option<monitor::HistoryRange> }
function! { monitor::HistoryRange::as_str_name: fn(it: &monitor::HistoryRange) -> &'static str }
function! { monitor::HistoryRange::from_str_name: fn(value: &str) -> Option<monitor::HistoryRange> }

all_fields! { monitor::NodeEvent { node_id: u64, time_ms: i64, error: bool, message: String } }
implements! { monitor::NodeEvent: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

all_fields! { monitor::NodeUsage { version: String, started_at_ms: i64,
throughput: Option<monitor::Throughput>, disk_free_bytes: u64, disk_bytes: u64,
memory_bytes: u64, processor_cores: f64, produce_p99_seconds: Option<f64>,
sync_p99_seconds: Option<f64> } }
implements! { monitor::NodeUsage: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }
function! { monitor::NodeUsage::produce_p99_seconds: fn(it: &monitor::NodeUsage) -> f64 }
function! { monitor::NodeUsage::sync_p99_seconds: fn(it: &monitor::NodeUsage) -> f64 }

all_fields! { monitor::PartitionLag { partition: u32, committed_offset: u64, high_watermark: u64,
lag: u64, lag_seconds: f64 } }
implements! { monitor::PartitionLag: Clone + Copy + Debug + Default + PartialEq + Send + Sync +
Unpin }

all_fields! { monitor::PartitionStatistics { partition: u32, log_start_offset: u64,
high_watermark: u64, size_bytes: u64, records_per_second: f64 } }
implements! { monitor::PartitionStatistics: Clone + Copy + Debug + Default + PartialEq + Send + Sync
+ Unpin }

variants! { monitor::Series { Unspecified, RecordsIn, BytesIn, BytesOut, SizeBytes, Lag, LagSeconds,
ProduceP99Seconds, SyncP99Seconds, ProcessorCores, MemoryBytes, DiskFreeBytes } }
implements! { monitor::Series: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<monitor::Series> }
function! { monitor::Series::is_valid: const fn(value: i32) -> bool }
function! { monitor::Series::from_i32: fn(value: i32) -> Option<monitor::Series> }
function! { monitor::Series::as_str_name: fn(it: &monitor::Series) -> &'static str }
function! { monitor::Series::from_str_name: fn(value: &str) -> Option<monitor::Series> }

all_fields! { monitor::StatisticsQuery { topic: String, group: String } }
implements! { monitor::StatisticsQuery: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

all_fields! { monitor::Throughput { records_in: f64, bytes_in: f64, bytes_out: f64 } }
implements! { monitor::Throughput: Clone + Copy + Debug + Default + PartialEq + Send + Sync + Unpin
}

all_fields! { monitor::TopicStatistics { topic: String, throughput: Option<monitor::Throughput>,
size_bytes: u64, records: u64, partitions: Vec<monitor::PartitionStatistics> } }
implements! { monitor::TopicStatistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

variants! { quipu_model::batch::BatchError { Unsupported { feature: &'static str, attributes: u16 }
} }

variants! { quipu_model::batch::RecordProblem { Truncated, MissingKey } }

variants! { quipu_proto::v1::GroupKind { Share } }
