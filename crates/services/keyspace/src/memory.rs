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
    /// Adds only to a sorted set: a scheduled job.
    Schedule = 93,
    /// Sets a string: a result.
    Result = 96,
    /// Adds to a hash or a set, or takes a lock: a heartbeat, or Celery's copy of a running task.
    Note = 98,
    /// Comes from a connection that has taken elements.
    Worker = 99,
    /// Takes an element itself, or leaves nothing that workers could drain.
    All = 100,
    /// Brings a taken job to its list, or stores it as failed. Sidekiq's heartbeat has a copy.
    Return = 120,
}

/// Returns whether a step adds to a list, a hash, a set and a sorted set.
pub(crate) fn filled_kinds(entries: &[Entry]) -> [bool; 4] {
    Kind::ALL.map(|kind| {
        let mut entries = entries.iter();
        entries.any(|it| matches!(it, Entry::Key(_, Change::Put(it, ..)) if *it == kind))
    })
}

impl Share {
    pub(crate) fn of(entries: &[Entry]) -> Self {
        match filled_kinds(entries) {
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
            Self::Push | Self::Return => false,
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
