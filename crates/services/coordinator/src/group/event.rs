//! The context and the effects of an event.

use bytes::Bytes;
use quipu_model::PartitionKey;

use super::{
    member_memory::MemberRoom,
    names::{GroupError, GroupId, MemberId},
    records::GroupRecord,
};
use crate::{Now, topics::TopicsView};

/// The effects of an event. Each notification has a group and a member. A later notification to the
/// same member replaces the earlier ones.
pub type Effects = crate::Effects<GroupRecord, Reply, (GroupId, MemberId, MemberNotification)>;

impl Effects {
    pub(super) fn notify(
        &mut self,
        group: &GroupId,
        member: &MemberId,
        notification: MemberNotification,
    ) {
        self.notifications
            .push((group.clone(), member.clone(), notification));
    }
}

/// The context of an event.
pub(super) struct EventContext<'a> {
    pub(super) group: &'a GroupId,
    pub(super) now: Now,
    pub(super) topics: &'a TopicsView,
    pub(super) member_memory: MemberRoom,
    pub(super) effects: &'a mut Effects,
}

impl EventContext<'_> {
    /// Checks that a group with this many members may have another one.
    ///
    /// # Errors
    /// Returns an error if the group is full.
    pub(super) fn check_further_member(&self, members: usize) -> Result<(), GroupError> {
        let max = self.topics.group_limits.members;
        match members < max {
            true => Ok(()),
            false => Err(GroupError::LimitReached {
                what: "the number of members of a group",
                max,
                advice: "stop a member, or raise the cluster setting group.max.size",
            }),
        }
    }

    /// Checks that the records of a group's members may grow. A request that adds nothing is always
    /// accepted, so a lower limit removes no member.
    ///
    /// # Errors
    /// Returns an error if they would exceed their limit.
    pub(super) fn check_stored_bytes(&self, held: usize, growth: usize) -> Result<(), GroupError> {
        let max = self.topics.group_limits.stored_bytes;
        match growth == 0 || held + growth <= max {
            true => Ok(()),
            false => Err(GroupError::LimitReached {
                what: "the bytes of the subscriptions of a group's members",
                max,
                advice: "use fewer members or topics, subscribe to a pattern with group.protocol=consumer, or raise the cluster setting quipu.group.max.bytes",
            }),
        }
    }
}

/// A notification to a member with a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberNotification {
    /// The partitions of the member.
    Assigned(Assignment),
    /// The member was removed from the group.
    Fenced(GroupError),
}

/// The partitions of a member.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Assignment {
    pub epoch: u64,
    pub owned: Vec<PartitionKey>,
    /// The owned partitions that the member must release.
    pub revoking: Vec<PartitionKey>,
}

/// The reply to a request that may have waited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Joined(Joined),
    Synced(Synced),
    Refused(GroupError),
}

/// The response to `JoinGroup`: the member belongs to a generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    pub generation: i32,
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub leader: MemberId,
    pub member: MemberId,
    /// Whether the member is the leader but must not compute assignments, because all members keep
    /// theirs.
    pub skip_assignment: bool,
    /// All members of the group. Empty unless this member is the leader.
    pub members: Vec<JoinedMember>,
}

/// A member, as described to the group leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    pub id: MemberId,
    pub instance: Option<Box<str>>,
    pub metadata: Bytes,
}

/// The response to `SyncGroup`: the member's assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Synced {
    pub protocol_type: Box<str>,
    pub protocol: Box<str>,
    pub assignment: Bytes,
}
