//! Keeps room for the scheduled jobs that a connection moves to their lists.
//!
//! Sidekiq takes a due job from a sorted set, and pushes it with a later command of the same
//! connection. It drops the job if that push fails. The room therefore belongs to the connection.
//! Its node sends it with each request, so a failover keeps it.

use crate::{
    command::Command,
    credit::{EXTRA_BYTES, SAVED_BYTES},
    event::Progress,
    packing::{Packer, Unpacker},
    record::Entry,
    reply::Error,
    retries::{MAX_EXCESS, without_namespace},
    store::{Change, Kind},
};

/// The elements that a connection has taken from sorted sets, less those that it has pushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DueJobs {
    count: usize,
    bytes: usize,
    /// Whether the next push is that of Sidekiq's scheduler. Middleware can enlarge its job.
    is_scheduler: bool,
}

/// Returns whether Sidekiq's scheduler takes a job. Other scripts remove members to finish a job,
/// and plain commands to delete one. Both must work in a full keyspace.
pub(crate) fn is_scheduler(commands: &[Command], progress: &Progress) -> bool {
    let ([command], 1) = (commands, progress.taken_members) else {
        return false;
    };
    matches!(command.spec().name, "eval" | "evalsha")
        && progress.entries.iter().any(|it| match it {
            Entry::Key(key, _) => matches!(without_namespace(&key.name), b"schedule" | b"retry"),
            _ => false,
        })
}

/// Stops the scheduler while the jobs that it has taken still fit.
pub(crate) fn check_take((used_bytes, limit): (usize, usize)) -> Result<(), Error> {
    if used_bytes.saturating_sub(limit) > limit / 100 * MAX_EXCESS {
        return Err(Error(
            "OOM the keyspace exceeds its limit, so due jobs stay in their sorted set: run more \
             workers, or raise quipu.keyspace.max.bytes"
                .to_owned(),
        ));
    }
    Ok(())
}

fn pushed_elements(progress: &Progress) -> usize {
    let counts = progress.entries.iter().map(|it| match it {
        Entry::Key(_, Change::Put(Kind::List, _, elements)) => elements.len(),
        _ => 0,
    });
    counts.sum()
}

impl DueJobs {
    /// Returns whether the next push has the only copy of an accepted job.
    pub fn awaits_push(self) -> bool {
        self.is_scheduler
    }

    /// Returns whether a step that needs `bytes` can be the push of such jobs.
    pub(crate) fn cover(self, progress: &Progress, bytes: usize) -> bool {
        (self.is_scheduler || bytes <= self.bytes) && pushed_elements(progress) > 0
    }

    /// Counts a step that has run, with the used memory before and after it.
    pub(crate) fn observe(
        &mut self,
        commands: &[Command],
        progress: &Progress,
        (before, after): (usize, usize),
    ) {
        if progress.taken_members > 0 {
            // Programs also remove members that they never push, so little room adds up.
            let room = self.bytes.min(SAVED_BYTES) + before.saturating_sub(after) + EXTRA_BYTES;
            self.bytes = self.bytes.max(room);
            self.count = self.count.saturating_add(progress.taken_members);
            self.is_scheduler |= is_scheduler(commands, progress);
        }
        match pushed_elements(progress) {
            0 => {}
            // A pool passes the connection on, and new jobs must not get the rest of the room.
            pushed if pushed >= self.count => *self = Self::default(),
            pushed => {
                self.is_scheduler = false;
                self.count -= pushed;
                self.bytes = self.bytes.saturating_sub(after.saturating_sub(before));
            }
        }
    }

    pub(crate) fn pack(self, out: &mut Packer) -> &mut Packer {
        out.number(self.count as u64).number(self.bytes as u64);
        out.byte(self.is_scheduler.into())
    }

    pub(crate) fn unpack(input: &mut Unpacker<'_>) -> Option<Self> {
        Some(Self {
            count: input.number()?.try_into().ok()?,
            bytes: input.number()?.try_into().ok()?,
            is_scheduler: input.flag()?,
        })
    }
}
