//! Checks a step against the stages of the memory and the credit of taken jobs.

use super::Keyspace;
use crate::{
    commands::members::kind_of,
    credit::Purpose,
    event::Progress,
    memory::{Share, takes_lock},
    reply::Error,
    request::Step,
    store::Kind,
};

impl Keyspace {
    /// The store has the changes of the step, and had `before` bytes without them.
    pub(super) fn find_room(
        &mut self,
        step: &Step,
        progress: &Progress,
        before: usize,
        is_worker: bool,
    ) -> Result<(), Error> {
        let (after, used) = (self.store.bytes(), self.used_bytes());
        if progress.has_taken {
            self.count_taken(step, (used - after + before, used))?;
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
        let share = match is_worker {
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
            let purpose = self.find_credit(purposes, after - before, adds_jobs);
            let purpose = purpose.ok_or_else(|| share.refusal(self.max_bytes))?;
            if !self.fits(Share::All, used) {
                self.credit.overdraw(purpose);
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

    /// `used` is the memory before and after the step.
    fn count_taken(&mut self, step: &Step, used: (usize, usize)) -> Result<(), Error> {
        let mut pops_list = false;
        if let Step::Command(command) = step
            && command.spec().pops()
        {
            pops_list = kind_of(command.call()) == Kind::List;
            let fits = self.fits(Share::All, used.0);
            self.credit.check_pop(used.0, fits, pops_list)?;
        }
        self.credit.earn(used, pops_list, self.max_bytes);
        Ok(())
    }

    fn find_credit(&self, purposes: &[Purpose], bytes: usize, adds_jobs: bool) -> Option<Purpose> {
        purposes.iter().copied().find(|&purpose| {
            // Waiting jobs stop no pops, so the credit alone would not bound them. The new jobs of
            // a worker leave room for those that come back.
            let bound = match purpose {
                Purpose::Other => Share::All,
                _ => Share::Return,
            };
            let is_bounded = !adds_jobs || self.fits(bound, self.used_bytes());
            is_bounded && self.credit.covers(purpose, bytes)
        })
    }

    fn fits(&self, share: Share, used_bytes: usize) -> bool {
        share.fits(used_bytes, self.max_bytes)
            || share.fits_inherited(used_bytes, self.inherited_bytes)
    }
}
