//! Counts the scheduled jobs that a connection moves to their lists.
//!
//! Sidekiq takes a due job from a sorted set, and pushes it with a later command of the same
//! connection. It drops the job if that push fails. The count therefore belongs to the connection.
//! Its node sends it with each request, so a failover keeps it.

use crate::{
    event::Progress,
    packing::{Packer, Unpacker},
};

/// Programs also remove members that they never push, so only few add up.
const MAX_SAVED: usize = 8;

/// The elements that a connection has taken from sorted sets, less those that it has pushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DueJobs(usize);

impl DueJobs {
    /// Returns whether a step can be the push of such jobs.
    pub(crate) fn cover(self, progress: &Progress) -> bool {
        (1..=self.0).contains(&progress.pushed_elements())
    }

    /// Counts a step that has run.
    pub(crate) fn observe(&mut self, progress: &Progress) {
        if progress.taken_members > 0 {
            self.0 = self.0.max(self.0.min(MAX_SAVED) + progress.taken_members);
        }
        self.0 = self.0.saturating_sub(progress.pushed_elements());
    }

    /// The format of release 0.6 and of stored outcomes has two more fields, which nothing uses.
    pub(crate) fn pack(self, out: &mut Packer) -> &mut Packer {
        let may_push = self.0 > 0;
        out.number(self.0 as u64).number(0).byte(may_push.into())
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        let (count, ..) = (input.number()?, input.number()?, input.flag()?);
        count.try_into().ok().map(Self)
    }
}
