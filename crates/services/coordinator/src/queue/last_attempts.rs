//! Remembers which members hold a record on its last attempt.

use std::collections::HashMap;

use quipu_model::Offset;

use super::locks::Locks;
use crate::group::MemberId;

/// The last attempt that each member has received. The entries are not stored, and are valid only
/// while the member holds the record.
#[derive(Debug, Default)]
pub(super) struct LastAttempts(HashMap<MemberId, Offset>);

impl LastAttempts {
    pub(super) fn insert(&mut self, member: &MemberId, offset: Offset, locks: &Locks) {
        if self.0.len() == self.0.capacity() {
            self.0
                .retain(|member, offset| locks.is_held_by(*offset, member));
        }
        self.0.insert(member.clone(), offset);
    }

    pub(super) fn get(&self, member: &MemberId) -> Option<Offset> {
        self.0.get(member).copied()
    }
}
