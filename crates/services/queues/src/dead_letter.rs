//! Builds the records of dead-letter topics.

use quipu_coordinator::queue::{EXPIRED, Outgoing};
use quipu_model::{
    PartitionId, TimestampMs, TopicConfig, TraceContext, batch::Record, delivery_time, headers,
};

use crate::{messages::QueueName, pages::record_bytes};

/// The maximum size of a record that is copied. It leaves room for the headers of the failure.
const MAX_COPIED_BYTES: usize = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize - (16 << 10);

/// Describes the invalid delivery time or expiry of a record.
fn mistyped_time(record: &Record) -> Option<String> {
    match delivery_time(&record.headers) {
        Ok(_) => headers::check_expiry(&record.headers)
            .err()
            .map(|it| it.to_string()),
        Err(error) => Some(error.to_string()),
    }
}

/// Returns the dead letter of a record, with Quipu's headers and those of KIP-1191. `original` is
/// `None` if compaction has removed the record.
pub(crate) fn dead_letter(
    (queue, partition): (&QueueName, PartitionId),
    failed: &Outgoing,
    original: Option<Record>,
    copies_record: bool,
    now: TimestampMs,
) -> Record {
    let timestamp = original
        .as_ref()
        .map_or(TimestampMs::NONE, |it| it.timestamp);
    let mistyped = original.as_ref().filter(|_| *failed.cause == *EXPIRED);
    let mistyped = mistyped.and_then(mistyped_time);
    let cause = mistyped.unwrap_or_else(|| failed.cause.to_string());
    let fields = [
        (headers::ORIGIN_TOPIC, queue.topic.to_string()),
        (headers::ORIGIN_PARTITION, partition.to_string()),
        (headers::ORIGIN_OFFSET, failed.offset.to_string()),
        (headers::ORIGIN_TIMESTAMP, timestamp.get().to_string()),
        (headers::GROUP, queue.group.as_str().to_owned()),
        (headers::ATTEMPTS, failed.failures.to_string()),
        (
            headers::FIRST_FAILED,
            failed.first_failed_at.unwrap_or(now).get().to_string(),
        ),
        (headers::FAILED, now.get().to_string()),
        (headers::CAUSE, cause.clone()),
        ("__dlq.errors.topic", queue.topic.to_string()),
        ("__dlq.errors.partition", partition.to_string()),
        ("__dlq.errors.offset", failed.offset.to_string()),
        ("__dlq.errors.group", queue.group.as_str().to_owned()),
        ("__dlq.errors.delivery.count", failed.deliveries.to_string()),
        ("__dlq.errors.message", cause),
    ];
    let mut letter = Record {
        offset: failed.offset,
        timestamp: now,
        key: None,
        value: None,
        headers: fields.map(|(name, value)| headers::new(name, value)).into(),
    };
    match original {
        Some(mut original) if copies_record && record_bytes(&original) <= MAX_COPIED_BYTES => {
            // With its expiry, the dead letter could be neither read as a queue nor redriven.
            let obsolete = [
                headers::EXPIRES_AT,
                headers::DELIVER_AT,
                headers::MOVED,
                headers::REDRIVEN_FOR,
                headers::REDRIVEN_TO,
            ];
            original.headers.retain(|it| {
                !headers::is_failure_metadata(it.key_str()) && !obsolete.contains(&it.key_str())
            });
            letter.headers.append(&mut original.headers);
            (letter.key, letter.value) = (original.key, original.value);
        }
        omitted => {
            letter
                .headers
                .push(headers::new(headers::VALUE_OMITTED, "true"));
            if let Some(trace) = omitted.and_then(|it| TraceContext::from_headers(&it.headers)) {
                trace.write_to(&mut letter.headers);
            }
        }
    }
    letter
}
