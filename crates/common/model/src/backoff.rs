//! The delays between the attempts of something that fails.

use std::time::Duration;

/// A delay that doubles with each failure, up to a limit. Callers that fail together add jitter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Starts at `first`, and never exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Returns the delay after this number of failures in a row, counted from 1.
    pub fn after(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.first.saturating_mul(factor).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_limit() {
        let backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        let delays = [1, 2, 7, 8, 33, u32::MAX].map(|it| backoff.after(it).as_millis());
        assert_eq!(delays, [10, 20, 640, 1000, 1000, 1000]);
        let endless = Backoff::new(Duration::MAX, Duration::MAX);
        assert_eq!(endless.after(2), Duration::MAX);
    }
}
