//! Validates the requests of members of a classic group.

use super::{
    ClassicGroup, ClassicJoin, ClassicMember, Protocol,
    member::{Member, protocols_size},
};
use crate::group::{
    event::EventContext,
    names::{GroupError, MemberId},
};

impl ClassicGroup {
    pub(super) fn static_member(&self, instance: &str) -> Option<MemberId> {
        let mut members = self.members.iter();
        let static_member = members.find(|(_, known)| known.instance.as_deref() == Some(instance));
        static_member.map(|(id, _)| id.clone())
    }

    /// Checks the member id and the instance id.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if its instance id belongs to another member.
    pub(super) fn check_identity(
        &self,
        id: &MemberId,
        instance: Option<&str>,
    ) -> Result<(), GroupError> {
        let known = self.members.get(id);
        match (known, instance) {
            (Some(_), None) => Ok(()),
            (Some(known), instance) if known.instance.as_deref() == instance => Ok(()),
            (_, Some(instance)) if self.static_member(instance).is_some() => {
                Err(GroupError::FencedInstance(instance.into()))
            }
            _ => Err(GroupError::UnknownMember(id.clone())),
        }
    }

    /// Checks that the member belongs to the current generation.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or names another generation.
    pub(super) fn check_member(&self, member: &ClassicMember) -> Result<(), GroupError> {
        self.check_identity(&member.id, member.instance.as_deref())?;
        match member.generation == self.generation_id() {
            true => Ok(()),
            false => Err(GroupError::StaleGeneration {
                given: member.generation,
            }),
        }
    }

    /// Checks the protocols of a joining member.
    ///
    /// # Errors
    /// Returns an error if no protocol is supported by all members.
    pub(super) fn check_protocols(
        &self,
        own: Option<&MemberId>,
        join: &ClassicJoin,
    ) -> Result<(), GroupError> {
        let own = own.and_then(|id| self.members.get(id));
        let others = self.members.len() - usize::from(own.is_some());
        let supported_by_all = |Protocol { name, .. }: &Protocol| {
            let is_own = own.is_some_and(|member| member.supports(name));
            self.census.supporters(name) == others + usize::from(is_own)
        };
        let fits = others == 0
            || (join.protocol_type == self.protocol_type
                && join.protocols.iter().any(supported_by_all));
        fits.then_some(()).ok_or(GroupError::InconsistentProtocol)
    }

    /// Checks that there is room for the metadata of a join. `known` is the member that rejoins.
    ///
    /// # Errors
    /// Returns an error if the group's size limit or the node's memory limit would be exceeded.
    pub(super) fn check_metadata(
        &self,
        context: &EventContext<'_>,
        known: Option<&Member>,
        join: &ClassicJoin,
    ) -> Result<(), GroupError> {
        let growth = Member::stored_growth(known, join);
        context.check_stored_bytes(self.census.stored_bytes, growth)?;
        let held = known.map_or(0, Member::rejoin_size);
        let growth = protocols_size(&join.protocols).saturating_sub(held);
        context.member_memory.check(growth)
    }

    /// Checks that there is room for assignments of `needed` bytes. They have a limit of their own,
    /// so a group that is full of members can still finish its rebalance.
    ///
    /// # Errors
    /// Returns an error if that limit or the node's memory limit would be exceeded.
    pub(super) fn check_assignments(
        &self,
        context: &EventContext<'_>,
        needed: usize,
    ) -> Result<(), GroupError> {
        if needed > Self::MAX_ASSIGNMENT_BYTES {
            return Err(GroupError::LimitReached {
                what: "the bytes of a group's assignments",
                max: Self::MAX_ASSIGNMENT_BYTES,
                advice: "divide the topics among several groups",
            });
        }
        let held: usize = self.members.values().map(|it| it.assignment.len()).sum();
        context.member_memory.check(needed.saturating_sub(held))
    }
}
