//! Lets the trims and compactions of all partitions share checkpoints. Each checkpoint visits every
//! partition of the store.

use std::time::Duration;

use crate::wal::Completion;

/// A shared checkpoint begins no sooner than this after the start of the last one.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SharedCheckpoints {
    waiting: Vec<Completion>,
    /// The time before which none begins, by the monotonic clock.
    not_before: Duration,
}

impl SharedCheckpoints {
    pub(super) fn add(&mut self, done: Completion) {
        self.waiting.push(done);
    }

    /// Returns the time until the next checkpoint, or `None` if nothing waits for one.
    pub(super) fn delay(&self, now: Duration) -> Option<Duration> {
        (!self.waiting.is_empty()).then(|| self.not_before.saturating_sub(now))
    }

    /// Notes the start of a checkpoint of any cause. Returns the requests that it serves.
    pub(super) fn begin(&mut self, now: Duration) -> Vec<Completion> {
        self.not_before = now + INTERVAL;
        std::mem::take(&mut self.waiting)
    }
}
