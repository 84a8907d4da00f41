//! Events of share groups.

use super::{Effects, GroupCoordinator, Members};
use crate::{
    Now,
    group::{
        event::EventContext,
        names::{GroupError, GroupId, MemberId},
        share::{ShareGroup, ShareHeartbeat, ShareHeartbeatResponse},
    },
};

impl GroupCoordinator {
    /// Processes the heartbeat of a share group member, which may also add the member.
    ///
    /// # Errors
    /// Returns an error if the request is invalid, if the member is unknown, or if the group is of
    /// another kind.
    pub fn share_heartbeat(
        &mut self,
        now: Now,
        group: &GroupId,
        heartbeat: &ShareHeartbeat,
        effects: &mut Effects,
    ) -> Result<ShareHeartbeatResponse, GroupError> {
        self.admission(now, group, |this| {
            let limit_check = this.check_limits(group);
            if heartbeat.epoch == 0 {
                limit_check.clone()?;
                this.change_members(group, |known| known.ensure_share(group))?;
            }
            let response = this.share_event(now, group, effects, |members, context| {
                members.heartbeat(context, limit_check, heartbeat)
            });
            response.unwrap_or_else(|error| Err(unknown_if_missing(error, &heartbeat.member)))
        })
    }

    /// Creates a share group without members, unless it exists.
    ///
    /// # Errors
    /// Returns an error if the group has members or is of another kind, or if there are too many
    /// groups.
    pub fn create_share_group(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        self.check_limits(group)?;
        self.change_members(group, |known| known.ensure_share(group))?;
        self.share_event(now, group, effects, |members, _| members.create_empty())?;
        self.find_empty_group(group).map(drop)
    }

    /// Removes a member of a share group.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if the group is of another kind.
    pub fn share_leave(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        let left = self.share_event(now, group, effects, |members, context| {
            members.leave(context, member)
        });
        left.unwrap_or_else(|error| Err(unknown_if_missing(error, member)))
    }

    /// Runs an event on the members of a share group. The group is stored even without members,
    /// until it is deleted.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or is of another kind.
    pub(super) fn share_event<T>(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
        event: impl FnOnce(&mut ShareGroup, &mut EventContext<'_>) -> T,
    ) -> Result<T, GroupError> {
        self.group_event(now, group, effects, |known, context| {
            let Members::Share(members) = &mut known.members else {
                return Err(GroupError::KindMismatch(group.clone()));
            };
            let epoch = members.epoch();
            let answer = event(members, context);
            known.epoch = members.epoch();
            known.empty_since = match members.len() {
                0 => known.empty_since.or(Some(now.wall)),
                _ => None,
            };
            if known.epoch == 0 {
                // The first member was rejected.
                known.members = Members::None;
            }
            Ok((answer, known.epoch != epoch))
        })
    }

    /// Removes the kind of a share group without members, so that the group can be deleted.
    pub(super) fn forget_share_group(&mut self, group: &GroupId) {
        if let Some(known) = self.groups.get_mut(group)
            && matches!(&known.members, Members::Share(members) if members.len() == 0)
        {
            known.members = Members::None;
        }
    }
}

/// A member of a group that does not exist is unknown.
fn unknown_if_missing(error: GroupError, member: &MemberId) -> GroupError {
    match error {
        GroupError::UnknownGroup(_) => GroupError::UnknownMember(member.clone()),
        error => error,
    }
}
