//! The items that release 1c47ca7c (0.5.0) adds to `quipu-client`. Of its new structs, programs can
//! write only those of `operations::mirrors` as literals.

use quipu_client::operations::mirrors::*;

use super::*;

function! { Access::review_acls: async fn(it: &Access, acls: &[acl::Acl]) -> Result<Vec<String>> }

function! { Client::connection_events: fn(it: &Client) -> ConnectionEvents }
function! { Client::schemas: fn(it: &Client) -> SchemaRegistry }
function! { [F: Fn(Arc<Work>) -> D + Send + Sync + 'static, D: Future<Output =
Result<Vec<OwnedRecord>, Failure>> + Send + 'static] Client::transform_with: async fn(it: &Client,
config: TransformConfig, on_rejected: RejectedOutput, handler: F) -> Result<Worker> }
function! { [F: Fn(Arc<Work>) -> D + Send + Sync + 'static, D: Future<Output =
Result<Vec<OwnedRecord>, Failure>> + Send + 'static] Worker::transform_with: async fn(client:
&Client, config: TransformConfig, on_rejected: RejectedOutput, handler: F) -> Result<Worker> }
variants! { RejectedOutput { Stop, DeadLetter } }
implements! { RejectedOutput: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync + Unpin
}

// These variants are `#[non_exhaustive]`, so a program can only match them.
const _: fn(ConnectionEvent) -> (String, Option<Error>) = |it| match it {
    ConnectionEvent::Lost { address, error, .. } => (address, Some(error)),
    ConnectionEvent::Restored { address, .. } => (address, None),
    _ => any(),
};
implements! { ConnectionEvent: Clone + Debug + Send + Sync + Unpin }
implements! { ConnectionEvents: Debug + Send + Stream<Item = ConnectionEvent> + Sync + Unpin }
function! { ConnectionEvents::recv: async fn(it: &mut ConnectionEvents) -> Option<ConnectionEvent> }

function! { Consumer::set_buffer_bytes: fn(it: &mut Consumer, bytes: usize) -> Result<()> }
function! { GroupConsumer::tracker: fn(it: &mut GroupConsumer) -> RecordTracker }
function! { GroupConsumer::set_buffer_bytes: fn(it: &mut GroupConsumer, bytes: usize) -> Result<()>
}
implements! { RecordTracker: Clone + Debug + Send + Sync + Unpin }
function! { RecordTracker::finish: fn(it: &RecordTracker, record: &ConsumerRecord) -> () }
function! { RecordTracker::commit: async fn(it: &RecordTracker) -> Result<()> }

function! { DeadLetterQueue::follows_sqs_queue: async fn(it: &DeadLetterQueue) -> Result<bool> }

function! { Error::needs_upgrade: fn(it: &Error) -> bool }

