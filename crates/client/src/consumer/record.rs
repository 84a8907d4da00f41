//! The records that a consumer returns.

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::{
    Offset, TimestampMs, TraceContext,
    batch::{Record as StoredRecord, RecordHeader},
};

/// A record that was read from a partition.
///
/// The key, value and headers refer to the received message without a copy. As long as one of them
/// exists, the whole message stays in memory. Copy them if you keep a few records for a long time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRecord {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The position of the record in the partition.
    pub offset: Offset,
    /// The timestamp that the producer set, by default the time at which the record was sent. If
    /// the topic uses `LogAppendTime`, this is the time at which the leader appended the batch.
    pub timestamp: TimestampMs,
    /// The key.
    pub key: Option<Bytes>,
    /// The value. In a compacted topic, a record without a value is a tombstone.
    pub value: Option<Bytes>,
    /// The headers, in their original order.
    pub headers: Vec<RecordHeader>,
}

impl ConsumerRecord {
    /// Returns the trace context of the sender, if the headers contain a valid one.
    pub fn trace(&self) -> Option<TraceContext> {
        TraceContext::from_headers(&self.headers)
    }
}

/// The records of one batch, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerBatch {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The records. There is at least one.
    pub records: Vec<StoredRecord>,
}
