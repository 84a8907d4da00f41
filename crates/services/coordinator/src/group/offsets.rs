//! The committed offsets of a group.

use std::collections::BTreeMap;

use quipu_model::{
    LeaderEpoch, Offset, PartitionKey, RedrivenOffsets, TimestampMs, TopicId, TransactionNumber,
};

use super::names::{GroupError, GroupId};
use crate::topics::keys_of_topic;

/// The position from which a group continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommittedPosition {
    /// The offset of the next record to process.
    At(Offset),
    /// A negative number that only the client can interpret. For example, kafkajs commits -2 to
    /// start with the first record and -1 to start at the end.
    ClientDefined(i64),
}

impl CommittedPosition {
    /// Converts a committed offset of Kafka's protocol.
    pub fn from_kafka(number: i64) -> Self {
        u64::try_from(number).map_or(Self::ClientDefined(number), |offset| {
            Self::At(Offset::new(offset))
        })
    }

    /// Returns the committed offset for Kafka's protocol.
    pub fn to_kafka(self) -> i64 {
        match self {
            // Larger offsets are rejected on commit.
            Self::At(offset) => i64::try_from(offset.get()).unwrap_or(i64::MAX),
            Self::ClientDefined(number) => number,
        }
    }
}

/// A committed offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedOffset {
    pub position: CommittedPosition,
    /// The leader epoch of the last processed record.
    pub leader_epoch: Option<LeaderEpoch>,
    pub metadata: Box<str>,
    /// The time of the commit.
    pub committed_at: TimestampMs,
}

impl CommittedOffset {
    /// The maximum length of the metadata, in UTF-16 code units, because Kafka limits the length of
    /// a Java string.
    const MAX_METADATA_LEN: usize = 4096;

    /// Checks the limits of the offset and its metadata.
    ///
    /// # Errors
    /// Returns an error if one of them is out of bounds.
    pub(super) fn check(&self, group: &GroupId) -> Result<(), GroupError> {
        if let CommittedPosition::At(offset) = self.position
            && i64::try_from(offset.get()).is_err()
        {
            return Err(GroupError::Invalid(format!(
                "offset {offset} is out of range: use at most {}",
                i64::MAX
            )));
        }
        let length = self.metadata.encode_utf16().count();
        let max = match RedrivenOffsets::topic_of(group.as_str()).is_some() {
            true => RedrivenOffsets::MAX_BYTES,
            false => Self::MAX_METADATA_LEN,
        };
        if length > max {
            return Err(GroupError::MetadataTooLong { length, max });
        }
        Ok(())
    }

    /// Returns the approximate memory of the offset, in bytes.
    fn size(&self) -> usize {
        128 + self.metadata.len()
    }
}

/// An offset that takes effect if its transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingOffset {
    pub offset: CommittedOffset,
    pub number: TransactionNumber,
}

impl PendingOffset {
    /// Returns the approximate memory of the offset, in bytes. The two records that apply the
    /// offset are not larger.
    pub(super) fn size(&self, group: &GroupId) -> usize {
        256 + self.offset.size() + 2 * group.as_str().len()
    }
}

/// The committed offsets of a group.
#[derive(Debug, Default)]
pub(super) struct GroupOffsets {
    by_partition: BTreeMap<PartitionKey, CommittedOffset>,
}

impl GroupOffsets {
    pub(super) fn get(&self, partition: PartitionKey) -> Option<&CommittedOffset> {
        self.by_partition.get(&partition)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionKey, &CommittedOffset)> {
        self.by_partition.iter().map(|(key, value)| (*key, value))
    }

    /// Returns the partitions of a topic that have an offset.
    pub(super) fn partitions_of(&self, topic: TopicId) -> impl Iterator<Item = PartitionKey> {
        keys_of_topic(&self.by_partition, topic)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    /// Sets an offset, or removes it if `value` is `None`. Returns the numbers of bytes added and
    /// removed.
    pub(super) fn set(
        &mut self,
        partition: PartitionKey,
        value: Option<CommittedOffset>,
    ) -> (usize, usize) {
        let grown = value.as_ref().map_or(0, CommittedOffset::size);
        let old = match value {
            Some(value) => self.by_partition.insert(partition, value),
            None => self.by_partition.remove(&partition),
        };
        (grown, old.map_or(0, |old| old.size()))
    }
}
