//! The items that release 23414e22 (0.4.0) adds to `quipu-client`. All its new structs are
//! `#[non_exhaustive]`, so the literals are those of f3b5dd26.

use futures::Sink;

use super::*;

function! { Admin::allowing_stale_offsets: fn(it: &Admin) -> Admin }

function! { Client::queue: fn(it: &Client, topic: &str) -> Queue }
function! { Client::queue_with_group: fn(it: &Client, topic: &str, group: &str) -> Queue }
function! { Client::worker: async fn(it: &Client, config: WorkerConfig, handler: impl Handler) ->
Result<Worker> }
function! { [F: Fn(Arc<Work>) -> D + Send + Sync + 'static, D: Future<Output =
Result<Vec<OwnedRecord>, Failure>> + Send + 'static] Client::transform: async fn(it: &Client,
config: TransformConfig, handler: F) -> Result<Worker> }
function! { Client::requester: async fn(it: &Client, config: RequesterConfig) -> Result<Requester> }
function! { [F: Fn(Arc<Work>) -> D + Send + Sync + 'static, D: Future<Output = Result<Reply,
Failure>> + Send] Client::responder: async fn(it: &Client, config: WorkerConfig, handler: F) ->
Result<Worker> }
function! { Client::dead_letter_queue: fn(it: &Client, topic: impl Into<String>) -> DeadLetterQueue
}
function! { Client::scheduler: fn(it: &Client) -> Scheduler }
function! { Client::subscriptions: fn(it: &Client) -> Subscriptions }

