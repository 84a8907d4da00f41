//! The dead letters of a transforming worker. They can be read and redriven like those of queues.

use quipu_model::{TopicConfig, headers};

use super::config::TransformConfig;
use crate::{
    Admin, ConsumerRecord, ErrorReason, Failure, FailureMetadata, NewTopic, OwnedRecord, Result,
    Work, producer::now,
};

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

/// Creates a dead-letter topic unless it exists. An existing one needs no right to create topics.
pub(super) async fn ensure_topic(admin: &Admin, name: &str) -> Result<()> {
    match admin.describe_topic(name).await {
        Err(error) if error.is(ErrorReason::UnknownTopic) => {}
        described => return described.map(drop),
    }
    let topic = NewTopic::new(name)
        .partitions(1)
        .config("max.message.bytes", TopicConfig::MAX_MESSAGE_BYTES_LIMIT);
    match admin.create_topic(topic).await {
        Err(error) if error.is(ErrorReason::TopicAlreadyExists) => Ok(()),
        created => created.map(drop),
    }
}

/// Returns whether a record is the redriven dead letter of another group. This group has already
/// received the original.
pub(super) fn is_for_other_group(record: &ConsumerRecord, group: &str) -> bool {
    headers::text(&record.headers, headers::REDRIVEN_TO) == Some(&record.topic)
        && headers::text(&record.headers, headers::REDRIVEN_FOR).is_some_and(|it| it != group)
}
