//! Decides whether a lane waits for the clients that it has just answered.
//!
//! Most clients send their next entry when they get the reply. If the next batch starts at once,
//! they miss it, and each of their entries takes two syncs. A wait pays if it is shorter than a
//! sync. Other clients gain nothing from it, so each failure halves the frequency of the attempts.

use std::time::Duration;

const MAX_FAILURES: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct Gathering {
    failures: u32,
    /// The number of batches before the next attempt.
    pause: u32,
}

impl Gathering {
    /// Returns the time limit of a wait after a batch that took `stored_in`, if one is due.
    pub(crate) fn limit(&mut self, stored_in: Duration) -> Option<Duration> {
        let is_due = self.pause == 0;
        self.pause = self.pause.saturating_sub(1);
        is_due.then(|| stored_in.min(Duration::from_millis(10)) * 3 / 4)
    }

    pub(crate) fn record(&mut self, was_in_time: bool) {
        if was_in_time {
            self.failures /= 2;
        } else {
            self.pause = (1 << self.failures) - 1;
            self.failures = MAX_FAILURES.min(self.failures + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(gathering: &mut Gathering, batches: u32, was_in_time: bool) -> usize {
        let waits = |_: &u32| {
            let limit = gathering.limit(Duration::from_secs(5));
            assert!(limit < Some(Duration::from_millis(10)));
            limit.inspect(|_| gathering.record(was_in_time)).is_some()
        };
        (0..batches).filter(waits).count()
    }

    #[test]
    fn useless_waits_become_rare_and_useful_ones_return() {
        let mut gathering = Gathering::default();
        assert_eq!(waits(&mut gathering, 100, true), 100);
        assert!(waits(&mut gathering, 10_000, false) <= 20);
        waits(&mut gathering, 1 << MAX_FAILURES, true);
        assert_eq!(waits(&mut gathering, 100, true), 100);
    }
}
