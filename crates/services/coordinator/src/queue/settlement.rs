//! Collects the changes with which an event ends or extends deliveries.

use std::{sync::Arc, time::Duration};

use quipu_model::Offset;

use super::{
    change::Change,
    group::{DropReason, Group, MAX_CAUSE_BYTES, Outcomes},
    locks::Tenths,
    range::{OffsetRange, push_range},
    settings::GroupSettings,
};
use crate::Now;

/// The cause of a dead letter whose time has passed.
pub const EXPIRED: &str = "the message expired";
/// The cause of a dead letter that was the oldest of too many records.
pub const TOO_LONG: &str = "the queue reached its maximum length";

/// The changes of one event. Ranges must be added in ascending order.
#[derive(Debug)]
pub(super) struct Settling<'a> {
    pub(super) group: &'a Group,
    settings: &'a GroupSettings,
    now: Now,
    changes: Vec<Change>,
    finished: Vec<OffsetRange>,
    returned: Vec<OffsetRange>,
    requeued: Vec<OffsetRange>,
    first_failures: Vec<OffsetRange>,
    outcomes: Outcomes,
    pub(super) skipped: Vec<(OffsetRange, Arc<str>)>,
    pub(super) locked_for_delay: Vec<OffsetRange>,
}

impl<'a> Settling<'a> {
    pub(super) fn new(group: &'a Group, settings: &'a GroupSettings, now: Now) -> Self {
        Self {
            group,
            settings,
            now,
            changes: Vec::new(),
            finished: Vec::new(),
            returned: Vec::new(),
            requeued: Vec::new(),
            first_failures: Vec::new(),
            outcomes: group.outcomes,
            skipped: Vec::new(),
            locked_for_delay: Vec::new(),
        }
    }

    pub(super) fn accept(&mut self, range: OffsetRange) {
        self.outcomes.accepted += range.len();
        self.skip(range);
    }

    /// Finishes offsets that have no record.
    pub(super) fn skip(&mut self, range: OffsetRange) {
        push_range(&mut self.finished, range);
    }

    /// Finishes records that were not processed.
    pub(super) fn discard(&mut self, range: OffsetRange, reason: DropReason) {
        self.outcomes.dropped_for[reason as usize] += range.len();
        self.outcomes.dropped += range.len();
        self.skip(range);
    }

    /// Makes records available again without counting a failure.
    pub(super) fn requeue(&mut self, range: OffsetRange) {
        push_range(&mut self.requeued, range);
    }

    pub(super) fn renew(&mut self, range: OffsetRange, duration: Option<Duration>) {
        let new = Tenths::ceil(duration.unwrap_or(self.settings.lock_duration));
        match self.changes.last_mut() {
            _ if range.is_empty() => {}
            Some(Change::Renew { duration, ranges }) if *duration == new => {
                push_range(ranges, range)
            }
            _ => self.changes.push(Change::Renew {
                duration: new,
                ranges: vec![range],
            }),
        }
    }

    /// Counts a failure of locked records, and makes them available again after a delay. Records
    /// that reach the maximum number of failures become dead letters instead.
    ///
    /// The end of a delay is stored as a time of day, so a wrong clock could postpone it by years.
    /// Without a confirmed time, the records stay locked for the delay, and fail when that lock
    /// expires. Locks use the monotonic clock.
    pub(super) fn retry(&mut self, range: OffsetRange, delay: Option<Duration>, cause: &str) {
        for (run, lock) in self.group.locks.overlapping(range) {
            let failures = lock.counts.failed().failures;
            let is_last = self
                .settings
                .max_failures
                .is_some_and(|max| failures >= max);
            if is_last && !self.settings.defers_dead_letters {
                self.note_skipped(run, cause);
                self.outcomes.failed += run.len();
                self.make_dead(run, true, cause, DropReason::DeliveryLimit);
                continue;
            }
            let delay = delay.unwrap_or_else(|| self.backoff(run.first, failures));
            if !delay.is_zero() && !self.now.confirmed {
                self.renew(run, Some(delay));
                push_range(&mut self.locked_for_delay, run);
                continue;
            }
            self.outcomes.failed += run.len();
            if failures == 1 {
                push_range(&mut self.first_failures, run);
            }
            match delay {
                Duration::ZERO => push_range(&mut self.returned, run),
                delay => self.changes.push(Change::Delay {
                    failed: true,
                    // The current time is rounded down, and the delay must not end early.
                    until: self.now.wall.plus(delay).plus(Duration::from_millis(1)),
                    ranges: vec![run],
                }),
            }
        }
    }

