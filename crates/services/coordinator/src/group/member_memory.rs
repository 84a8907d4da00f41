//! The memory that the members of groups hold on this node.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::names::GroupError;
use crate::counts::resized;

/// Limits the memory of the members of all groups on this node: their metadata, subscriptions and
/// assignments.
#[derive(Clone, Debug)]
pub struct MemberMemory {
    used: Arc<AtomicUsize>,
    max: usize,
}

impl MemberMemory {
    /// A limit of `max` bytes. All clones share it.
    pub fn new(max: usize) -> Self {
        Self {
            used: Arc::default(),
            max,
        }
    }

    /// Checks whether a request may add `growth` bytes. A request that adds none is always
    /// accepted, so existing members can rejoin even if a failover brought too many groups to this
    /// node.
    ///
    /// # Errors
    /// Returns an error if the members would exceed the limit.
    pub(super) fn check(&self, growth: usize) -> Result<(), GroupError> {
        let used = self.used.load(Ordering::Relaxed);
        match growth == 0 || used.saturating_add(growth) <= self.max {
            true => Ok(()),
            false => Err(GroupError::OutOfMemory { max: self.max }),
        }
    }

    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// The bytes that the members of one coordinator's groups hold. Dropping it releases them.
#[derive(Debug)]
pub(super) struct MemberBytes {
    memory: MemberMemory,
    bytes: usize,
}

impl MemberBytes {
    pub(super) fn new(memory: MemberMemory) -> Self {
        Self { memory, bytes: 0 }
    }

    pub(super) fn get(&self) -> usize {
        self.bytes
    }

    /// Records that the members of a group held `before` bytes and now hold `after`.
    pub(super) fn resize(&mut self, before: usize, after: usize) {
        let bytes = resized(self.bytes, after, before);
        // Update the total in one atomic operation, so that other coordinators never see an
        // inflated value. A decrease is applied as a wrapping addition.
        let change = bytes.wrapping_sub(self.bytes);
        self.memory.used.fetch_add(change, Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for MemberBytes {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
