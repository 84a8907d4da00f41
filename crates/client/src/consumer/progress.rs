//! The positions of a consumer at one time. Their lag follows what the brokers report later.

use std::sync::Arc;

use parking_lot::Mutex;
use quipu_model::Offset;

use super::{
    fetcher::Observed,
    statistics::{ConsumerStatistics, FetchCounters, PartitionProgress},
};

#[derive(Debug, Default)]
pub(super) struct Published {
    pub(super) returned_records: u64,
    pub(super) partitions: Vec<Reading>,
}

impl Published {
    pub(super) fn statistics(&self, counters: &FetchCounters) -> ConsumerStatistics {
        let partitions = self.partitions.iter().map(Reading::progress);
        counters.statistics(self.returned_records, partitions.collect())
    }
}

/// The position in one partition.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
    pub(super) position: Offset,
    pub(super) end: Option<Offset>,
    pub(super) observed: Arc<Mutex<Observed>>,
}

impl Reading {
    fn progress(&self) -> PartitionProgress {
        let observed = self.observed.lock();
        let end = observed.readable_end.or(self.end);
        PartitionProgress {
            topic: Arc::clone(&self.topic),
            partition: self.partition,
            position: self.position,
            lag: end.map(|end| observed.gaps.count(self.position, end.max(self.position))),
        }
    }
}
