//! The dead letters of a transforming worker. They can be read and redriven like those of queues.

use quipu_model::{TopicConfig, headers};

use super::config::TransformConfig;
use crate::{ConsumerRecord, Failure, FailureMetadata, OwnedRecord, Work, producer::now};

/// The maximum size of a dead letter. It leaves room for the framing of its batch.
const MAX_LETTER_BYTES: usize = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize - (16 << 10);

/// These headers applied only to the failed delivery.
const OBSOLETE_HEADERS: [&str; 4] = [
    headers::EXPIRES_AT,
    headers::DELIVER_AT,
    headers::REDRIVEN_FOR,
    headers::REDRIVEN_TO,
];

pub(super) fn build(
    topic: String,
    config: &TransformConfig,
    work: &Work,
    failure: &Failure,
) -> OwnedRecord {
    let (record, failed_at) = (&work.record, now());
    let metadata = FailureMetadata {
        topic: record.topic.clone(),
        partition: record.partition,
        offset: record.offset,
        timestamp: record.timestamp,
        group: config.group.group.clone(),
        attempts: work.attempt,
        first_failed_at: work.first_failed_at.unwrap_or(failed_at),
        failed_at,
        cause: failure.cause().to_owned(),
    };
    let mut reference = OwnedRecord::new(topic);
    reference.headers = metadata.into_headers();
    let mut copy = reference.clone();
    (copy.key, copy.value) = (record.key.clone(), record.value.clone());
    let kept = record.headers.iter().filter(|it| {
        !headers::is_failure_metadata(it.key_str()) && !OBSOLETE_HEADERS.contains(&it.key_str())
    });
    copy.headers.extend(kept.cloned());
    if let Some(trace) = record.trace() {
        reference = reference.trace(&trace);
    }
    match copy.size() <= MAX_LETTER_BYTES.min(config.producer.producer.buffer_bytes) {
        true => copy,
        false => reference.header(headers::VALUE_OMITTED, "true"),
    }
}

/// Returns whether a record is a dead letter that was redriven through the topic for another
/// group, as release 0.6 did. This group has already received the original.
pub(super) fn is_for_other_group(record: &ConsumerRecord, group: &str) -> bool {
    headers::text(&record.headers, headers::REDRIVEN_TO) == Some(&record.topic)
        && headers::text(&record.headers, headers::REDRIVEN_FOR).is_some_and(|it| it != group)
}
