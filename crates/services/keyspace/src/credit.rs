//! Keeps room for the jobs that workers have taken from a nearly full keyspace.
//!
//! A worker loses a job that it has taken and cannot store again. The job comes back larger, and
//! other clients can take the freed memory. So each taken element earns a credit for its return.
//! Once such returns exceed the limit, the pops fail instead.

use crate::{
    memory::{Share, filled_kinds},
    record::Entry,
    reply::Error,
};

/// What a return needs beside the element.
pub(crate) const EXTRA_BYTES: usize = 2 << 10;
/// What several workers can earn at once, unless 1 % of the limit is more.
pub(crate) const SAVED_BYTES: usize = 64 << 10;

/// The way in which a job comes back. All writes of one form share a credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// One step adds to a hash and a sorted set, on any connection: Celery's copy of a task.
    Copy,
    /// Any write of a worker.
    Other,
}

impl Purpose {
    /// Returns the credits that a step can use.
    pub(crate) fn of(share: Share, entries: &[Entry]) -> &'static [Self] {
        match (share, filled_kinds(entries)) {
            (Share::Note, [_, true, _, true]) => &[Self::Copy],
            (Share::Worker, [false, true, _, true]) => &[Self::Copy, Self::Other],
            (Share::Worker, _) => &[Self::Other],
            _ => &[],
        }
    }
}

fn max_saved(max_bytes: usize) -> usize {
    SAVED_BYTES.max(max_bytes / 100)
}

#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// By [`Purpose`].
    bytes: [usize; 2],
    is_overdrawn: bool,
    /// The memory up to which pops continue above the limit, because only they free waiting jobs.
    drain_bytes: usize,
}

impl Credit {
    /// Counts a step that has taken an element, with the used memory before and after it.
    pub(crate) fn earn(
        &mut self,
        (before, after): (usize, usize),
        pops_list: bool,
        max_bytes: usize,
    ) {
        if Share::Push.fits(before, max_bytes) {
            *self = Self {
                bytes: self.bytes,
                ..Self::default()
            };
        }
        // The keyspace can fill while the job runs, so the job earns its credit in any case.
        let mut add = |purpose: Purpose, extra: usize| {
            let bytes = &mut self.bytes[purpose as usize];
            *bytes = max_saved(max_bytes).min(*bytes) + before.saturating_sub(after) + extra;
        };
        add(Purpose::Other, EXTRA_BYTES);
        if pops_list {
            // A copy can create two keys.
            add(Purpose::Copy, 2 * EXTRA_BYTES);
        }
    }

    pub(crate) fn covers(&self, purpose: Purpose, bytes: usize) -> bool {
        bytes <= self.bytes[purpose as usize]
    }

    pub(crate) fn spend(&mut self, purpose: Purpose, bytes: usize) {
        let credit = &mut self.bytes[purpose as usize];
        *credit = credit.saturating_sub(bytes);
    }

    /// Counts a step that has exceeded the limit with a credit.
    pub(crate) fn overdraw(&mut self) {
        self.is_overdrawn = true;
    }

    /// Counts a step that has added waiting jobs to the last part of the memory.
    pub(crate) fn let_drain(&mut self, used_bytes: usize, max_bytes: usize) {
        self.drain_bytes = used_bytes + max_saved(max_bytes);
    }

    pub(crate) fn lets_drain(&self, used_bytes: usize) -> bool {
        used_bytes <= self.drain_bytes
    }

    /// `fits` says whether the used memory is within the limit.
    pub(crate) fn check_pop(&mut self, used_bytes: usize, fits: bool) -> Result<(), Error> {
        self.is_overdrawn &= !fits && !self.lets_drain(used_bytes);
        match self.is_overdrawn {
            false => Ok(()),
            true => Err(Error(
                "OOM the keyspace is full of jobs that workers have taken, and could not store \
                 another one: let them finish, or raise quipu.keyspace.max.bytes"
                    .to_owned(),
            )),
        }
    }
}
