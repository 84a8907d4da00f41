//! Output that a transforming worker cannot write, however often it tries.

use quipu_model::shell_word;

use crate::{
    ConsumerRecord,
    error::{Error, ErrorKind, ErrorReason},
};

/// What [`Worker::transform_with`](crate::Worker::transform_with) does if a topic does not accept
/// an output record: it is too large, lacks a required key, or has an invalid partition or
/// timestamp.
///
/// If the topic is missing or forbidden, the worker always stops, because no record could succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectedOutput {
    /// The worker stops with an error that names the input record.
    #[default]
    Stop,
    /// The input record becomes a dead letter, and none of its output is stored.
    DeadLetter,
}

pub(super) fn is_fault_of_record(error: &Error) -> bool {
    use ErrorReason::{BatchTooLarge, InvalidBatch, InvalidTimestamp};
    matches!(
        error.kind(),
        ErrorKind::InvalidArgument
            | ErrorKind::Broker(BatchTooLarge | InvalidBatch | InvalidTimestamp)
    )
}

pub(super) fn is_rejection(error: &Error) -> bool {
    use ErrorReason::{InternalTopic, InvalidTopicName, TopicForbidden, UnknownTopic};
    let is_fault_of_topic = matches!(
        error.kind(),
        ErrorKind::Broker(InternalTopic | InvalidTopicName | TopicForbidden | UnknownTopic)
    );
    !error.is_retryable() && (is_fault_of_topic || is_fault_of_record(error))
}

pub(super) fn name_input(error: Error, input: &ConsumerRecord) -> Error {
    error.context(format_args!(
        "the output for {}/{} at offset {} cannot be written",
        input.topic, input.partition, input.offset
    ))
}

/// Adds the ways to continue to the error for an input before which all others are committed.
pub(super) fn with_way_on(error: Error, group: &str, input: &ConsumerRecord) -> Error {
    error.with_remedy(format_args!(
        "correct the handler, or stop all workers and skip only this record with `quipu group reset-offsets {} --topic {} --partition {} --to {}`",
        shell_word(group),
        input.topic,
        input.partition,
        input.offset.plus(1)
    ))
}
