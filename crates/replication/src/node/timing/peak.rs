//! The longest of the recent samples of a delay.

use std::time::Duration;

use tokio::time::Instant;

/// A sample counts for one or two periods, and until the next sample. A mean would hide the stalls
/// that make timeouts expire.
const PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Peak {
    period_began: Option<Instant>,
    current: Duration,
    previous: Duration,
}

impl Peak {
    pub(super) fn record(&mut self, sample: Duration) {
        if self.period_began.is_none_or(|it| it.elapsed() >= PERIOD) {
            self.period_began = Some(Instant::now());
            self.previous = std::mem::take(&mut self.current);
        }
        self.current = self.current.max(sample);
    }

    pub(super) fn get(&self) -> Duration {
        self.current.max(self.previous)
    }
}
