//! Checks a step against the stages of the memory and the credit of taken jobs.

use std::time::Duration;

use super::Keyspace;
use crate::{
    commands::members::kind_of,
    credit::Purpose,
    due::{DueJobs, check_take, is_scheduler},
    event::Progress,
    memory::{Share, takes_lock},
    reply::{Error, Reply},
    request::Step,
    retries::is_retry,
    store::Kind,
};

/// Failed jobs stay below this percentage of the limit. More memory stems from a higher limit.
const MAX_OWN_PERCENT: usize = 115;

impl Keyspace {
    /// The store has the changes of the step, and had `before` bytes without them.
    pub(super) fn find_room(
        &mut self,
        step: &Step,
        progress: &Progress,
        before: usize,
        (is_worker, due): (bool, DueJobs),
        now: Duration,
    ) -> Result<(), Error> {
        let (after, used) = (self.store.bytes(), self.used_bytes());
        let used_before = used - after + before;
        if self.fits(Share::Push, used_before) {
            self.inherited_bytes = 0;
        }
        if is_scheduler(step.commands(), progress) {
            self.check_scheduler(used_before, now)?;
        }
        if progress.has_taken {
            self.count_taken(step, (used_before, used), now)?;
        }
        let commands = step.commands();
        if after <= before || commands.iter().all(|it| it.gives_back) {
            return Ok(());
        }
        // Some workers take a job by moving it to another key.
        if progress.has_taken && self.credit.lets_drain(used) {
            return Ok(());
        }
        let by_contents = Share::of(&progress.entries);
        let has_failed = by_contents == Share::Schedule && progress.entries.iter().any(is_retry);
        if has_failed {
            self.retries.count((used, self.limit_for_returns()), now);
        }
        let share = match is_worker {
            _ if has_failed => Share::Return,
            _ if due.cover(progress, after - before) => Share::Return,
            _ if progress.has_taken => Share::All,
            _ if commands.iter().all(|it| self.returns.is_return(it)) => Share::Return,
            true => Share::Worker,
            false if commands.iter().all(takes_lock) => Share::Note,
            false => by_contents,
        };
        let purposes = Purpose::of(share, &progress.entries);
        let share = if self.store.has_queues() {
            share
        } else {
            Share::All
        };
        let adds_jobs = matches!(by_contents, Share::Push | Share::Schedule);
        if !self.fits(share, used) {
            if !self.has_credit(purposes, after - before, adds_jobs) {
                return Err(share.refusal(self.max_bytes));
            }
            if !self.fits(Share::All, used) {
                self.credit.overdraw();
            }
        }
        for &purpose in purposes {
            self.credit.spend(purpose, after - before);
        }
        if adds_jobs && !self.fits(Share::Worker, used) {
            self.credit.let_drain(used, self.max_bytes);
        }
        Ok(())
    }

    /// No limit applies when a node stores a reply that its client has missed. Scripts could fill
    /// the memory that way, if they return more than they remove.
    pub(super) fn find_room_for_copy(&mut self, reply: &Reply, before: usize) -> Result<(), Error> {
        let would_grow = self.store.bytes() + reply.size() > before;
        if would_grow && self.used_bytes() / 2 > self.limit_for_returns() {
            self.refusals += 1;
            return Err(Share::All.refusal(self.max_bytes));
        }
        Ok(())
    }

    fn check_scheduler(&mut self, used_bytes: usize, now: Duration) -> Result<(), Error> {
        let limit = self.limit_for_returns();
        self.retries.check_pop((used_bytes, limit), now)?;
        // Without waiting jobs, only a due one can free memory.
        match self.store.has_lists() || used_bytes / MAX_OWN_PERCENT > limit / 100 {
            true => check_take((used_bytes, limit)),
            false => Ok(()),
        }
    }

    /// `used` is the memory before and after the step.
    fn count_taken(
        &mut self,
        step: &Step,
        used: (usize, usize),
        now: Duration,
    ) -> Result<(), Error> {
        let mut pops_list = false;
        if let Step::Command(command) = step
            && command.spec().pops()
        {
            pops_list = kind_of(command.call()) == Kind::List;
            let fits = self.fits(Share::All, used.0);
            self.credit.check_pop(used.0, fits)?;
        }
        if pops_list {
            self.retries
                .check_pop((used.0, self.limit_for_returns()), now)?;
        }
        self.credit.earn(used, pops_list, self.max_bytes);
        Ok(())
    }

    fn has_credit(&self, purposes: &[Purpose], bytes: usize, adds_jobs: bool) -> bool {
        // Waiting jobs stop no pops, so the credit alone would not bound them. The new jobs of a
        // worker leave room for those that come back.
        let is_bounded = !adds_jobs || self.fits(Share::All, self.used_bytes());
        is_bounded && purposes.iter().any(|&it| self.credit.covers(it, bytes))
    }

    /// A failover inherits the returns above the limit, and must not raise their bound.
    fn limit_for_returns(&self) -> usize {
        match self.inherited_bytes / MAX_OWN_PERCENT > self.max_bytes / 100 {
            true => self.inherited_bytes,
            false => self.max_bytes,
        }
    }

    fn fits(&self, share: Share, used_bytes: usize) -> bool {
        let limit = match share {
            Share::Return => self.limit_for_returns(),
            _ => self.max_bytes,
        };
        share.fits(used_bytes, limit) || share.fits_inherited(used_bytes, self.inherited_bytes)
    }
}
