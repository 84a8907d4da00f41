//! A group of any kind.

use std::collections::BTreeSet;

use quipu_model::TopicId;

use super::*;

/// The members of a group, by their protocol.
#[derive(Debug, Default)]
pub(super) enum Members {
    #[default]
    None,
    Consumer(ConsumerGroup),
    Classic(ClassicGroup),
    Share(ShareGroup),
}

impl Members {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::None => 0,
            Self::Consumer(members) => members.bytes(),
            Self::Classic(members) => members.bytes(),
            Self::Share(members) => members.bytes(),
        }
    }

    /// Returns the time at which the members need a tick.
    pub(super) fn deadline(&self) -> Option<Duration> {
        match self {
            Self::None => None,
            Self::Consumer(members) => members.deadline(),
            Self::Classic(members) => members.deadline(),
            Self::Share(members) => members.deadline(),
        }
    }

    /// Applies the stored kind of the group.
    pub(super) fn replay_kind(&mut self, kind: GroupKind, epoch: u64) {
        match (&self, kind) {
            (Self::None, GroupKind::Empty)
            | (Self::Consumer(_), GroupKind::Consumer)
            | (Self::Classic(_), GroupKind::Classic)
            | (Self::Share(_), GroupKind::Share) => {}
            (_, GroupKind::Empty) => *self = Self::None,
            (_, GroupKind::Consumer) => *self = Self::Consumer(ConsumerGroup::new(epoch)),
            (_, GroupKind::Classic) => *self = Self::Classic(ClassicGroup::new(epoch)),
            (_, GroupKind::Share) => *self = Self::Share(ShareGroup::new(epoch)),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) offsets: GroupOffsets,
    /// The pending offsets of each partition that has any, in the order of their records.
    pub(super) pending: BTreeMap<PartitionKey, Vec<(ProducerId, PendingOffset)>>,
    pub(super) members: Members,
    /// The latest group epoch. It is kept when the last member leaves.
    pub(super) epoch: u64,
    pub(super) empty_since: Option<TimestampMs>,
    /// The time at which the group needs a tick.
    pub(super) due: Option<Duration>,
}

impl Group {
    /// The approximate memory of a group, in bytes, without its offsets and members.
    pub(super) const OVERHEAD_BYTES: usize = 512;

    pub(super) fn is_empty(&self) -> bool {
        !self.has_offsets() && matches!(self.members, Members::None)
    }

    fn has_offsets(&self) -> bool {
        !self.offsets.is_empty() || !self.pending.is_empty()
    }

    /// Returns the newest stored timestamp of the group.
    pub(super) fn newest_timestamp(&self) -> Option<TimestampMs> {
        let offsets = self.offsets.iter();
        let committed = offsets.map(|(_, value)| value.committed_at);
        committed.chain(self.empty_since).max()
    }

    pub(super) fn has_members(&self) -> bool {
        match &self.members {
            Members::None => false,
            Members::Consumer(_) => true,
            Members::Classic(members) => members.len() > 0,
            Members::Share(members) => members.len() > 0,
        }
    }

    /// Returns the topics that members subscribe to or still own, or `None` if they are unknown.
    pub(super) fn read_topics(&self, topics: &TopicsView) -> Option<BTreeSet<TopicId>> {
        match &self.members {
            _ if !self.has_members() => Some(BTreeSet::new()),
            Members::Consumer(members) => Some(members.read_topics().collect()),
            Members::Classic(members) => members.read_topics(topics),
            Members::None | Members::Share(_) => None,
        }
    }

    pub(super) fn kind(&self) -> GroupKind {
        match &self.members {
            Members::Consumer(_) => GroupKind::Consumer,
            Members::Classic(members) if members.len() > 0 => GroupKind::Classic,
            Members::None | Members::Classic(_) => GroupKind::Empty,
            Members::Share(_) => GroupKind::Share,
        }
    }

    pub(super) fn summary(&self, group: &GroupId) -> GroupSummary {
        let protocol_type = match &self.members {
            Members::None => "",
            Members::Consumer(_) => "consumer",
            Members::Classic(members) => members.protocol_type(),
            Members::Share(_) => "share",
        };
        let (state, members) = match &self.members {
            Members::None => ("EMPTY", 0),
            Members::Consumer(members) => (members.state(), members.len()),
            Members::Classic(members) => (members.state(), members.len()),
            Members::Share(members) => (members.state(), members.len()),
        };
        GroupSummary {
            group: group.clone(),
            kind: self.kind(),
            protocol_type: protocol_type.into(),
            state,
            members,
        }
    }

    /// Makes this a group whose partitions the coordinator assigns. A group without members can
    /// change its kind.
    ///
    /// # Errors
    /// Returns an error if the group has members of another kind.
    pub(super) fn ensure_consumer(&mut self, group: &GroupId) -> Result<(), GroupError> {
        match &self.members {
            Members::Consumer(_) => Ok(()),
            Members::Share(_) => Err(GroupError::KindMismatch(group.clone())),
            _ if self.has_members() => Err(GroupError::KindMismatch(group.clone())),
            _ => {
                self.members = Members::Consumer(ConsumerGroup::new(self.epoch));
                Ok(())
            }
        }
    }

    /// Makes this a classic group. A group without a kind can become one.
    ///
    /// # Errors
    /// Returns an error if the group is of another kind.
    pub(super) fn ensure_classic(&mut self, group: &GroupId) -> Result<(), GroupError> {
        if let Members::None = self.members {
            self.members = Members::Classic(ClassicGroup::new(self.epoch));
        }
        match self.members {
            Members::Classic(_) => Ok(()),
            _ => Err(GroupError::KindMismatch(group.clone())),
        }
    }

    /// Makes this a share group. A new group can become one. An existing group cannot, even without
    /// members, because its committed offsets would have no meaning.
    ///
    /// # Errors
    /// Returns an error if the group is of another kind.
    pub(super) fn ensure_share(&mut self, group: &GroupId) -> Result<(), GroupError> {
        match &self.members {
            Members::Share(_) => Ok(()),
            _ if self.has_members() || self.has_offsets() => {
                Err(GroupError::KindMismatch(group.clone()))
            }
            _ => {
                self.members = Members::Share(ShareGroup::new(self.epoch));
                Ok(())
            }
        }
    }

    /// Returns whether an offset that was committed at `committed_at` must be kept.
    pub(super) fn retains(
        &self,
        partition: PartitionKey,
        committed_at: TimestampMs,
        oldest: TimestampMs,
    ) -> bool {
        let used = match &self.members {
            Members::Consumer(members) => members.has_owner(partition),
            Members::Classic(members) if members.len() > 0 => true,
            _ => self.empty_since.is_some_and(|since| since >= oldest),
        };
        used || committed_at >= oldest || self.pending.contains_key(&partition)
    }
}
