//! One measurement of the groups of a node.

use std::collections::{BTreeMap, btree_map::Entry};

use prometheus_client::metrics::histogram::Histogram;
use quipu_coordinator::{group::GroupId, queue::Outcomes};
use quipu_model::{Offset, PartitionId, TimestampMs};
use quipu_queues::{QueueLength, QueueName};
use tokio::time::Instant;

/// Groups of different kinds can have the same name and topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupKind {
    Consumers,
    /// The queues of all protocols, and Kafka's share groups.
    Queue,
    /// The group of a Redis stream.
    Stream,
}

pub type LagKey = (QueueName, GroupKind);

/// The groups of a node at one moment.
#[derive(Debug, Default)]
pub struct Lags {
    /// The start of the measurement. `None` before the first one.
    pub started: Option<Instant>,
    /// One entry for each topic of a consumer group, each queue, and each group of a stream.
    pub groups: BTreeMap<LagKey, GroupLag>,
    /// The seconds from the timestamp of a record to its commit, for each consumer group.
    pub end_to_end: BTreeMap<GroupId, Histogram>,
}

/// Adds up the entries with the same key. The first one keeps its partitions.
impl Extend<(LagKey, GroupLag)> for Lags {
    fn extend<I: IntoIterator<Item = (LagKey, GroupLag)>>(&mut self, lags: I) {
        for (name, lag) in lags {
            match self.groups.entry(name) {
                Entry::Vacant(place) => _ = place.insert(lag),
                Entry::Occupied(mut known) => known.get_mut().add(&lag),
            }
        }
    }
}

impl FromIterator<(LagKey, GroupLag)> for Lags {
    fn from_iter<I: IntoIterator<Item = (LagKey, GroupLag)>>(lags: I) -> Self {
        let mut all = Self::default();
        all.extend(lags);
        all
    }
}

/// The progress of a group in one topic.
#[derive(Clone, Debug, Default)]
pub struct GroupLag {
    /// Whether it is a consumer group whose name a queue or a Redis group of its topic can have.
    pub is_namesake: bool,
    /// Whether it is a queue without a topic.
    pub is_volatile: bool,
    /// A consumer group has only waiting records.
    pub length: QueueLength,
    pub retention_ratio: f64,
    /// The dead letters that were not redriven.
    pub dead_letters: u64,
    /// Whether that number is an earlier one, or lacks letters that are not counted yet.
    pub lacks_dead_letters: bool,
    /// The totals since the node first measured the group.
    pub outcomes: Outcomes,
    /// The partitions that the figures lack, wholly or in part.
    pub unmeasured_partitions: u32,
    /// Whether any partition has figures.
    pub is_measured: bool,
    /// Sorted by partition. Empty for a queue.
    pub partitions: Vec<PartitionProgress>,
}

/// The progress of a consumer group in one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionProgress {
    pub partition: PartitionId,
    /// Without a commit, this is the offset at which the partition's owner began to read.
    pub committed: Offset,
    pub has_commit: bool,
    /// Set while `committed` is only assumed. The owner received the partition after this time.
    pub assumed_since: Option<Instant>,
    /// The first unread record. It is after `committed` if markers or deleted records come first.
    pub unread: Offset,
    /// The timestamp of that record, if it is known.
    pub oldest: Option<TimestampMs>,
    /// Set if the timestamp could not be read. `oldest` then keeps the age that it had at this
    /// time.
    pub unread_since: Option<Instant>,
    pub retention_ratio: f32,
    /// Whether that record may still be aborted or compacted.
    pub is_provisional: bool,
    /// The number of records from `unread` on.
    pub lag: u64,
    pub high_watermark: Offset,
}

impl GroupLag {
    /// Returns whether no leader has answered, so that the zeros mean nothing.
    pub fn is_unknown(&self) -> bool {
        self.unmeasured_partitions > 0 && !self.is_measured
    }

    /// Returns whether an age of 0 would mean nothing.
    pub fn is_age_unknown(&self) -> bool {
        self.unmeasured_partitions > 0 && self.length.oldest.is_none()
    }

    /// Adds the figures of other partitions or groups, without their lists of partitions.
    pub fn add(&mut self, other: &Self) {
        self.is_measured |= other.is_measured;
        self.is_volatile &= other.is_volatile;
        self.length.add(other.length);
        self.retention_ratio = self.retention_ratio.max(other.retention_ratio);
        self.unmeasured_partitions += other.unmeasured_partitions;
        self.dead_letters += other.dead_letters;
        self.lacks_dead_letters |= other.lacks_dead_letters;
        self.count(other.outcomes);
    }

    pub fn count(&mut self, outcomes: Outcomes) {
        let sum = &mut self.outcomes;
        sum.accepted += outcomes.accepted;
        sum.failed += outcomes.failed;
        sum.dead_letters += outcomes.dead_letters;
        sum.dropped += outcomes.dropped;
        sum.lost += outcomes.lost;
    }
}

/// Returns the age of a record in seconds, or 0 if there is none.
pub(super) fn age_seconds(timestamp: Option<TimestampMs>, now: TimestampMs) -> f64 {
    timestamp.map_or(0.0, |timestamp| now.since(timestamp).as_secs_f64())
}