fields! { monitor::GroupDetails { unmeasured_partitions: u32 } }
fields! { monitor::Report { keyspace: Option<monitor::KeyspaceStatistics> } }
fields! { monitor::KeyspaceStatistics { used_bytes: u64, max_bytes: u64, keys: u64, blocked_clients:
u64, refused_writes: u64, longest_lists: Vec<monitor::ListStatistics> } }
implements! { monitor::KeyspaceStatistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin
}
fields! { monitor::ListStatistics { database: u32, key: Bytes, length: u64, age_seconds: f64 } }
implements! { monitor::ListStatistics: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

function! { Operations::group_owners: async fn(it: &Operations) -> Result<HashMap<String, String>> }
function! { Operations::resolve_group: async fn(it: &Operations, topic: &str, name: &str) ->
Result<String> }
function! { Operations::set_replication_factor: async fn(it: &Operations, topic: Option<&str>,
replication_factor: u32) -> Result<u64> }
function! { Operations::review_topic: async fn(it: &Operations, topic: &str, set: HashMap<String,
String>) -> Result<Vec<String>> }
function! { Operations::plan_mirror: async fn(it: &Operations, spec: MirrorSpec) ->
Result<MirrorPlan> }
function! { Operations::create_mirror: async fn(it: &Operations, spec: MirrorSpec) ->
Result<MirrorPlan> }
function! { Operations::mirrors: async fn(it: &Operations) -> Result<Vec<MirrorStatus>> }
function! { Operations::mirror: async fn(it: &Operations, name: &str) -> Result<MirrorStatus> }
function! { Operations::change_mirror: async fn(it: &Operations, change: &MirrorChange) ->
Result<MirrorStatus> }
function! { Operations::verify_mirror: async fn(it: &Operations, request: &VerifyMirrorRequest) ->
Result<VerifyMirrorResponse> }
function! { Operations::force_restore: async fn(it: &Operations, request:
&operations::RestoreRequest) -> Result<operations::RestoreResponse> }
function! { Operations::reclaim_bucket: async fn(it: &Operations, options:
operations::ReclaimOptions) -> Result<Option<String>> }
fields! { operations::ReclaimOptions { force: bool, dry_run: bool } }
implements! { operations::ReclaimOptions: Clone + Copy + Debug + Default + Send + Sync + Unpin }

fields! { PartitionExtent { start: Offset, end: Offset, size_bytes: u64 } }
implements! { PartitionExtent: Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { PartitionExtent::of: fn(partition: &PartitionDescription) -> Option<PartitionExtent> }

function! { Scheduler::create_one_time: async fn(it: &Scheduler, record: Record<'_>, time:
TimestampMs) -> Result<String> }
function! { Scheduler::list_one_time: async fn(it: &Scheduler, topic: &str, after: Option<&str>) ->
Result<Vec<OneTimeSchedule>> }
fields! { OneTimeSchedule { id: String, at: TimestampMs, record: Option<StoredRecord> } }
implements! { OneTimeSchedule: Clone + Debug + Send + Sync + Unpin }

fields! { Schema { format: SchemaFormat, text: String, references: Vec<SchemaReference> } }
implements! { Schema: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { Schema::new: fn(format: SchemaFormat, text: impl Into<String>) -> Schema }
function! { Schema::with_references: fn(it: Schema, references: impl IntoIterator<Item =
SchemaReference>) -> Schema }
fields! { SchemaReference { name: String, subject: String, version: Option<u32> } }
implements! { SchemaReference: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { SchemaReference::new: fn(name: impl Into<String>, subject: impl Into<String>, version:
Option<u32>) -> SchemaReference }
variants! { SchemaFormat { Avro, Protobuf, Json } }
implements! { SchemaFormat: Clone + Copy + Debug + Display + Eq + FromStr<Err = Error> + PartialEq +
Send + Sync + Unpin }
fields! { SchemaVersion { subject: String, version: u32, id: u32, guid: String, schema: Schema,
is_deleted: bool } }
implements! { SchemaVersion: Clone + Debug + Eq + PartialEq + Send + Sync +
TryFrom<quipu_proto::v1::SchemaVersion, Error = Error> + Unpin }
implements! { quipu_proto::v1::SchemaVersion: From<SchemaVersion> }
fields! { SchemaSettings { compatibility: String, inherits_compatibility: bool, mode: String } }
implements! { SchemaSettings: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

implements! { SchemaRegistry: Clone + Debug + Send + Sync + Unpin }
function! { SchemaRegistry::register: async fn(it: &SchemaRegistry, subject: &str, schema: &Schema)
-> Result<SchemaVersion> }
function! { SchemaRegistry::import: async fn(it: &SchemaRegistry, version: SchemaVersion) ->
Result<bool> }
function! { SchemaRegistry::check: async fn(it: &SchemaRegistry, subject: &str, schema: &Schema) ->
Result<Vec<String>> }
function! { SchemaRegistry::subjects: async fn(it: &SchemaRegistry) -> Result<Vec<SchemaVersion>> }
function! { SchemaRegistry::versions: async fn(it: &SchemaRegistry, subject: Option<&str>) ->
Result<Vec<SchemaVersion>> }
function! { SchemaRegistry::version: async fn(it: &SchemaRegistry, subject: &str, version:
Option<u32>) -> Result<Option<SchemaVersion>> }
function! { SchemaRegistry::by_id: async fn(it: &SchemaRegistry, id: u32) ->
Result<Option<SchemaVersion>> }
function! { SchemaRegistry::by_guid: async fn(it: &SchemaRegistry, guid: &str) ->
Result<Option<SchemaVersion>> }
function! { SchemaRegistry::find: async fn(it: &SchemaRegistry, subject: &str, schema: &Schema) ->
Result<Option<SchemaVersion>> }
function! { SchemaRegistry::delete: async fn(it: &SchemaRegistry, subject: &str, version:
Option<u32>) -> Result<Vec<u32>> }
function! { SchemaRegistry::erase: async fn(it: &SchemaRegistry, subject: &str, version:
Option<u32>) -> Result<Vec<u32>> }
function! { SchemaRegistry::settings: async fn(it: &SchemaRegistry, subject: Option<&str>) ->
Result<SchemaSettings> }
function! { SchemaRegistry::set_compatibility: async fn(it: &SchemaRegistry, subject: Option<&str>,
level: &str) -> Result<SchemaSettings> }
function! { SchemaRegistry::set_mode: async fn(it: &SchemaRegistry, subject: Option<&str>, mode:
&str) -> Result<SchemaSettings> }
function! { SchemaRegistry::reader: fn(it: &SchemaRegistry) -> SchemaReader }
function! { SchemaRegistry::writer: async fn(it: &SchemaRegistry, version: SchemaVersion) ->
Result<SchemaWriter> }

implements! { SchemaWriter: Clone + Debug + Send + Sync + Unpin }
function! { SchemaWriter::avro: fn(it: &SchemaWriter, value: &impl serde::Serialize) ->
Result<Vec<u8>> }
function! { SchemaWriter::json: fn(it: &SchemaWriter, value: &impl serde::Serialize) ->
Result<Vec<u8>> }
function! { SchemaWriter::protobuf: fn(it: &SchemaWriter, path: &[u32], message: &impl
prost::Message) -> Result<Vec<u8>> }

implements! { SchemaReader: Clone + Debug + Send + Sync + Unpin }
function! { ['a] SchemaReader::key: async fn(it: &SchemaReader, record: &'a ConsumerRecord) ->
Result<Framed<'a>> }
function! { ['a] SchemaReader::value: async fn(it: &SchemaReader, record: &'a ConsumerRecord) ->
Result<Framed<'a>> }
implements! { ['a] Framed<'a>: Debug + Send + Sync + Unpin }
function! { ['a] Framed::schema: fn(it: &'a Framed<'_>) -> &'a SchemaVersion }
function! { ['a] Framed::message_path: fn(it: &'a Framed<'_>) -> &'a [u32] }
function! { ['a] Framed::data: fn(it: &Framed<'a>) -> &'a [u8] }
function! { [T: serde::de::DeserializeOwned] Framed::avro: fn(it: &Framed<'_>) -> Result<T,
DecodeError> }
function! { ['a, T: serde::Deserialize<'a>] Framed::json: fn(it: &Framed<'a>) -> Result<T,
DecodeError> }
function! { [M: prost::Message + Default] Framed::protobuf: fn(it: &Framed<'_>) -> Result<M,
DecodeError> }

exports! { quipu_client::admin { PartitionExtent } }
exports! { quipu_client::groups { RecordTracker } }
exports! { quipu_client::schedule { OneTimeSchedule } }
exports! { quipu_client::schemas { Framed, Schema, SchemaFormat, SchemaReader, SchemaReference,
SchemaRegistry, SchemaSettings, SchemaVersion, SchemaWriter } }
exports! { quipu_client::worker { RejectedOutput } }

// The items of `quipu-proto` that `operations::mirrors` exports.

variants! { MirrorAction { Unspecified, Pause, Resume, Promote, Failover, Delete } }
implements! { MirrorAction: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq +
PartialOrd + Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<MirrorAction> }
function! { MirrorAction::is_valid: const fn(value: i32) -> bool }
function! { MirrorAction::from_i32: fn(value: i32) -> Option<MirrorAction> }
function! { MirrorAction::as_str_name: fn(it: &MirrorAction) -> &'static str }
function! { MirrorAction::from_str_name: fn(value: &str) -> Option<MirrorAction> }

variants! { MirrorState { Unspecified, Mirroring, Paused, Failed, Promoting, Stopping, Promoted } }
implements! { MirrorState: Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd
+ Send + Sync + TryFrom<i32, Error = UnknownEnumValue> + Unpin }
implements! { i32: From<MirrorState> }
function! { MirrorState::is_valid: const fn(value: i32) -> bool }
function! { MirrorState::from_i32: fn(value: i32) -> Option<MirrorState> }
function! { MirrorState::as_str_name: fn(it: &MirrorState) -> &'static str }
function! { MirrorState::from_str_name: fn(value: &str) -> Option<MirrorState> }

fields! { MirrorChange { name: String, action: i32, topics: Vec<String>, source:
Option<MirrorSource>, skips_deleted: Option<bool>, bytes_per_second: Option<u64>, deletes_topics:
bool } }
literal! { MirrorChange { name, action, topics, source, skips_deleted, bytes_per_second,
deletes_topics } }
implements! { MirrorChange: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { MirrorChange::action: fn(it: &MirrorChange) -> MirrorAction }
function! { MirrorChange::set_action: fn(it: &mut MirrorChange, value: MirrorAction) -> () }
function! { MirrorChange::skips_deleted: fn(it: &MirrorChange) -> bool }
function! { MirrorChange::bytes_per_second: fn(it: &MirrorChange) -> u64 }

fields! { MirrorPlan { source_cluster_id: String, topics: Vec<PlannedTopic>, groups: Vec<String>,
notes: Vec<String> } }
literal! { MirrorPlan { source_cluster_id, topics, groups, notes } }
implements! { MirrorPlan: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { MirrorSecrets { password: String, key_pem: String, registry_password: String } }
literal! { MirrorSecrets { password, key_pem, registry_password } }
implements! { MirrorSecrets: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

fields! { MirrorSource { addresses: Vec<String>, tls: bool, ca_pem: String, certificate_pem: String,
mechanism: String, user: String, registry_url: String, registry_user: String, secrets:
Option<MirrorSecrets> } }
literal! { MirrorSource { addresses, tls, ca_pem, certificate_pem, mechanism, user, registry_url,
registry_user, secrets } }
implements! { MirrorSource: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

fields! { MirrorSpec { name: String, source: Option<MirrorSource>, topics: String, excluded_topics:
String, groups: String, copies_acls: bool, own_retention: bool, skips_deleted: bool,
bytes_per_second: u64 } }
literal! { MirrorSpec { name, source, topics, excluded_topics, groups, copies_acls, own_retention,
skips_deleted, bytes_per_second } }
implements! { MirrorSpec: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }

fields! { MirrorStatus { spec: Option<MirrorSpec>, source_cluster_id: String, state: i32, topics:
Vec<MirroredTopicStatus>, lag_records: u64, lag_ms: u64, waits_for: Vec<String>, problems:
Vec<String>, groups: Vec<String>, groups_copied_ms: i64 } }
literal! { MirrorStatus { spec, source_cluster_id, state, topics, lag_records, lag_ms, waits_for,
problems, groups, groups_copied_ms } }
implements! { MirrorStatus: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }
function! { MirrorStatus::state: fn(it: &MirrorStatus) -> MirrorState }
function! { MirrorStatus::set_state: fn(it: &mut MirrorStatus, value: MirrorState) -> () }

fields! { MirroredPartitionStatus { partition: u32, leader: u64, end_offset: u64,
source_start_offset: u64, source_end_offset: Option<u64>, lag_records: u64, lag_ms: u64, failure:
String, problem: String, skipped: Vec<SkippedOffsets>, open_transactions: u32, late_records: u64 } }
literal! { MirroredPartitionStatus { partition, leader, end_offset, source_start_offset,
source_end_offset, lag_records, lag_ms, failure, problem, skipped, open_transactions, late_records }
}
implements! { MirroredPartitionStatus: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }
function! { MirroredPartitionStatus::source_end_offset: fn(it: &MirroredPartitionStatus) -> u64 }

fields! { MirroredTopicStatus { name: String, state: i32, partitions: Vec<MirroredPartitionStatus>,
is_failover: bool } }
literal! { MirroredTopicStatus { name, state, partitions, is_failover } }
implements! { MirroredTopicStatus: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }
function! { MirroredTopicStatus::state: fn(it: &MirroredTopicStatus) -> MirrorState }
function! { MirroredTopicStatus::set_state: fn(it: &mut MirroredTopicStatus, value: MirrorState) ->
() }

fields! { PlannedTopic { name: String, partitions: u32, records: u64, bytes: Option<u64>,
omitted_settings: Vec<String>, refusal: String } }
literal! { PlannedTopic { name, partitions, records, bytes, omitted_settings, refusal } }
implements! { PlannedTopic: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync + Unpin }
function! { PlannedTopic::bytes: fn(it: &PlannedTopic) -> u64 }

fields! { SkippedOffsets { from: u64, to: u64 } }
literal! { SkippedOffsets { from, to } }
implements! { SkippedOffsets: Clone + Copy + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

fields! { VerifyMirrorRequest { name: String, topic: String, partition: u32, offset: u64 } }
literal! { VerifyMirrorRequest { name, topic, partition, offset } }
implements! { VerifyMirrorRequest: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

fields! { VerifyMirrorResponse { next_offset: Option<u64>, records: u64, compacted_records: u64,
difference: String } }
literal! { VerifyMirrorResponse { next_offset, records, compacted_records, difference } }
implements! { VerifyMirrorResponse: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }
function! { VerifyMirrorResponse::next_offset: fn(it: &VerifyMirrorResponse) -> u64 }
