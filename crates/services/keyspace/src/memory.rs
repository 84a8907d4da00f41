//! Decides which steps a nearly full keyspace accepts.
//!
//! Workers write too: they note the job that they have taken, its result, or its next attempt. They
//! often do so on another connection than the one that pops. The keyspace therefore fills in
//! stages, and refuses first what is most likely a new job. A step that frees as much memory as it
//! takes always runs.

use crate::{
    command::Command,
    record::Entry,
    reply::Error,
    store::{Change, Kind},
};

/// A Celery worker ends if it cannot store a lock.
pub(crate) fn takes_lock(command: &Command) -> bool {
    let mut options = command.words().iter().skip(3);
    command.spec().name == "set" && options.any(|it| it.eq_ignore_ascii_case(b"nx"))
}

/// The percentage of the limit that a step may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    /// Pushes to a list: a new job.
    Push = 90,
    /// Adds only to a sorted set: a scheduled job, or a retry.
    Schedule = 93,
    /// Sets a string: a result.
    Result = 96,
    /// Adds to a hash or a set, or takes a lock: a heartbeat, or Celery's copy of a running task.
    Note = 98,
    /// Comes from a connection that has taken elements.
    Worker = 99,
    /// Takes an element itself, or leaves nothing that workers could drain.
    All = 100,
    /// Returns a job to its list. Sidekiq's heartbeat still has a copy of that job.
    Return = 110,
}

impl Share {
    pub(crate) fn of(entries: &[Entry]) -> Self {
        let puts = |kind| {
            let mut entries = entries.iter();
            entries.any(|it| matches!(it, Entry::Key(_, Change::Put(it, ..)) if *it == kind))
        };
        match Kind::ALL.map(puts) {
            [true, _, _, _] => Self::Push,
            [_, false, false, true] => Self::Schedule,
            [_, false, false, _] => Self::Result,
            _ => Self::Note,
        }
    }

    /// Returns whether a step fits the memory that was in use when the limit changed. A worker that
    /// cannot note the job that it has taken loses it, so the stages go on within a further 1 %.
    pub(crate) fn fits_inherited(self, used_bytes: usize, inherited_bytes: usize) -> bool {
        let per_mille = self as usize - Self::Push as usize;
        match self {
            Self::Push => false,
            Self::Return => self.fits(used_bytes, inherited_bytes),
            _ => used_bytes <= inherited_bytes + inherited_bytes / 1000 * per_mille,
        }
    }

    pub(crate) fn fits(self, used_bytes: usize, max_bytes: usize) -> bool {
        let allowed = (max_bytes / 100).saturating_mul(self as usize);
        used_bytes <= allowed.saturating_add(max_bytes % 100)
    }

    pub(crate) fn refusal(self, max_bytes: usize) -> Error {
        let percent = self as usize;
        Error(format!(
            "OOM the keyspace is full, and evicts nothing: this write may fill {percent} % of its \
             {} MiB. Run more workers, delete keys, use shorter expiries, or raise \
             quipu.keyspace.max.bytes",
            max_bytes >> 20
        ))
    }
}

/// A worker loses a job that it has taken and cannot store again: Celery copies each task into a
/// hash, and Sidekiq pushes a scheduled job to its list. The copy is larger, and other clients can
/// take the freed memory. So an element that leaves a nearly full keyspace earns room for its
/// return. Once the copies exceed the limit, the pops fail instead.
#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// For connections that take elements.
    of_workers: usize,
    /// For the hashes and sets of the other connections.
    of_notes: usize,
    is_overdrawn: bool,
    /// The memory up to which pops continue above the limit, because only they free waiting jobs.
    drain_bytes: usize,
}

impl Credit {
    /// What a return needs beside the element.
    const EXTRA_BYTES: usize = 2 << 10;
    /// What several workers can earn at once, unless 1 % of the limit is more.
    const SAVED_BYTES: usize = 64 << 10;

    fn max_saved(max_bytes: usize) -> usize {
        Self::SAVED_BYTES.max(max_bytes / 100)
    }

    /// Counts a step that has taken an element, with the used memory before and after it.
    pub(crate) fn earn(&mut self, (before, after): (usize, usize), is_pop: bool, max_bytes: usize) {
        if Share::Push.fits(before, max_bytes) {
            *self = Self::default();
            return;
        }
        let earned = before.saturating_sub(after) + Self::EXTRA_BYTES;
        let max_saved = Self::max_saved(max_bytes);
        self.of_workers = self.of_workers.min(max_saved) + earned;
        if is_pop {
            self.of_notes = self.of_notes.min(max_saved) + earned;
        }
    }

    /// Counts a step that needs more memory. Returns whether it fits its stage or the credit.
    pub(crate) fn spend(&mut self, share: Share, bytes: usize, fits: bool) -> bool {
        let credit = match share {
            Share::Worker => &mut self.of_workers,
            Share::Note => &mut self.of_notes,
            _ => return fits,
        };
        if !fits && bytes > *credit {
            return false;
        }
        *credit = credit.saturating_sub(bytes);
        self.is_overdrawn |= !fits;
        true
    }

    /// Counts a step that has added waiting jobs to the last part of the memory.
    pub(crate) fn let_drain(&mut self, used_bytes: usize, max_bytes: usize) {
        self.drain_bytes = used_bytes + Self::max_saved(max_bytes);
    }

    pub(crate) fn lets_drain(&self, used_bytes: usize) -> bool {
        used_bytes <= self.drain_bytes
    }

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
