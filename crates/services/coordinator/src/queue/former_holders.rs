//! The members that have last held the records that wait for another delivery. Only they may
//! accept those records late.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use quipu_model::Offset;

use super::{locks::Locks, range::OffsetRange, runs::Runs};
use crate::group::MemberId;

/// The hashes of the members. A replay finds them in the changes, but a snapshot omits them.
#[derive(Debug, Default)]
pub(super) struct FormerHolders(Runs<u32>);

fn hash(member: &MemberId) -> u32 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(member) as u32
}

impl FormerHolders {
    pub(super) fn runs(&self) -> usize {
        self.0.len()
    }

    /// Notes the holders of locks that are about to end.
    pub(super) fn note(&mut self, ranges: &[OffsetRange], locks: &Locks) {
        for (run, lock) in ranges.iter().flat_map(|it| locks.overlapping(*it)) {
            if let Some(member) = locks.holder_id(lock) {
                self.0.insert(run, hash(member));
            }
        }
    }

    pub(super) fn forget(&mut self, range: OffsetRange) {
        self.0.remove(range);
    }

    /// Returns `None` if the last holder of a record is unknown.
    pub(super) fn was_holder(&self, offset: Offset, member: &MemberId) -> Option<bool> {
        self.0.get(offset).map(|it| it == hash(member))
    }
}
