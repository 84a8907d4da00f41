//! A limit for log lines that clients can cause.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Allows one log line per second.
#[derive(Debug, Default)]
pub struct LogLimit {
    next: Mutex<Option<Instant>>,
}

impl LogLimit {
    const INTERVAL: Duration = Duration::from_secs(1);

    pub const fn new() -> Self {
        Self {
            next: Mutex::new(None),
        }
    }

    pub fn allows(&self, now: Instant) -> bool {
        let mut next = self.next.lock();
        let is_due = next.is_none_or(|next| now >= next);
        if is_due {
            *next = Some(now + Self::INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::LogLimit;

    #[test]
    fn one_line_per_second_is_logged() {
        let limit = LogLimit::new();
        let start = Instant::now();
        let at = |tenths: u32| limit.allows(start + LogLimit::INTERVAL * tenths / 10);
        assert_eq!(
            [0, 1, 9, 10, 11, 25].map(at),
            [true, false, false, true, false, true]
        );
    }
}
