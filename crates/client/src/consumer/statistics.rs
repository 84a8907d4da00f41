//! The counters of a consumer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quipu_model::Offset;
use tokio::time::sleep;

/// The counters of a [`Consumer`](crate::Consumer) or a [`GroupConsumer`](crate::GroupConsumer)
/// since it was created, and its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerStatistics {
    /// The records that the consumer has returned to the application.
    pub returned_records: u64,
    /// The size of the batches that brokers have sent, in bytes and before decompression.
    pub fetched_bytes: u64,
    /// The number of times that a read from a broker failed and was repeated.
    pub retries: u64,
    /// The partitions that are assigned at present.
    pub partitions: Vec<PartitionProgress>,
}

/// How far a consumer has read a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionProgress {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The offset at which the consumer continues.
    pub position: Offset,
    /// The number of offsets from the position to the end of the readable records, or `None` until
    /// a broker has answered. That needs no record, and no read by the application.
    ///
    /// The end is that of the broker's last message. The lag therefore does not grow while the
    /// application reads nothing. [`Monitor`](crate::Monitor) reports the lag of a group as the
    /// brokers see it.
    pub lag: Option<u64>,
}

/// The counters that the fetchers of a consumer share.
#[derive(Debug, Default)]
pub(super) struct FetchCounters {
    fetched_bytes: AtomicU64,
    retries: AtomicU64,
}

impl FetchCounters {
    pub(super) fn count_fetched(&self, bytes: usize) {
        self.fetched_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Waits until no partition has received anything for `time`. On a slow link, a single
    /// partition can wait much longer for its turn.
    pub(super) async fn silence(&self, time: Duration) {
        loop {
            let before = self.fetched_bytes.load(Ordering::Relaxed);
            sleep(time).await;
            if self.fetched_bytes.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }

    pub(super) fn count_retry(&self) {
        self.retries.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn statistics(
        &self,
        returned_records: u64,
        partitions: Vec<PartitionProgress>,
    ) -> ConsumerStatistics {
        ConsumerStatistics {
            returned_records,
            fetched_bytes: self.fetched_bytes.load(Ordering::Relaxed),
            retries: self.retries.load(Ordering::Relaxed),
            partitions,
        }
    }
}
