//! The records that a transforming worker produces.

use std::borrow::Cow;

use bytes::Bytes;
use quipu_model::{TimestampMs, TraceContext, batch::RecordHeader, headers};

use crate::{Payload, Record, Transaction, TransactionError, borrow_headers};

/// A record that the handler of [`Worker::transform`](crate::Worker::transform) returns. Unlike a
/// [`Record`], it owns all of its data.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct OutputRecord {
    topic: Cow<'static, str>,
    partition: Option<u32>,
    timestamp: Option<TimestampMs>,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    pub(super) headers: Vec<RecordHeader>,
}

impl OutputRecord {
    /// Creates a record without key and value.
    pub fn new(topic: impl Into<Cow<'static, str>>) -> Self {
        Self {
            topic: topic.into(),
            partition: None,
            timestamp: None,
            key: None,
            value: None,
            headers: Vec::new(),
        }
    }

    /// Sets the partition. [`Record::partition`] describes the default.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the timestamp. The default is the time at which the record is sent.
    pub fn timestamp(mut self, timestamp: TimestampMs) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Sets the key.
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the value.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push(headers::new(name.into(), value));
        self
    }

    /// Sets the headers `traceparent` and `tracestate`.
    pub fn trace(mut self, trace: &TraceContext) -> Self {
        trace.write_to(&mut self.headers);
        self
    }

    /// Sets the trace context, unless the record has one.
    #[cfg(feature = "otel")]
    pub(super) fn inherit(&mut self, trace: &TraceContext) {
        if TraceContext::from_headers(&self.headers).is_none() {
            trace.write_to(&mut self.headers);
        }
    }

    /// Returns an upper bound for the size of the encoded record, in bytes.
    pub(super) fn size(&self) -> usize {
        self.without_headers()
            .headers(&borrow_headers(&self.headers))
            .size()
    }

    pub(super) async fn add_to(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<(), TransactionError> {
        let headers = borrow_headers(&self.headers);
        let record = self.without_headers().headers(&headers);
        transaction.enqueue(record).await.map(drop)
    }

    fn without_headers(&self) -> Record<'_> {
        Record {
            partition: self.partition,
            timestamp: self.timestamp,
            key: self.key.as_ref().map(Payload::from),
            value: self.value.as_ref().map(Payload::from),
            ..Record::new(&self.topic)
        }
    }
}
