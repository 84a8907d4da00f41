//! Decides which steps a nearly full keyspace accepts.
//!
//! Workers write too: they note the job that they have taken, its result, or its next attempt. They
//! often do so on another connection than the one that pops. The keyspace therefore fills in
//! stages, and refuses first what is most likely a new job. A step that frees as much memory as it
//! takes always runs.

use crate::{
    record::Entry,
    reply::Error,
    store::{Change, Kind},
};

/// The percentage of the limit that a step may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    /// Pushes to a list: a new job.
    Push = 90,
    /// Adds to a sorted set: a scheduled job, or a retry.
    Schedule = 93,
    /// Sets a string: a result.
    Result = 96,
    /// Adds to a hash or a set: a heartbeat, or Celery's copy of a running task.
    Note = 98,
    /// Comes from a connection that has taken elements.
    Worker = 99,
    /// Takes an element itself, or leaves nothing that workers could drain.
    All = 100,
}

impl Share {
    pub(crate) fn of(entries: &[Entry]) -> Self {
        let puts = |kind| {
            let mut entries = entries.iter();
            entries.any(|it| matches!(it, Entry::Key(_, Change::Put(it, ..)) if *it == kind))
        };
        match Kind::ALL.map(puts) {
            [true, _, _, _] => Self::Push,
            [_, false, _, true] => Self::Schedule,
            [_, false, false, _] => Self::Result,
            _ => Self::Note,
        }
    }

    /// Returns whether a step fits the memory that was in use when the limit changed. A worker that
    /// cannot note the job that it has taken loses it, so the stages go on within a further 1 %.
    pub(crate) fn fits_inherited(self, used_bytes: usize, inherited_bytes: usize) -> bool {
        let per_mille = self as usize - Self::Push as usize;
        self != Self::Push && used_bytes <= inherited_bytes + inherited_bytes / 1000 * per_mille
    }

    pub(crate) fn fits(self, used_bytes: usize, max_bytes: usize) -> bool {
        used_bytes <= max_bytes - max_bytes / 100 * (100 - self as usize)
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

/// Celery copies each task that it pops into a hash, and loses the task if that fails. The copy is
/// larger, so many running or delayed tasks can fill any reserve. A pop from a nearly full keyspace
/// therefore earns room for such a note. Once the notes exceed the limit, the pops fail instead.
#[derive(Debug, Default)]
pub(crate) struct Credit {
    bytes: usize,
    is_overdrawn: bool,
}

impl Credit {
    /// What a note needs beside the element.
    const NOTE_BYTES: usize = 2 << 10;
    const MAX_BYTES: usize = 4 << 20;

    /// Counts a pop that has lowered the used memory.
    pub(crate) fn earn(&mut self, (before, after): (usize, usize), max_bytes: usize) {
        let earned = before.saturating_sub(after) + Self::NOTE_BYTES;
        self.bytes = match Share::Push.fits(before, max_bytes) {
            true => 0,
            false => Self::MAX_BYTES.min(self.bytes + earned),
        };
    }

    /// Returns whether a note may take this much memory beyond its stage.
    pub(crate) fn spend(&mut self, bytes: usize) -> bool {
        let rest = self.bytes.checked_sub(bytes);
        self.bytes = rest.unwrap_or(self.bytes);
        self.is_overdrawn |= rest.is_some();
        rest.is_some()
    }

    pub(crate) fn check_pop(&mut self, exceeds_limit: bool) -> Result<(), Error> {
        self.is_overdrawn &= exceeds_limit;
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
