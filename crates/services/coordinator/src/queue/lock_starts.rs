//! Lets locks go on through a load of the state, as the visibility timeouts of SQS do.
//!
//! A stored lock has only its duration. The time of its record says how much of that has passed.

use quipu_model::TimestampMs;

use super::{
    change::Change,
    locks::{Locks, Tenths},
    range::OffsetRange,
    runs::Runs,
};

/// The times from which the stored durations of locks count.
#[derive(Debug, Default)]
pub(super) struct LockStarts(Runs<TimestampMs>);

impl LockStarts {
    /// Returns the records whose locks get a duration from some changes.
    pub(super) fn started_by(changes: &[Change]) -> Vec<OffsetRange> {
        let mut started = Vec::new();
        for change in changes {
            match change {
                Change::Lock { ranges, .. } | Change::Renew { ranges, .. } => {
                    started.extend(ranges);
                }
                Change::Snapshot(chunk) => {
                    let locked = chunk.runs.iter().filter(|it| it.lock.is_some());
                    started.extend(locked.map(|it| it.range));
                }
                _ => {}
            }
        }
        started
    }

    pub(super) fn note(&mut self, ranges: &[OffsetRange], at: TimestampMs) {
        for range in ranges {
            self.0.remove(*range);
            self.0.insert(*range, at);
        }
    }

    /// Takes the time that has passed from the locks of a state that was just loaded.
    pub(super) fn deduct(&self, locks: &mut Locks, now: TimestampMs) {
        for (range, at) in self.0.overlapping(OffsetRange::ALL) {
            let passed = Tenths::floor(now.since(at));
            for (run, lock) in Vec::from_iter(locks.overlapping(range)) {
                locks.renew(run, lock.until.since(passed));
            }
        }
    }
}
