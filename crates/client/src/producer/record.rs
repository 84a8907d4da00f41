//! Records to send.

use std::{borrow::Cow, ops::Deref};

use bytes::Bytes;
use quipu_model::{
    TimestampMs, TraceContext,
    batch::{BatchBuilder, RecordHeader},
    headers,
};

use crate::borrow_headers;

type Header<'a> = (&'a str, Option<&'a [u8]>);

/// The headers of a record, in the form in which the application holds them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Headers<'a> {
    Pairs(&'a [Header<'a>]),
    Stored(&'a [RecordHeader]),
}

impl<'a> Headers<'a> {
    pub(crate) fn pairs(self) -> Cow<'a, [Header<'a>]> {
        match self {
            Self::Pairs(pairs) => Cow::Borrowed(pairs),
            Self::Stored(stored) => Cow::Owned(borrow_headers(stored)),
        }
    }

    fn value(self, name: &str) -> Option<&'a [u8]> {
        match self {
            Self::Pairs(pairs) => pairs.iter().find(|it| it.0 == name)?.1,
            Self::Stored(stored) => headers::value(stored, name),
        }
    }
}

/// The bytes of a key or a value, borrowed or owned.
///
/// [`Record::key`] and [`Record::value`] create it from text and bytes of all common types.
#[derive(Clone, Debug)]
pub enum Payload<'a> {
    /// Borrowed bytes. The producer copies them once, into the batch.
    Borrowed(&'a [u8]),
    /// Owned bytes.
    Owned(Bytes),
}

impl Deref for Payload<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Payload<'a> {
    fn from(bytes: &'a T) -> Self {
        Self::Borrowed(bytes.as_ref())
    }
}

impl From<Bytes> for Payload<'_> {
    fn from(bytes: Bytes) -> Self {
        Self::Owned(bytes)
    }
}

impl From<Vec<u8>> for Payload<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Owned(bytes.into())
    }
}

impl From<String> for Payload<'_> {
    fn from(text: String) -> Self {
        Self::Owned(text.into())
    }
}

impl<const N: usize> From<[u8; N]> for Payload<'_> {
    fn from(bytes: [u8; N]) -> Self {
        Self::Owned(Bytes::copy_from_slice(&bytes))
    }
}

/// A record to send, with a topic and optionally a partition, key, value, headers and timestamp.
///
/// It borrows its topic and headers. An [`OwnedRecord`](crate::OwnedRecord) borrows nothing.
///
/// ```
/// use quipu_client::Record;
///
/// let customer = 7;
/// let record = Record::new("orders").key(format!("customer-{customer}")).value("2 apples");
/// // Bytes of any kind will do, borrowed or not.
/// let record = Record::new("orders").key(b"customer-7").value(vec![2, 0]);
/// # let _ = record;
/// ```
#[derive(Clone, Debug)]
pub struct Record<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: Option<u32>,
    pub(crate) key: Option<Payload<'a>>,
    pub(crate) value: Option<Payload<'a>>,
    pub(crate) headers: Headers<'a>,
    pub(crate) trace: Option<&'a TraceContext>,
    pub(crate) timestamp: Option<TimestampMs>,
}

impl<'a> Record<'a> {
    /// Creates a record without key and value.
    pub fn new(topic: &'a str) -> Self {
        Self {
            topic,
            partition: None,
            key: None,
            value: None,
            headers: Headers::Pairs(&[]),
            trace: None,
            timestamp: None,
        }
    }

    /// Sets the partition.
    ///
    /// By default, [`partition_for_key`](crate::partition_for_key) maps the key to a partition.
    /// Without a key, it maps the header `quipu-message-id`. Other records go to one partition
    /// for a batch or a few small ones, and then to the next one.
    #[must_use]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the key. Records with the same key go to the same partition and therefore stay in
    /// order.
    #[must_use]
    pub fn key(mut self, key: impl Into<Payload<'a>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the value. In a compacted topic, a record without a value is a tombstone, which deletes
    /// its key.
    #[must_use]
    pub fn value(mut self, value: impl Into<Payload<'a>>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Sets the headers. They keep their order, and several headers may have the same name.
    #[must_use]
    pub fn headers(mut self, headers: &'a [(&'a str, Option<&'a [u8]>)]) -> Self {
        self.headers = Headers::Pairs(headers);
        self
    }

    /// Sets the headers `traceparent` and `tracestate`. They replace those in [`Record::headers`].
    #[must_use]
    pub fn trace(mut self, trace: &'a TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sets the timestamp. The default is the time at which the record is enqueued.
    #[must_use]
    pub fn timestamp(mut self, timestamp: TimestampMs) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Returns the key, or else the message id: queues find duplicates only within a partition.
    pub(crate) fn partitioning_key(&self) -> Option<&[u8]> {
        let id = || self.headers.value(headers::MESSAGE_ID);
        self.key.as_deref().or_else(id)
    }

    /// Returns the headers, including those of the trace context.
    pub(crate) fn all_headers(&self) -> Cow<'a, [Header<'a>]> {
        let Some(trace) = self.trace else {
            return self.headers.pairs();
        };
        let mut all = self.headers.pairs().into_owned();
        all.retain(|(name, _)| !headers::is_trace_context(name));
        for (name, value) in trace.headers() {
            all.push((name, Some(value.as_bytes())));
        }
        Cow::Owned(all)
    }

    /// Returns the trace context that a reader would find.
    #[cfg(feature = "otel")]
    pub(super) fn existing_trace(&self) -> Option<TraceContext> {
        let all = self.all_headers();
        let candidates = all.iter().filter_map(|&(name, value)| {
            let is_trace = headers::is_trace_context(name.trim_start_matches("ce_"));
            let value = value.filter(|_| is_trace)?;
            Some(headers::new(name.to_owned(), value.to_vec()))
        });
        TraceContext::from_headers(&candidates.collect::<Vec<_>>())
    }

    /// Returns an upper bound for the size of the encoded record, in bytes.
    pub(crate) fn size(&self) -> usize {
        BatchBuilder::record_size(
            self.key.as_deref(),
            self.value.as_deref(),
            &self.all_headers(),
        )
    }

    /// Adds the record to a batch and returns its position there.
    pub(crate) fn append_to(&self, batch: &mut BatchBuilder, timestamp: TimestampMs) -> u32 {
        let (key, value) = (self.key.as_deref(), self.value.as_deref());
        batch.append(timestamp, key, value, &self.all_headers())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{Record, TraceContext};

    #[test]
    fn trace_context_replaces_its_headers() {
        let trace = TraceContext {
            parent: "new".to_owned(),
            state: None,
        };
        let old = Some(&b"old"[..]);
        let given = [("traceparent", old), ("mine", old), ("tracestate", old)];
        let record = Record::new("t").trace(&trace).headers(&given);
        let expected = [("mine", old), ("traceparent", Some(&b"new"[..]))];
        assert_eq!(*record.all_headers(), expected);
    }

    #[test]
    fn value_accepts_text_and_bytes() {
        let (text, bytes) = ("v".to_owned(), vec![b'v']);
        for record in [
            Record::new("t").value("v"),
            Record::new("t").value(b"v"),
            Record::new("t").value(&b"v"[..]),
            Record::new("t").value(&text),
            Record::new("t").value(&bytes),
            Record::new("t").value(text.clone()),
            Record::new("t").value(bytes.clone()),
            Record::new("t").value(Bytes::from_static(b"v")),
            Record::new("t").value([b'v']),
        ] {
            assert_eq!(record.value.as_deref(), Some(&b"v"[..]));
        }
    }
}
