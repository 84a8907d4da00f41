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
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) now: TimestampMs,
    pub(crate) started_at: TimestampMs,
    pub(crate) commit: Option<&'static str>,
    pub(crate) machine: MachineUsage,
    pub(crate) transferred: Transferred,
    pub(crate) produce_latencies: LatencyCounts,
    pub(crate) sync_latencies: LatencyCounts,
    /// The topics of clients of which this node leads partitions, or for which it has had traffic.
    pub(crate) topics: BTreeMap<TopicName, TopicSample>,
    pub(crate) clients: HashMap<ClientName, Transferred>,
    pub(crate) lags: Arc<Lags>,
}

#[derive(Debug)]
pub(crate) struct TopicSample {
    pub(crate) transferred: Transferred,
    /// The partitions that this node leads, in ascending order.
    pub(crate) partitions: Arc<[PartitionSample]>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionSample {
    pub(crate) partition: PartitionId,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) size_bytes: u64,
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
