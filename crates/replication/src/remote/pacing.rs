//! Slows producers down to the rate of the upload while the disk is nearly full.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::{Instant, sleep};

use crate::Partition;

/// A batch goes on after this time, because a store can be slow for long without failing.
const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Partition {
    /// Decides whether appends wait until the closed segments have left the disk.
    pub fn set_paced(&self, is_paced: bool) {
        self.inner().uploads().is_paced.store(is_paced, Relaxed);
    }

    pub(crate) fn awaits_eviction(&self) -> bool {
        let uploads = self.inner().uploads.get();
        // An open transaction holds the upload back, and its producer must be able to end it.
        uploads.is_some_and(|it| it.is_paced.load(Relaxed))
            && self.log().has_evictable_segment(self.last_stable_offset())
    }

    /// Leaves half of the time before `deadline` to the append.
    pub(crate) async fn wait_for_eviction(&self, deadline: Instant) {
        let now = Instant::now();
        let until = now + (deadline.saturating_duration_since(now) / 2).min(MAX_WAIT);
        while self.awaits_eviction() && Instant::now() < until {
            self.inner().metrics.append_backpressure.inc();
            sleep(POLL_INTERVAL).await;
        }
    }
}
