//! Events of classic groups.

use super::{Effects, GroupCoordinator, Members};
use crate::{
    Now, RequestId,
    group::{
        classic::{ClassicDescription, ClassicGroup, ClassicJoin, ClassicMember, ClassicSync},
        event::{EventContext, Reply},
        names::{GroupError, GroupId, MemberId},
    },
};

impl GroupCoordinator {
    /// Processes a `JoinGroup` request. The reply may follow later.
    pub fn join_classic(
        &mut self,
        now: Now,
        group: &GroupId,
        (request_id, join): (RequestId, ClassicJoin),
        effects: &mut Effects,
    ) {
        let joined = self.admission(now, group, |this| {
            this.check_limits(group)?;
            this.group(group).ensure_classic(group)?;
            this.classic_event(now, group, effects, |members, context| {
                members.join(context, request_id, join)
            })?
        });
        if let Err(error) = joined {
            effects.reply(request_id, Reply::Refused(error));
        }
    }

    /// Processes a `SyncGroup` request. The reply may follow later.
    pub fn sync_classic(
        &mut self,
        now: Now,
        group: &GroupId,
        (request_id, sync): (RequestId, ClassicSync),
        effects: &mut Effects,
    ) {
        let id = sync.member.id.clone();
        let synced = self.admission(now, group, |this| {
            this.check_limits(group)?;
            this.classic_event(now, group, effects, |members, context| {
                members.sync(context, request_id, sync)
            })
            .map_err(|_| GroupError::UnknownMember(id))?
        });
        if let Err(error) = synced {
            effects.reply(request_id, Reply::Refused(error));
        }
    }

    /// Processes the heartbeat of a member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown in this generation or has to rejoin.
    pub fn heartbeat_classic(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &ClassicMember,
    ) -> Result<(), GroupError> {
        match self.groups.get_mut(group).map(|group| &mut group.members) {
            Some(Members::Classic(members)) => members.heartbeat(now, member),
            _ => Err(GroupError::UnknownMember(member.id.clone())),
        }
    }

    /// Removes a member, given its member id, its instance id, or both.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub fn leave_classic(
        &mut self,
        now: Now,
        group: &GroupId,
        (id, instance): (Option<&MemberId>, Option<&str>),
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        self.classic_event(now, group, effects, |members, context| {
            members.leave(context, id, instance)
        })?
    }

    /// Describes a classic group. A group that only has committed offsets is described as a group
    /// without members.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if the coordinator assigns its partitions.
    pub fn describe_classic(&self, group: &GroupId) -> Result<ClassicDescription, GroupError> {
        match &self.find_group(group)?.members {
            Members::None => Ok(ClassicGroup::new(0).describe()),
            Members::Classic(members) => Ok(members.describe()),
            Members::Consumer(_) | Members::Share(_) => {
                Err(GroupError::KindMismatch(group.clone()))
            }
        }
    }

    /// Checks that a member may commit offsets.
    ///
    /// # Errors
    /// Returns an error if it may not.
    pub(super) fn check_classic_commit(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &ClassicMember,
    ) -> Result<(), GroupError> {
        match self.groups.get_mut(group).map(|group| &mut group.members) {
            Some(Members::Classic(members)) => members.check_commit(now, member),
            // The group has no generation.
            _ => Err(GroupError::StaleGeneration {
                given: member.generation,
            }),
        }
    }

    /// Runs an event on the members of a classic group.
    ///
    /// # Errors
    /// Returns an error if the group has no such members.
    pub(super) fn classic_event<T>(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
        event: impl FnOnce(&mut ClassicGroup, &mut EventContext<'_>) -> T,
    ) -> Result<T, GroupError> {
        self.group_event(now, group, effects, |known, context| {
            let Members::Classic(members) = &mut known.members else {
                return Err(GroupError::KindMismatch(group.clone()));
            };
            let members_before = members.len();
            let answer = event(members, context);
            members.expect_timeouts(now.elapsed);
            let is_changed = members.take_dirty();
            known.epoch = members.generation();
            match members.len() {
                0 if members_before > 0 => known.empty_since = Some(now.wall),
                0 => {}
                _ => known.empty_since = None,
            }
            if members.is_unused() {
                known.members = Members::None;
            }
            Ok((answer, is_changed))
        })
    }
}
