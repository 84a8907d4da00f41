//! Validates the requests of members of a classic group.

use super::{ClassicGroup, ClassicJoin, ClassicMember, Protocol};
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
        let others = || {
            let members = self.members.iter();
            members
                .filter(|(id, _)| Some(*id) != own)
                .map(|(_, other)| other)
        };
        let supported_by_all =
            |protocol: &Protocol| others().all(|other| other.supports(&protocol.name));
        let fits = others().next().is_none()
            || (join.protocol_type == self.protocol_type
                && join.protocols.iter().any(supported_by_all));
        fits.then_some(()).ok_or(GroupError::InconsistentProtocol)
    }

    /// Checks that the group may have another member.
    ///
    /// # Errors
    /// Returns an error if the group has the maximum number of members.
    pub(super) fn check_member_limit(&self) -> Result<(), GroupError> {
        if self.members.len() + self.pending_members.len() < Self::MAX_MEMBERS {
            return Ok(());
        }
        Err(GroupError::LimitReached {
            what: "the number of members of a group",
            max: Self::MAX_MEMBERS,
        })
    }

    /// Checks whether metadata or assignments may grow from `held` to `needed` bytes.
    ///
    /// # Errors
    /// Returns an error if the group's size limit or the node's memory limit would be exceeded.
    pub(super) fn check_bytes(
        &self,
        context: &EventContext<'_>,
        held: usize,
        needed: usize,
    ) -> Result<(), GroupError> {
        let growth = needed.saturating_sub(held);
        if growth > 0 && self.bytes() + growth > Self::MAX_STORED_BYTES {
            return Err(GroupError::LimitReached {
                what: "the bytes of the metadata and assignments of a group's members",
                max: Self::MAX_STORED_BYTES,
            });
        }
        context.member_memory.check(growth)
    }
}
