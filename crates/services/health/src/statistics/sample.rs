//! The totals of a node at one moment.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use quipu_model::{Offset, PartitionId, TimestampMs, TopicName};
use quipu_node::{ClientName, Transferred};
use quipu_storage::LatencyCounts;
use tokio::time::Instant;

use super::{lags::Lags, machine::MachineUsage};

#[derive(Debug)]
pub struct Sample {
    pub at: Instant,
    pub now: TimestampMs,
    pub started_at: TimestampMs,
    pub commit: Option<&'static str>,
    pub machine: MachineUsage,
    pub transferred: Transferred,
    pub produce_latencies: LatencyCounts,
    pub sync_latencies: LatencyCounts,
    /// The topics of clients of which this node leads partitions, or for which it has had traffic.
    pub topics: BTreeMap<TopicName, TopicSample>,
    pub clients: HashMap<ClientName, Transferred>,
    pub lags: Arc<Lags>,
}

#[derive(Debug)]
pub struct TopicSample {
    pub transferred: Transferred,
    /// The partitions that this node leads, in ascending order.
    pub partitions: Arc<[PartitionSample]>,
}

#[derive(Clone, Copy, Debug)]
pub struct PartitionSample {
    pub partition: PartitionId,
    pub log_start: Offset,
    pub high_watermark: Offset,
    /// The number of records that the partition has, and that it has ever had.
    pub records: u64,
    pub appended_records: u64,
    pub size_bytes: u64,
}

impl TopicSample {
    pub(super) fn size_bytes(&self) -> u64 {
        self.partitions.iter().map(|it| it.size_bytes).sum()
    }

    pub(super) fn partition(&self, partition: PartitionId) -> Option<&PartitionSample> {
        let found = self
            .partitions
            .binary_search_by_key(&partition, |it| it.partition);
        self.partitions.get(found.ok()?)
    }
}
