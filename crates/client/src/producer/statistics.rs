//! The counters of a producer.

use std::time::Duration;

/// The counters of a [`Producer`](crate::Producer) and its clones, since it was created.
///
/// For a rate or a recent mean, subtract an earlier result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProducerStatistics {
    /// The records that brokers have acknowledged.
    pub acknowledged_records: u64,
    /// The records that have failed after they were enqueued. Some of them may be stored.
    pub failed_records: u64,
    /// The batches that brokers have acknowledged.
    pub acknowledged_batches: u64,
    /// The sum over these batches of the time from the first record to the acknowledgement. Divide
    /// it by their number for the mean latency, which includes lingering and retries.
    pub total_latency: Duration,
    /// The number of times that a batch was sent again.
    pub retries: u64,
    /// The size of all sent batches after compression, in bytes. A retry counts again.
    pub sent_bytes: u64,
    /// The part of [`buffer_bytes`](crate::ProducerConfig::buffer_bytes) that is in use at present.
    pub buffered_bytes: usize,
}

impl ProducerStatistics {
    pub(super) fn count_sent(&mut self, bytes: usize, is_retry: bool) {
        self.sent_bytes += bytes as u64;
        self.retries += u64::from(is_retry);
    }

    pub(super) fn count_acknowledged(&mut self, records: u64, latency: Duration) {
        self.acknowledged_records += records;
        self.acknowledged_batches += 1;
        self.total_latency += latency;
    }
}
