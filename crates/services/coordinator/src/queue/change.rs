//! The changes of a group's state, as they are stored.

use std::sync::Arc;

use quipu_model::{Offset, PartitionId, ProducerEpoch, ProducerId, TimestampMs, batch::Record};

use super::{
    locks::{Counts, Tenths},
    message_ids::MessageId,
    moved::MoveId,
    order::Attributes,
    parked::Level,
    range::OffsetRange,
    schedule::WakeUp,
};
use crate::group::MemberId;

/// A change of the state of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Start(Offset),
    Lock {
        member: MemberId,
        duration: Tenths,
        ranges: Vec<OffsetRange>,
    },
    Renew {
        duration: Tenths,
        ranges: Vec<OffsetRange>,
    },
    Finish(Vec<OffsetRange>),
    Return {
        /// Whether the delivery has failed.
        failed: bool,
        ranges: Vec<OffsetRange>,
    },
    Delay {
        failed: bool,
        until: TimestampMs,
        ranges: Vec<OffsetRange>,
    },
    Dead {
        failed: bool,
        cause: Arc<str>,
        ranges: Vec<OffsetRange>,
    },
    FirstFailure {
        at: TimestampMs,
        ranges: Vec<OffsetRange>,
    },
    Scan {
        /// These records are finished, unless they are waiting or scheduled.
        scanned: Vec<OffsetRange>,
        waiting: Vec<OffsetRange>,
        details: Box<Details>,
    },
    /// These records wait, and their attributes are only in the log.
    Park(Vec<(OffsetRange, Level)>),
    /// The contents of unfinished records, in ascending order. They replace those of the log.
    Redrive(Vec<Record>),
    /// Move tasks have brought these messages.
    Moved(Vec<MoveId>),
    Weigh {
        removed: Vec<OffsetRange>,
        added: Weights,
    },
    /// Removes the message ids of the records before this offset.
    ForgetIds(Offset),
    Forward(Forwarding),
    Delete,
    Snapshot(Chunk),
}

impl Change {
    /// Returns whether the change concerns no record.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Lock { ranges, .. }
            | Self::Renew { ranges, .. }
            | Self::Finish(ranges)
            | Self::Delay { ranges, .. }
            | Self::Dead { ranges, .. }
            | Self::FirstFailure { ranges, .. }
            | Self::Scan {
                scanned: ranges, ..
            }
            | Self::Return { ranges, .. } => ranges.is_empty(),
            Self::Park(runs) => runs.is_empty(),
            Self::Redrive(records) => records.is_empty(),
            Self::Moved(ids) => ids.is_empty(),
            Self::Weigh { removed, added } => removed.is_empty() && added.is_empty(),
            Self::Start(_)
            | Self::ForgetIds(_)
            | Self::Forward(_)
            | Self::Delete
            | Self::Snapshot(_) => false,
        }
    }
}

/// A run of records that are locked or waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unfinished {
    pub(super) range: OffsetRange,
    pub(super) counts: Counts,
    /// The member that holds the records, and the end of the lock. `None` if they are waiting.
    pub(super) lock: Option<(MemberId, Tenths)>,
}

/// The state of the records in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) range: OffsetRange,
    /// The offset of the first new record.
    pub(super) next: Offset,
    /// The unfinished records of the range. The end of a lock is stored as the time that was left.
    pub(super) runs: Vec<Unfinished>,
    pub(super) details: Box<Details>,
}

/// The state of records apart from being locked or waiting. Each list is in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Details {
    pub(super) attributes: Vec<(Offset, Attributes)>,
    pub(super) soon: Vec<WakeUp>,
    pub(super) later: Vec<WakeUp>,
    pub(super) ids: Vec<(Offset, MessageId)>,
    pub(super) delayed: Vec<(OffsetRange, (Counts, TimestampMs))>,
    pub(super) dead: Vec<(OffsetRange, (Counts, Arc<str>))>,
    pub(super) first_failures: Vec<(OffsetRange, TimestampMs)>,
}

impl Details {
    /// Returns the approximate size of the encoded details.
    pub(super) fn approximate_bytes(&self) -> usize {
        let times =
            self.soon.len() + self.later.len() + self.delayed.len() + self.first_failures.len();
        let dead: usize = self
            .dead
            .iter()
            .map(|(_, (_, cause))| 8 + cause.len())
            .sum();
        8 * times + 14 * self.attributes.len() + 24 * self.ids.len() + dead
    }
}

/// The size of the values of some records. Records never change, so a weight stays true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weight {
    /// A hash of the offsets of the records.
    pub fingerprint: u64,
    pub bytes: u64,
}

/// Weights with the ranges that contain their records. The ranges are disjoint and ascending.
pub type Weights = Vec<(OffsetRange, Weight)>;

/// A batch that a group forwards to another topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forwarding {
    pub producer: ProducerId,
    pub epoch: ProducerEpoch,
    /// The partition of the other topic.
    pub partition: PartitionId,
    /// The records. Empty after the other topic has stored them.
    pub ranges: Vec<OffsetRange>,
}
