//! The description and the name of an object.

use quipu_model::{LeaderEpoch, Offset, PartitionKey, TimestampMs, TopicId};

use crate::codec::fields;

/// An object with the batches of a range of offsets. It never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Object {
    /// The first offset. The first batch can start earlier if this was the log start offset.
    pub base: Offset,
    /// The offset after the last batch.
    pub next: Offset,
    /// The epoch of the leader that wrote the object. Only an entry of that epoch can name it.
    pub epoch: LeaderEpoch,
    /// Distinguishes the attempts to write a range.
    pub random: u32,
    pub data_bytes: u32,
    pub footer_bytes: u32,
    /// The greatest timestamp of the records.
    pub max_timestamp: TimestampMs,
    /// The time from which retention counts the age of the records.
    pub aged_from: TimestampMs,
}

fields!(Object: base, next, epoch, random, data_bytes, footer_bytes, max_timestamp, aged_from);

impl Object {
    /// Returns the name within the directory of its partition.
    pub fn name(&self) -> String {
        let (base, next) = (self.base.get(), self.next.get());
        format!("{base:020}-{next}-{}-{:08x}", self.epoch, self.random)
    }

    /// Returns the epoch in a name, or `None` if this is not the name of an object.
    pub fn epoch_in(name: &str) -> Option<LeaderEpoch> {
        let parts: [&str; 4] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let is_number = |part: &str| part.parse::<u64>().is_ok();
        let epoch = parts[2].parse().ok().map(LeaderEpoch::new);
        epoch.filter(|_| is_number(parts[0]) && is_number(parts[1]))
    }
}

/// Returns the directory in which a cluster stores the partitions of a topic.
pub fn topic_directory(cluster: &str, topic: TopicId) -> String {
    format!("{cluster}/{topic}")
}

pub fn partition_directory(cluster: &str, key: PartitionKey) -> String {
    format!("{}/{}", topic_directory(cluster, key.topic), key.partition)
}
