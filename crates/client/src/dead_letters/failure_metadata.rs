//! The headers of a failed record: its origin, the number of attempts, and the reason of the
//! failure.

use std::sync::Arc;

use quipu_model::{Offset, TimestampMs, batch::RecordHeader, headers};

/// The origin of a failed record and the history of its attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureMetadata {
    /// The topic from which the record was first read.
    pub topic: Arc<str>,
    /// The partition in that topic.
    pub partition: u32,
    /// The offset in that partition.
    pub offset: Offset,
    /// The original timestamp of the record.
    pub timestamp: TimestampMs,
    /// The group that failed to process the record.
    pub group: String,
    /// The number of attempts so far.
    pub attempts: u32,
    /// The time of the first failure.
    pub first_failed_at: TimestampMs,
    /// The time of the last failure.
    pub failed_at: TimestampMs,
    /// The reason of the last failure, truncated to 1024 bytes.
    pub cause: String,
}

impl FailureMetadata {
    const MAX_CAUSE_BYTES: usize = 1024;

    /// Returns the headers of a dead letter.
    pub(crate) fn into_headers(mut self) -> Vec<RecordHeader> {
        self.cause
            .truncate(self.cause.floor_char_boundary(Self::MAX_CAUSE_BYTES));
        let fields = [
            (headers::ORIGIN_TOPIC, self.topic.to_string()),
            (headers::ORIGIN_PARTITION, self.partition.to_string()),
            (headers::ORIGIN_OFFSET, self.offset.to_string()),
            (headers::ORIGIN_TIMESTAMP, self.timestamp.get().to_string()),
            (headers::GROUP, self.group),
            (headers::ATTEMPTS, self.attempts.to_string()),
            (
                headers::FIRST_FAILED,
                self.first_failed_at.get().to_string(),
            ),
            (headers::FAILED, self.failed_at.get().to_string()),
            (headers::CAUSE, self.cause),
        ];
        fields.map(|(name, value)| headers::new(name, value)).into()
    }

    /// Reads the headers of a dead letter. Returns `None` if they are incomplete.
    pub fn parse(all: &[RecordHeader]) -> Option<Self> {
        let time = |name| headers::parse(all, name).map(TimestampMs::new);
        Some(Self {
            topic: headers::text(all, headers::ORIGIN_TOPIC)?.into(),
            partition: headers::parse(all, headers::ORIGIN_PARTITION)?,
            offset: Offset::new(headers::parse(all, headers::ORIGIN_OFFSET)?),
            timestamp: time(headers::ORIGIN_TIMESTAMP)?,
            group: headers::parse(all, headers::GROUP)?,
            attempts: headers::parse(all, headers::ATTEMPTS)?,
            first_failed_at: time(headers::FIRST_FAILED)?,
            failed_at: time(headers::FAILED)?,
            cause: headers::parse(all, headers::CAUSE)?,
        })
    }
}
