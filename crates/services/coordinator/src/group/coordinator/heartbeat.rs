//! Events of members that use `ConsumerGroupHeartbeat`.

use super::{Effects, GroupCoordinator, Members};
use crate::{
    Now,
    group::{
        consumer::{ConsumerHeartbeat, ConsumerHeartbeatResponse},
        event::Assignment,
        names::{GroupError, GroupId, MemberId},
    },
};

impl GroupCoordinator {
    /// Processes a heartbeat, which may also add the member.
    ///
    /// # Errors
    /// Returns an error if the request is invalid or the member is unknown.
    pub fn consumer_heartbeat(
        &mut self,
        now: Now,
        group: &GroupId,
        heartbeat: &ConsumerHeartbeat,
        effects: &mut Effects,
    ) -> Result<ConsumerHeartbeatResponse, GroupError> {
        self.admission(now, group, |this| {
            let limit_check = this.check_limits(group);
            if heartbeat.epoch == 0 {
                limit_check.clone()?;
                this.change_members(group, |known| known.ensure_consumer(group))?;
            }
            this.check_kind(group, &heartbeat.member)?;
            this.consumer_event(now, group, effects, |members, context| {
                members.consumer_heartbeat(context, limit_check, heartbeat)
            })?
        })
    }

    /// Returns the partitions that the coordinator has assigned to a member, with the epoch that
    /// the member knows.
    pub fn assignment_of(&self, group: &GroupId, member: &MemberId) -> Option<Assignment> {
        match &self.groups.get(group)?.members {
            Members::Consumer(members) => members.assignment_of(member),
            _ => None,
        }
    }

    /// Removes a member that uses heartbeats. If it leaves temporarily, its partitions are kept for
    /// its instance id.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub fn consumer_leave(
        &mut self,
        now: Now,
        group: &GroupId,
        (member, instance): (&MemberId, Option<&str>),
        is_temporary: bool,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        self.check_kind(group, member)?;
        self.consumer_event(now, group, effects, |members, context| {
            members.consumer_leave(context, member, instance, is_temporary)
        })?
    }

    /// Checks the member id and epoch in a request for committed offsets. As in Kafka, they are
    /// checked only if the coordinator assigns the group's partitions.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or has another epoch.
    pub fn check_reader(
        &self,
        group: &GroupId,
        member: &str,
        epoch: Option<u64>,
    ) -> Result<(), GroupError> {
        let members = self.groups.get(group).map(|group| &group.members);
        let Some(Members::Consumer(members)) = members else {
            return Ok(());
        };
        let member = MemberId::new(member)?;
        match epoch {
            Some(epoch) => members.check_epoch(&member, epoch),
            None => Err(GroupError::EpochRequired(member)),
        }
    }

    /// Checks that the coordinator assigns the group's partitions.
    ///
    /// # Errors
    /// Returns an error if the group has members of another kind, or no members.
    fn check_kind(&self, group: &GroupId, member: &MemberId) -> Result<(), GroupError> {
        match self.groups.get(group) {
            Some(known) if matches!(known.members, Members::Consumer(_)) => Ok(()),
            Some(known) if known.has_members() => Err(GroupError::KindMismatch(group.clone())),
            _ => Err(GroupError::UnknownMember(member.clone())),
        }
    }
}
