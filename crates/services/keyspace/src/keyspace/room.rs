//! Decides which steps a nearly full keyspace accepts.
//!
//! A producer learns of a refusal. A worker that cannot store a job that it has taken drops it. So
//! new jobs are refused first, and taken ones last. A step that needs no memory always runs.

use std::time::Duration;

use super::Keyspace;
use crate::{due::DueJobs, event::Progress, reply::Error, request::Step};

/// The percentage of the limit that a step may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Share {
    /// A connection that is no worker pushes to a list.
    NewJob = 90,
    Other = 100,
    TakenJob = 200,
}

impl Keyspace {
    /// The store has the changes of the step, and had `before` bytes without them. `copied` is the
    /// size of a reply that a node stores if its client misses it.
    pub(super) fn find_room(
        &mut self,
        step: &Step,
        progress: &Progress,
        (before, copied): (usize, usize),
        (is_worker, due): (bool, DueJobs),
        now: Duration,
    ) -> Result<(), Error> {
        let (after, used, commands) = (self.store.bytes(), self.used_bytes(), step.commands());
        if used - after + before <= self.ceiling(Share::NewJob) {
            self.inherited_bytes = 0;
            self.credit.renew();
        }
        let mut share = match progress.pushed_elements() {
            1.. if !is_worker => Share::NewJob,
            _ => Share::Other,
        };
        let is_free = after + copied <= before || commands.iter().all(|it| it.gives_back());
        if is_free || used <= self.ceiling(share) {
            return Ok(());
        }
        // The number of running jobs is unknown. A larger keyspace serves more workers.
        let running = 100 + (self.max_bytes >> 16);
        let mut sets = progress.filled_sets().filter(|_| share == Share::Other);
        if progress.taken_elements > 0
            || copied > 0
            || due.cover(progress)
            || commands.iter().all(|it| self.returns.is_return(it))
            || sets.any(|it| self.credit.spend(it, running, is_worker, now))
        {
            share = Share::TakenJob;
        }
        match used <= self.ceiling(share) {
            true => Ok(()),
            false => Err(Error::limit(format_args!(
                "the keyspace is full, and evicts nothing: this write may fill {} % of its {} MiB. \
                 Run more workers, delete keys, use shorter expiries, or raise \
                 quipu.keyspace.max.bytes",
                share as usize,
                self.max_bytes >> 20
            ))),
        }
    }

    /// After a limit was lowered, the memory in use stands for it until new jobs fit again.
    fn ceiling(&self, share: Share) -> usize {
        let limit = self.max_bytes.max(self.inherited_bytes);
        match share {
            Share::NewJob => self.max_bytes / 100 * Share::NewJob as usize,
            Share::Other => limit,
            Share::TakenJob => limit.saturating_add(self.max_bytes),
        }
    }
}
