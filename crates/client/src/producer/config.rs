//! The settings of a producer.

use std::time::Duration;

use quipu_model::{TopicConfig, batch::Compression};

use crate::{Result, duration::bounded, error::Error};

/// When the broker acknowledges a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acks {
    /// After the record is synced to disk on a majority of the partition's replicas. An
    /// acknowledged record survives the loss of any minority of them.
    #[default]
    All,
    /// After the leader has appended the record. This is faster, but the record is lost if the
    /// leader fails before it is replicated.
    Leader,
    /// Immediately. Records can be lost without an error, and the producer is not idempotent.
    None,
}

/// The settings of a [`Producer`](crate::Producer).
///
/// The defaults favor durability: records are stored on a majority of replicas, once, and in order.
/// A record leaves at once if the producer has no batch in flight. Otherwise, it joins the next
/// batch, which grows until the earlier ones are acknowledged. So the same settings give a low
/// latency to a single record, and large batches to a stream. A partition that is slow or down
/// delays a record of another one by at most 20 ms.
///
/// | Goal | Settings |
/// |---|---|
/// | Fewer requests at a low rate | a `linger` |
/// | Less traffic and disk space | `compression` |
/// | Less memory | smaller `buffer_bytes` |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerConfig {
    /// When the broker acknowledges a record. Default: [`Acks::All`].
    pub acks: Acks,
    /// The compression of batches. Default: none.
    ///
    /// Compression saves network bandwidth and disk space, and costs CPU time in producers and
    /// consumers. It works best on large batches, which the producer compresses on all cores.
    pub compression: Compression,
    /// The minimum time for which a batch waits for more records. Default: zero.
    ///
    /// A longer time makes batches larger at a low rate, which saves the brokers' processor time,
    /// and adds to the latency. A full batch is always sent immediately, and all batches are sent
    /// soon if the [buffer](Self::buffer_bytes) is full. Must be less than
    /// [`delivery_timeout`](Self::delivery_timeout).
    pub linger: Duration,
    /// The size at which a batch is full, in bytes before compression. Default: 1 MiB.
    ///
    /// The minimum is 1 KiB, the maximum 32 MiB. A batch reaches this size only if records arrive
    /// faster than they are acknowledged. A record that is larger gets a batch of its own.
    ///
    /// Batches also stay within the topic's `max.message.bytes`. If a broker rejects one as too
    /// large, the producer splits it. Only a record that exceeds the limit alone fails.
    pub batch_bytes: usize,
    /// The maximum size of all records that are not acknowledged yet, in bytes over all partitions.
    /// Default: 64 MiB.
    ///
    /// If the buffer is full, [`Producer::enqueue`](crate::Producer::enqueue) waits for space. The
    /// minimum is 1 KiB.
    pub buffer_bytes: usize,
    /// The maximum number of unacknowledged batches for each partition, 1 to 5. Default: 5.
    ///
    /// Only a full or flushed batch joins others in flight. A lower number reduces throughput if
    /// the network latency is high. Without [`idempotent`](Self::idempotent), retries can change
    /// the order of batches unless this is 1.
    pub max_in_flight: usize,
    /// Whether the broker detects batches that are sent again, so that each record is stored once
    /// and in order. Default: true.
    ///
    /// This has no effect with [`Acks::None`].
    pub idempotent: bool,
    /// The maximum time until a record is acknowledged, including all retries. Default: 120 s.
    ///
    /// The time starts with the first record of the batch. After this time, the record fails, and
    /// [`Error::outcome`](crate::Error::outcome) shows whether it may be stored nevertheless.
    /// Choose a time that is longer than the outages that the application should survive.
    pub delivery_timeout: Duration,
    /// The maximum time for the broker to acknowledge one request. Default: 30 s.
    ///
    /// If there is no response, the producer reconnects and sends the request again. A failed
    /// leader is detected much sooner.
    pub request_timeout: Duration,
    /// The delay before the first retry. It doubles with each further one. Default: 20 ms.
    pub retry_backoff: Duration,
    /// The maximum delay before a retry. Default: 1 s.
    ///
    /// A longer delay reduces the load on a cluster that recovers from an outage. A shorter one
    /// resumes sending sooner.
    pub retry_backoff_max: Duration,
}

impl Default for ProducerConfig {
    fn default() -> Self {
        Self {
            acks: Acks::All,
            compression: Compression::None,
            linger: Duration::ZERO,
            batch_bytes: 1 << 20,
            buffer_bytes: 64 << 20,
            max_in_flight: Self::MAX_IN_FLIGHT,
            idempotent: true,
            delivery_timeout: Duration::from_secs(120),
            request_timeout: Duration::from_secs(30),
            retry_backoff: Duration::from_millis(20),
            retry_backoff_max: Duration::from_secs(1),
        }
    }
}

impl ProducerConfig {
    /// The maximum of [`max_in_flight`](Self::max_in_flight). The broker remembers this many
    /// batches of a producer in order to detect duplicates.
    pub const MAX_IN_FLIGHT: usize = 5;

    pub(crate) fn check(&self) -> Result<()> {
        let largest = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize;
        if !(1 << 10..=largest).contains(&self.batch_bytes) {
            return Err(Error::invalid(format_args!(
                "batch_bytes is {}: choose 1024 to {largest}",
                self.batch_bytes
            )));
        }
        if self.linger >= self.delivery_timeout {
            return Err(Error::invalid(format_args!(
                "linger ({:?}) must be less than delivery_timeout ({:?}): records would expire before they are sent",
                self.linger, self.delivery_timeout
            )));
        }
        if self.buffer_bytes < 1 << 10 {
            return Err(Error::invalid(format_args!(
                "buffer_bytes is {}: choose at least 1024",
                self.buffer_bytes
            )));
        }
        if !(1..=Self::MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            return Err(Error::invalid(format_args!(
                "max_in_flight is {}: choose 1 to {}",
                self.max_in_flight,
                Self::MAX_IN_FLIGHT
            )));
        }
        Ok(())
    }

    /// Limits the durations, so that they can be added to a time.
    pub(super) fn bounded(self) -> Self {
        Self {
            linger: bounded(self.linger),
            delivery_timeout: bounded(self.delivery_timeout),
            request_timeout: bounded(self.request_timeout),
            ..self
        }
    }

    /// Without acknowledgements, a producer cannot notice a lost batch, and all later sequence
    /// numbers would be rejected.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.idempotent && self.acks != Acks::None
    }
}
