//! Limits the rate at which this node sends older records to other replicas, so that a catch-up
//! leaves bandwidth for producers.

use std::{
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep_until},
};

/// A turn that starts this late is not charged for it. Otherwise, the resolution of the timer would
/// limit the rate.
const TIMER_LATENESS: Duration = Duration::from_millis(2);
/// The rate counts as the limit for this time after a caller has waited for it.
const RECENT_WAIT: Duration = Duration::from_secs(10);

/// A rate limit. Callers take turns in the order of their requests.
#[derive(Debug)]
pub struct Throttle {
    bytes_per_second: NonZeroU64,
    /// The rate that replaces `bytes_per_second`, or 0.
    replacement: AtomicU64,
    /// The earliest time at which the rate limit allows the next caller to send.
    ready_at: Mutex<Instant>,
    /// The end of the last wait for the rate.
    waited_until: parking_lot::Mutex<Option<Instant>>,
}

/// The permission to send bytes now.
#[derive(Debug)]
pub(super) struct ThrottlePermit<'a> {
    bytes_per_second: NonZeroU64,
    ready_at: MutexGuard<'a, Instant>,
}

impl Throttle {
    pub fn new(bytes_per_second: NonZeroU64) -> Self {
        Self {
            bytes_per_second,
            replacement: AtomicU64::new(0),
            ready_at: Mutex::new(Instant::now()),
            waited_until: None.into(),
        }
    }

    /// Changes the rate from the next turn on. `None` restores the initial rate.
    pub fn set_rate(&self, bytes_per_second: Option<NonZeroU64>) {
        self.replacement
            .store(bytes_per_second.map_or(0, NonZeroU64::get), Relaxed);
    }

    /// Returns whether callers wait for the rate.
    pub fn is_limiting(&self) -> bool {
        self.waited_until
            .lock()
            .is_some_and(|it| it.elapsed() < RECENT_WAIT)
    }

    /// Waits for the next turn. The bytes of a turn delay only the turns after it, so a large
    /// request does not wait longer than a small one.
    pub(super) async fn acquire(&self) -> ThrottlePermit<'_> {
        let ready_at = self.ready_at.lock().await;
        if *ready_at > Instant::now() {
            *self.waited_until.lock() = Some(*ready_at);
            sleep_until(*ready_at).await;
        }
        ThrottlePermit {
            bytes_per_second: NonZeroU64::new(self.replacement.load(Relaxed))
                .unwrap_or(self.bytes_per_second),
            ready_at,
        }
    }
}

impl ThrottlePermit<'_> {
    /// Ends the turn and charges the bytes that were sent, at the rate divided by `slowdown`.
    pub(super) fn consume(mut self, bytes: usize, slowdown: f64) {
        let seconds = slowdown * bytes as f64 / self.bytes_per_second.get() as f64;
        let began = (*self.ready_at + TIMER_LATENESS).max(Instant::now()) - TIMER_LATENESS;
        *self.ready_at = began + Duration::from_secs_f64(seconds);
    }
}

#[cfg(test)]
mod tests {
    use std::{num::NonZeroU64, time::Duration};

    use tokio::time::Instant;

    use super::Throttle;

    #[tokio::test(start_paused = true)]
    async fn concurrent_copies_share_the_rate_limit() {
        let throttle = Throttle::new(NonZeroU64::new(1000).unwrap());
        let began = Instant::now();
        let give = async || throttle.acquire().await.consume(250, 2.0);
        tokio::join!(give(), give(), give(), give());
        assert_eq!(began.elapsed(), Duration::from_millis(1500));
        // A caller that stops waiting does not delay the others.
        let hasty = tokio::time::timeout(Duration::from_millis(1), throttle.acquire()).await;
        assert!(hasty.is_err());
        drop(throttle.acquire().await);
        assert_eq!(began.elapsed(), Duration::from_secs(2));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_rate_that_callers_wait_for_is_the_limit() {
        for (rate, is_limiting) in [(u64::MAX, false), (1000, true)] {
            let throttle = Throttle::new(NonZeroU64::new(rate).unwrap());
            for _ in 0..3 {
                throttle.acquire().await.consume(1 << 20, 4.0);
            }
            assert_eq!(throttle.is_limiting(), is_limiting);
            tokio::time::sleep(super::RECENT_WAIT).await;
            assert!(!throttle.is_limiting());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn turns_that_are_shorter_than_a_tick_reach_the_rate() {
        let throttle = Throttle::new(NonZeroU64::new(10_000).unwrap());
        let began = Instant::now();
        for _ in 0..10_000 {
            throttle.acquire().await.consume(1, 1.0);
        }
        assert!((999..=1001).contains(&began.elapsed().as_millis()));
    }
}