function! { Consumer::statistics: fn(it: &Consumer) -> ConsumerStatistics }
function! { GroupConsumer::statistics: fn(it: &GroupConsumer) -> ConsumerStatistics }
fields! { ConsumerStatistics { returned_records: u64, fetched_bytes: u64, retries: u64, partitions:
Vec<PartitionProgress> } }
implements! { ConsumerStatistics: Clone + Debug + Default + Eq + PartialEq + Send + Sync + Unpin }
fields! { PartitionProgress { topic: Arc<str>, partition: u32, position: Offset, lag: Option<u64> }
}
implements! { PartitionProgress: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

function! { ConsumerBatch::into_records: fn(it: ConsumerBatch) -> impl ExactSizeIterator<Item =
ConsumerRecord> }
function! { ConsumerRecord::key_text: fn(it: &ConsumerRecord) -> Result<&str, DecodeError> }

function! { ConsumerRecord::text: fn(it: &ConsumerRecord) -> Result<&str, DecodeError> }
function! { ['a, T: serde::Deserialize<'a>] ConsumerRecord::json: fn(it: &'a ConsumerRecord) ->
Result<T, DecodeError> }
function! { [M: prost::Message + Default] ConsumerRecord::protobuf: fn(it: &ConsumerRecord) ->
Result<M, DecodeError> }
function! { ['a] ConsumerRecord::header: fn(it: &'a ConsumerRecord, name: &str) -> Option<&'a [u8]>
}
function! { ['a] ConsumerRecord::header_text: fn(it: &'a ConsumerRecord, name: &str) ->
Result<Option<&'a str>, DecodeError> }

function! { DeadLetter::text: fn(it: &DeadLetter) -> Result<&str, DecodeError> }
function! { ['a, T: serde::Deserialize<'a>] DeadLetter::json: fn(it: &'a DeadLetter) -> Result<T,
DecodeError> }
function! { [M: prost::Message + Default] DeadLetter::protobuf: fn(it: &DeadLetter) -> Result<M,
DecodeError> }
function! { ['a] DeadLetter::header: fn(it: &'a DeadLetter, name: &str) -> Option<&'a [u8]> }
function! { ['a] DeadLetter::header_text: fn(it: &'a DeadLetter, name: &str) -> Result<Option<&'a
str>, DecodeError> }

function! { Reply::text: fn(it: &Reply) -> Result<&str, DecodeError> }
function! { ['a, T: serde::Deserialize<'a>] Reply::json: fn(it: &'a Reply) -> Result<T, DecodeError>
}
function! { [M: prost::Message + Default] Reply::protobuf: fn(it: &Reply) -> Result<M, DecodeError>
}
function! { ['a] Reply::header: fn(it: &'a Reply, name: &str) -> Option<&'a [u8]> }
function! { ['a] Reply::header_text: fn(it: &'a Reply, name: &str) -> Result<Option<&'a str>,
DecodeError> }

implements! { DecodeError: Clone + Debug + Display + Eq + Into<Error> + PartialEq +
std::error::Error + Send + Sync + Unpin }

function! { Monitor::report: async fn(it: &Monitor, query: &monitor::StatisticsQuery) ->
Result<monitor::Report> }
fields! { monitor::Report { statistics: monitor::Statistics } }
implements! { monitor::Report: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }
function! { monitor::Report::details: fn(it: &monitor::Report, group: &monitor::GroupStatistics) ->
monitor::GroupDetails }
fields! { monitor::GroupDetails { lost: u64, unsent_dead_letters: u64, is_volatile: bool } }
implements! { monitor::GroupDetails: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync +
Unpin }

function! { [T: serde::Serialize + ?Sized] NewMessage::json: fn(value: &T) -> Result<NewMessage> }
function! { NewMessage::protobuf: fn(message: &impl prost::Message) -> NewMessage }

function! { Operations::cancel_drain: async fn(it: &Operations, node: u64) -> Result<()> }
function! { Operations::release_placement: async fn(it: &Operations, topic: &str, partition:
Option<u32>) -> Result<()> }
function! { Operations::resilience: async fn(it: &Operations) -> Result<operations::Resilience> }
function! { Operations::topic_owners: async fn(it: &Operations) -> Result<Vec<TopicOwner>> }
function! { Operations::resolve_topic: async fn(it: &Operations, name: &str) -> Result<String> }
fields! { operations::NodeVerdict { node: u64, state: String, must_run: Option<String>, lacks:
Option<String> } }
implements! { operations::NodeVerdict: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
fields! { operations::Resilience { survives: operations::Survives, reasons: Vec<String>, nodes:
Vec<operations::NodeVerdict> } }
implements! { operations::Resilience: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }
function! { operations::Resilience::node: fn(it: &operations::Resilience, id: u64) ->
Option<&operations::NodeVerdict> }
variants! { operations::Survives { NoFailure, AnyNode, AnyZone } }
implements! { operations::Survives: Clone + Copy + Debug + Display + Eq + Ord + Send + Sync + Unpin
}
fields! { TopicOwner { topic: String, role: String, name: String, has_messages: bool, state: String,
description: String } }
implements! { TopicOwner: Clone + Debug + Eq + PartialEq + Send + Sync + Unpin }

// The checks of `OutputRecord` therefore apply to `OwnedRecord`.
const _: fn(OutputRecord) -> OwnedRecord = |it| it;
function! { OwnedRecord::as_record: fn(it: &OwnedRecord) -> Record<'_> }
function! { [T: serde::Serialize + ?Sized] OwnedRecord::json: fn(it: OwnedRecord, value: &T) ->
Result<OwnedRecord> }
function! { OwnedRecord::protobuf: fn(it: OwnedRecord, message: &impl prost::Message) -> OwnedRecord
}

function! { Producer::sink: fn(it: &Producer) -> ProducerSink }
implements! { ProducerSink: Debug + Send + Sink<OwnedRecord, Error = Error> + Unpin }
function! { Producer::statistics: fn(it: &Producer) -> ProducerStatistics }
function! { TransactionalProducer::statistics: fn(it: &TransactionalProducer) -> ProducerStatistics
}
fields! { ProducerStatistics { acknowledged_records: u64, failed_records: u64, acknowledged_batches:
u64, total_latency: Duration, retries: u64, sent_bytes: u64, buffered_bytes: usize } }
implements! { ProducerStatistics: Clone + Copy + Debug + Default + Eq + PartialEq + Send + Sync +
Unpin }

function! { Queue::list_of_group: async fn(client: &Client, group: &str) ->
Result<Vec<QueueDescription>> }
implements! { Receiver: Stream<Item = Result<Message>> }

function! { ['a, T: serde::Serialize + ?Sized] Record::json: fn(it: Record<'a>, value: &T) ->
Result<Record<'a>> }
function! { ['a] Record::protobuf: fn(it: Record<'a>, message: &impl prost::Message) -> Record<'a> }

exports! { quipu_client::consumer { ConsumerStatistics, PartitionProgress } }
exports! { quipu_client::operations { TopicOwner } }
exports! { quipu_client::producer { OwnedRecord, ProducerSink, ProducerStatistics } }
