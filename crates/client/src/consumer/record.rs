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
///
/// [`text`](Self::text), [`key_text`](Self::key_text) and [`header`](Self::header) read the
/// contents. The features `json` and `protobuf` add methods with these names.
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
    pub(super) fn new(topic: Arc<str>, partition: u32, record: StoredRecord) -> Self {
        Self {
            topic,
            partition,
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key,
            value: record.value,
            headers: record.headers,
        }
    }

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

impl ConsumerBatch {
    /// Returns the records in the form of [`Consumer::recv`](crate::Consumer::recv), which has the
    /// methods for text and typed values.
    pub fn into_records(self) -> impl ExactSizeIterator<Item = ConsumerRecord> {
        let (topic, partition) = (self.topic, self.partition);
        let records = self.records.into_iter();
        records.map(move |record| ConsumerRecord::new(Arc::clone(&topic), partition, record))
    }
}
