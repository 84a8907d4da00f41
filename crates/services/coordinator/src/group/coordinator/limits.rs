//! The limits of the groups in one partition. Offsets do not expire by default, so abandoned groups
//! can reach them.

use quipu_model::budget::Places;

use super::GroupCoordinator;
use crate::{
    Now,
    group::{
        member_memory::MemberMemory,
        names::{GroupError, GroupId},
    },
};

/// The limits of a coordinator.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum number of groups in one partition.
    pub groups: usize,
    /// The approximate maximum memory of the groups in one partition, in bytes. Members do not
    /// count, or those of one group could stop the commits of all.
    pub bytes: usize,
    /// The memory of the members of all groups on this node.
    pub member_memory: MemberMemory,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            groups: 10_000,
            bytes: 64 << 20,
            member_memory: MemberMemory::new(64 << 20),
        }
    }
}

impl GroupCoordinator {
    /// Returns a number that reaches 1 when the partition refuses new groups.
    pub fn fill_ratio(&self) -> f64 {
        let by_number = self.groups.len() as f64 / self.limits.groups as f64;
        by_number.max(self.bytes as f64 / self.limits.bytes as f64)
    }

    /// Returns the places for groups, unless this one has its place. The memory of members counts
    /// too: its budget knows only groups, and one application can fill it with small ones.
    pub fn places_for_new(&self, group: &GroupId) -> Option<Places> {
        let total = self.limits.groups;
        let ratio = self
            .fill_ratio()
            .max(self.limits.member_memory.fill_ratio());
        let used = (ratio * total as f64).round() as usize;
        (!self.groups.contains_key(group)).then_some(Places { used, total })
    }

    /// Runs a request that can add a member, and logs it if a limit refuses it.
    pub(super) fn admission<T>(
        &mut self,
        now: Now,
        group: &GroupId,
        request: impl FnOnce(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        request(self).inspect_err(|error| self.refusals.note(now, group, error))
    }

    pub(super) fn check_limits(&self, group: &GroupId) -> Result<(), GroupError> {
        let Limits { groups, bytes, .. } = self.limits;
        let (what, max) = match self.groups.contains_key(group) {
            false if self.groups.len() >= groups => ("groups", groups),
            _ if self.bytes >= bytes => ("bytes of groups", bytes),
            _ => return Ok(()),
        };
        Err(GroupError::CoordinatorFull { what, max })
    }
}
