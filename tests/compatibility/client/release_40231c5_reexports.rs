//! The items of `quipu-model` and `quipu-proto` that the client offers in release 40231c5.

use super::*;

all_fields! { ClusterDescription { cluster_id: String, controller_id: u64, nodes: Vec<Node>,
version: String, states: Vec<NodeState> } }
implements! { ClusterDescription: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

variants! { Compression { None, Gzip, Snappy, Lz4, Zstd } }
implements! { Compression: Clone + Copy + Debug + Default + Display + Eq + FromStr<Err =
quipu_model::batch::UnknownCompression> + Hash + PartialEq + Send + Sync + Unpin }
constant! { Compression::ALL: [Compression; 5] }
function! { Compression::from_bits: const fn(attributes: u16) -> Option<Compression> }
function! { Compression::bits: const fn(it: Compression) -> u16 }
function! { Compression::name: const fn(it: Compression) -> &'static str }
function! { Compression::compress: fn(it: Compression, plain: &[u8], out: &mut Vec<u8>) ->
Result<(), quipu_model::batch::BatchError> }
function! { Compression::decompress: fn(it: Compression, compressed: &Bytes, limit: usize) ->
Result<Bytes, quipu_model::batch::BatchError> }

variants! { ErrorReason { InvalidRequest, InvalidBatch, BatchTooLarge, UnknownTopic,
UnknownPartition, TopicAlreadyExists, InvalidTopicName, InvalidConfig, OffsetOutOfRange,
NotLeader, OutOfOrderSequence, ProducerFenced, DuplicateSequence, DiskFull, Overloaded,
ShuttingDown, StorageFailed, PartitionDamaged, TimedOut, InternalTopic, Internal, NodeRemoved,
NotCoordinator, CoordinatorLoading, UnknownGroup, UnknownMember, MemberFenced,
PartitionNotOwned, GroupNotEmpty, OtherGroupKind, GroupLimit, RebalanceInProgress } }
implements! { ErrorReason: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd
+ Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<ErrorReason> }
function! { ErrorReason::is_valid: const fn(value: i32) -> bool }
function! { ErrorReason::from_i32: fn(value: i32) -> Option<ErrorReason> }
function! { ErrorReason::as_str_name: fn(it: &ErrorReason) -> &'static str }
function! { ErrorReason::from_str_name: fn(value: &str) -> Option<ErrorReason> }

all_fields! { GroupDescription { group: Option<GroupListing>, epoch: u64, assignor: String,
members: Vec<MemberDescription>, coordinator: Option<Node> } }
implements! { GroupDescription: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { GroupListing { group: String, kind: i32, state: String, members: u32 } }
implements! { GroupListing: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { GroupListing::kind: fn(it: &GroupListing) -> quipu_proto::v1::GroupKind }
function! { GroupListing::set_kind: fn(it: &mut GroupListing, value: quipu_proto::v1::GroupKind) ->
() }

implements! { LeaderEpoch: Clone + Copy + Debug + Default + Display + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + Unpin }
function! { LeaderEpoch::new: const fn(value: i32) -> LeaderEpoch }
function! { LeaderEpoch::get: const fn(it: LeaderEpoch) -> i32 }

all_fields! { MemberDescription { id: String, instance_id: String, client_id: String, rack: String,
epoch: u64, topics: Vec<String>, pattern: String, owned: Vec<TopicPartitions>,
revoking: Vec<TopicPartitions> } }
implements! { MemberDescription: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { Node { id: u64, address: String } }
implements! { Node: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

all_fields! { NodeState { id: u64, rack: String, reached: bool, draining: bool,
metadata_voter: bool, replicas: u32, leaders: u32, trouble: String } }
implements! { NodeState: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

implements! { Offset: Clone + Copy + Debug + Default + Display + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + Unpin }
function! { Offset::new: const fn(value: u64) -> Offset }
function! { Offset::get: const fn(it: Offset) -> u64 }
constant! { Offset::ZERO: Offset }
function! { Offset::plus: const fn(it: Offset, count: u64) -> Offset }
function! { Offset::since: const fn(it: Offset, earlier: Offset) -> u64 }

all_fields! { PartitionDescription { partition: u32, leader: Option<Node>, leader_epoch: i32,
replicas: Vec<u64>, log_start_offset: u64, high_watermark: u64, size_bytes: u64, damage: String,
leaving: Vec<u64>, joining: Vec<u64>, lagging: Vec<u64> } }
implements! { PartitionDescription: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

implements! { ProducerId: Clone + Copy + Debug + Default + Display + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + Unpin }
function! { ProducerId::new: const fn(value: i64) -> ProducerId }
function! { ProducerId::get: const fn(it: ProducerId) -> i64 }
constant! { ProducerId::NONE: ProducerId }
function! { ProducerId::is_some: const fn(it: ProducerId) -> bool }

all_fields! { Quota { client_id: Option<String>, produce_bytes_per_second: Option<u64>,
fetch_bytes_per_second: Option<u64> } }
implements! { Quota: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { Quota::client_id: fn(it: &Quota) -> &str }
function! { Quota::produce_bytes_per_second: fn(it: &Quota) -> u64 }
function! { Quota::fetch_bytes_per_second: fn(it: &Quota) -> u64 }

all_fields! { QuotaChange { client_id: Option<String>, produce_bytes_per_second: Option<u64>,
fetch_bytes_per_second: Option<u64> } }
implements! { QuotaChange: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { QuotaChange::client_id: fn(it: &QuotaChange) -> &str }
function! { QuotaChange::produce_bytes_per_second: fn(it: &QuotaChange) -> u64 }
function! { QuotaChange::fetch_bytes_per_second: fn(it: &QuotaChange) -> u64 }

all_fields! { RecordHeader { key: Bytes, value: Option<Bytes> } }
implements! { RecordHeader: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { RecordHeader::key_str: fn(it: &RecordHeader) -> &str }

all_fields! { StoredRecord { offset: Offset, timestamp: TimestampMs, key: Option<Bytes>,
value: Option<Bytes>, headers: Vec<RecordHeader> } }
implements! { StoredRecord: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { TimestampMs: Clone + Copy + Debug + Default + Display + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + Unpin }
function! { TimestampMs::new: const fn(value: i64) -> TimestampMs }
function! { TimestampMs::get: const fn(it: TimestampMs) -> i64 }
constant! { TimestampMs::NONE: TimestampMs }
function! { TimestampMs::parse_rfc3339: fn(text: &str) -> Option<TimestampMs> }
function! { TimestampMs::to_rfc3339: fn(it: TimestampMs) -> Option<String> }

all_fields! { Topic { name: String, id: String, partitions: u32, replication_factor: u32,
config: HashMap<String, String>, internal: bool } }
implements! { Topic: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { TopicDescription { topic: Option<Topic>, partitions: Vec<PartitionDescription> } }
implements! { TopicDescription: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

all_fields! { TopicPartitions { topic: String, partitions: Vec<u32> } }
implements! { TopicPartitions: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin
}

all_fields! { TraceContext { parent: String, state: Option<String> } }
implements! { TraceContext: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

function! { murmur2: fn(data: &[u8]) -> i32 }

function! { partition_for_key: fn(key: &[u8], partitions: u32) -> u32 }

variants! { quipu_model::batch::BatchError { Truncated { needed: usize, found: usize },
TrailingBytes { extra: usize }, BadMagic { found: u8 }, BadHeader { field: &'static str,
found: i64, expected: &'static str }, CrcMismatch { stored: u32, computed: u32 }, BadRecord {
index: u32, problem: quipu_model::batch::RecordProblem }, BytesAfterRecords { count: u32 },
TooLarge { limit: usize }, Codec { codec: Compression, message: String }, Empty } }
implements! { quipu_model::batch::BatchError: Clone + Debug + Display + Eq + PartialEq + Send + Sync
+ Unpin + std::error::Error }

variants! { quipu_model::batch::RecordProblem { BadVarint, Negative { field: &'static str,
found: i32 }, OffsetDelta { found: i32 }, HeaderKeyNotUtf8, TrailingBytes { extra: usize } } }
implements! { quipu_model::batch::RecordProblem: Clone + Copy + Debug + Display + Eq + PartialEq +
Send + Sync + Unpin + std::error::Error }

implements! { quipu_model::batch::UnknownCompression: Clone + Debug + Display + Eq + PartialEq +
Send + Sync + Unpin + std::error::Error }

variants! { quipu_proto::v1::GroupKind { Unspecified, Consumer, Classic } }
implements! { quipu_proto::v1::GroupKind: Clone + Copy + Debug + Default + Eq + Hash + Ord +
PartialEq + PartialOrd + Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<quipu_proto::v1::GroupKind> }
function! { quipu_proto::v1::GroupKind::is_valid: const fn(value: i32) -> bool }
function! { quipu_proto::v1::GroupKind::from_i32: fn(value: i32) ->
Option<quipu_proto::v1::GroupKind> }
function! { quipu_proto::v1::GroupKind::as_str_name: fn(it: &quipu_proto::v1::GroupKind) -> &'static
str }
function! { quipu_proto::v1::GroupKind::from_str_name: fn(value: &str) ->
Option<quipu_proto::v1::GroupKind> }