    /// Like [`Self::retry`], for locks that cannot be extended.
    pub(super) fn take_away(&mut self, range: OffsetRange, cause: &str) {
        let delay = (!self.now.confirmed).then_some(Duration::ZERO);
        self.retry(range, delay, cause);
    }

    fn backoff(&self, offset: Offset, failures: u16) -> Duration {
        let delay = self
            .settings
            .backoff
            .iter()
            .take(failures.into())
            .next_back();
        // The offset replaces a random number, which keeps the state machine deterministic.
        let jitter_per_mille = (offset.get() % 201 * 124 % 201) as u32;
        delay.map_or(Duration::ZERO, |delay| {
            *delay + *delay / 1000 * jitter_per_mille
        })
    }

    /// Counts a failure of locked records, and makes them dead letters.
    pub(super) fn reject(&mut self, range: OffsetRange, cause: &str) {
        self.outcomes.failed += range.len();
        self.make_dead(range, true, cause, DropReason::Rejected);
    }

    /// Makes a waiting record a dead letter.
    pub(super) fn expire(&mut self, offset: Offset) {
        self.make_dead(offset.into(), false, EXPIRED, DropReason::Expired);
    }

    /// Makes waiting records dead letters, because the group is too long.
    pub(super) fn push_out(&mut self, range: OffsetRange) {
        self.make_dead(range, false, TOO_LONG, DropReason::TooLong);
    }

    /// Makes waiting records that have used all their attempts dead letters.
    pub(super) fn give_up(&mut self, range: OffsetRange) {
        let cause = "the message reached the maximum number of deliveries";
        self.note_skipped(range, cause);
        self.make_dead(range, false, cause, DropReason::DeliveryLimit);
    }

    /// Notes records that have used all their attempts, if no dead letter will show them.
    fn note_skipped(&mut self, range: OffsetRange, cause: &str) {
        if !self.settings.has_dead_letters {
            self.skipped.push((range, shortened(cause)));
        }
    }

    fn make_dead(&mut self, range: OffsetRange, failed: bool, cause: &str, reason: DropReason) {
        if !self.settings.has_dead_letters || range.is_empty() {
            return self.discard(range, reason);
        }
        match self.changes.last_mut() {
            Some(Change::Dead {
                failed: same,
                cause: known,
                ranges,
            }) if *same == failed && **known == *cause => push_range(ranges, range),
            _ => self.changes.push(Change::Dead {
                failed,
                cause: shortened(cause),
                ranges: vec![range],
            }),
        }
    }

    /// Returns the changes, and the outcomes of the group after them.
    pub(super) fn finish(mut self) -> (Vec<Change>, Outcomes) {
        let last = [
            Change::Finish(self.finished),
            Change::Return {
                failed: true,
                ranges: self.returned,
            },
            Change::Return {
                failed: false,
                ranges: self.requeued,
            },
            Change::FirstFailure {
                at: self.now.wall,
                ranges: self.first_failures,
            },
        ];
        self.changes
            .extend(last.into_iter().filter(|change| !change.is_empty()));
        (self.changes, self.outcomes)
    }
}

fn shortened(cause: &str) -> Arc<str> {
    cause[..cause.floor_char_boundary(MAX_CAUSE_BYTES)].into()
}
