//! The memory that the members of groups hold on this node.

use std::collections::HashMap;

use quipu_model::budget::{Budget, BudgetUse, Share};

use super::names::{GroupError, GroupId};

/// A group may have this multiple of the memory that it leaves free.
const MAX_SHARE: usize = 15;

/// Limits the memory of the members of all groups on this node: their metadata, subscriptions and
/// assignments.
#[derive(Clone, Debug)]
pub struct MemberMemory(Budget<GroupId>);

impl MemberMemory {
    /// A limit of `max` bytes. All clones share it.
    pub fn new(max: usize) -> Self {
        Self(Budget::new(max))
    }

    pub fn usage(&self) -> BudgetUse<GroupId> {
        self.0.usage(MAX_SHARE)
    }

    pub(super) fn fill_ratio(&self) -> f64 {
        self.0.used_bytes() as f64 / self.0.max_bytes() as f64
    }

    /// Returns the room of a group whose members hold these bytes.
    pub(super) fn room(&self, held: usize) -> MemberRoom {
        MemberRoom {
            bytes: self.0.room(held, MAX_SHARE),
            max: self.0.max_bytes(),
        }
    }

    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.0.used_bytes()
    }
}

/// The bytes that the members of a group may add.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberRoom {
    bytes: usize,
    max: usize,
}

impl MemberRoom {
    /// Checks whether a request may add `growth` bytes. A request that adds none is always
    /// accepted, so existing members can rejoin even if a failover brought too many groups to this
    /// node.
    ///
    /// # Errors
    /// Returns an error if the members would exceed the limit.
    pub(super) fn check(self, growth: usize) -> Result<(), GroupError> {
        match growth <= self.bytes {
            true => Ok(()),
            false => Err(GroupError::OutOfMemory { max: self.max }),
        }
    }
}

/// The bytes that the members of one coordinator's groups hold. Dropping it releases them.
#[derive(Debug)]
pub(super) struct MemberBytes {
    memory: MemberMemory,
    shares: HashMap<GroupId, Share>,
}

impl MemberBytes {
    pub(super) fn new(memory: MemberMemory) -> Self {
        Self {
            memory,
            shares: HashMap::new(),
        }
    }

    /// Records that the members of a group held `before` bytes and now hold `after`.
    pub(super) fn resize(&mut self, group: &GroupId, before: usize, after: usize) {
        match after {
            _ if after == before => {}
            0 => drop(self.shares.remove(group)),
            _ => {
                let share = self.shares.entry(group.clone());
                let share = share.or_insert_with(|| self.memory.0.share(group.clone()));
                share.set(after);
            }
        }
    }
}
