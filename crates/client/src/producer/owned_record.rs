//! Records to send that own their data.

use std::borrow::Cow;

use bytes::Bytes;
use quipu_model::{TimestampMs, TraceContext, batch::RecordHeader, headers};

use super::record::{Headers, Payload, Record};

/// A record to send that owns all of its data, so it can move between tasks.
///
/// A [`ProducerSink`](crate::ProducerSink) takes these records, and the handler of
/// [`Worker::transform`](crate::Worker::transform) returns them. For all other methods, call
/// [`OwnedRecord::as_record`].
///
/// # Example
///
/// ```
/// use quipu_client::{OwnedRecord, ProducerConfig};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let record = OwnedRecord::new("orders").key("ada").value("2 apples").header("shop", "berlin");
/// let producer = client.producer(ProducerConfig::default()).await?;
/// let sending = tokio::spawn(async move { producer.send(record.as_record()).await });
/// sending.await??;
/// # assert_eq!(cluster.records("orders").await?[0].header_text("shop")?, Some("berlin"));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct OwnedRecord {
    topic: Cow<'static, str>,
    partition: Option<u32>,
    timestamp: Option<TimestampMs>,
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) headers: Vec<RecordHeader>,
}

impl OwnedRecord {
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
    pub(crate) fn inherit(&mut self, trace: &TraceContext) {
        if TraceContext::from_headers(&self.headers).is_none() {
            trace.write_to(&mut self.headers);
        }
    }

    /// Borrows the record, for methods such as [`Producer::send`](crate::Producer::send).
    pub fn as_record(&self) -> Record<'_> {
        Record {
            partition: self.partition,
            timestamp: self.timestamp,
            key: self.key.as_ref().map(Payload::from),
            value: self.value.as_ref().map(Payload::from),
            headers: Headers::Stored(&self.headers),
            ..Record::new(&self.topic)
        }
    }

    /// Returns an upper bound for the size of the encoded record, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.as_record().size()
    }
}
