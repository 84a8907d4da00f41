//! Adapts the uploads of a node to its link.
//!
//! The library does not show the progress of a request's body, so an upload has a time limit for
//! its size. Too many uploads on a slow link would all miss their limits, and start again. A window
//! therefore limits the bytes under way, and follows the time that the uploads take.

use std::time::Duration;

use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

/// The part of a time limit that does not depend on the size.
const BASE_TIMEOUT: Duration = Duration::from_secs(20);
/// An upload gets a second for this many bytes. Missed limits lower it to the minimum.
const BYTES_PER_SECOND: usize = 512 << 10;
const MIN_BYTES_PER_SECOND: usize = 128 << 10;
const FIRST_WINDOW_BYTES: usize = 16 << 20;
const MAX_WINDOW_BYTES: usize = 1 << 30;
/// Smaller uploads do not wait for the window.
const SMALL_BYTES: usize = 64 << 10;

pub(crate) struct Link {
    /// Admits the uploads in order, so that small ones cannot keep a large one waiting.
    queue: Mutex<()>,
    state: watch::Sender<State>,
}

struct State {
    window: usize,
    under_way: usize,
    bytes_per_second: usize,
}

/// The place of one upload in the window.
pub(crate) struct Transfer<'a> {
    link: &'a Link,
    bytes: usize,
    started: Instant,
    pub(crate) limit: Duration,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            queue: Mutex::default(),
            state: watch::Sender::new(State {
                window: FIRST_WINDOW_BYTES,
                under_way: 0,
                bytes_per_second: BYTES_PER_SECOND,
            }),
        }
    }
}

impl Link {
    pub(crate) async fn admit(&self, bytes: usize) -> Transfer<'_> {
        let mut _turn = None;
        if bytes > SMALL_BYTES {
            _turn = Some(self.queue.lock().await);
            let mut state = self.state.subscribe();
            let fits = state.wait_for(|it| it.under_way == 0 || it.under_way + bytes <= it.window);
            // One stalled connection must not hold back all other uploads.
            drop(timeout(self.limit(bytes) / 2, fits).await);
        }
        self.state.send_modify(|it| it.under_way += bytes);
        Transfer {
            link: self,
            bytes,
            started: Instant::now(),
            limit: self.limit(bytes),
        }
    }

    fn limit(&self, bytes: usize) -> Duration {
        let seconds = bytes / self.state.borrow().bytes_per_second;
        BASE_TIMEOUT + Duration::from_secs(seconds as u64)
    }
}

impl Transfer<'_> {
    pub(crate) fn finish(self, has_succeeded: bool) {
        let (took, limit, bytes) = (self.started.elapsed(), self.limit, self.bytes);
        if bytes <= SMALL_BYTES {
            return;
        }
        self.link.state.send_modify(|it| {
            if took >= limit {
                it.window = it.window.min(it.under_way) / 2;
                it.bytes_per_second = (it.bytes_per_second / 2).max(MIN_BYTES_PER_SECOND);
            } else if took > limit / 2 {
                it.window = it.window.saturating_sub(bytes);
            } else if has_succeeded && took < limit / 4 {
                it.bytes_per_second = (it.bytes_per_second * 2).min(BYTES_PER_SECOND);
                // An upload that had the link alone proves nothing about a wider window.
                if it.under_way * 2 >= it.window {
                    it.window = (it.window + bytes).min(MAX_WINDOW_BYTES);
                }
            }
        });
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.link.state.send_modify(|it| it.under_way -= self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Returns the seconds in which the uploads succeed. They share `total` bytes per second
    /// evenly, and none gets more than `each`.
    async fn upload(count: usize, bytes: usize, total: usize, each: usize) -> f64 {
        let (link, active, started) = (Link::default(), Cell::new(0), Instant::now());
        let uploads = (0..count).map(|_| async {
            let mut is_stored = false;
            while !is_stored {
                let transfer = link.admit(bytes).await;
                active.set(active.get() + 1);
                let sending = async {
                    let mut sent = 0;
                    while sent < bytes {
                        sleep(Duration::from_millis(100)).await;
                        sent += each.min(total / active.get()) / 10;
                    }
                };
                is_stored = timeout(transfer.limit, sending).await.is_ok();
                active.set(active.get() - 1);
                transfer.finish(is_stored);
            }
        });
        join_all(uploads).await;
        started.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_use_most_of_a_slow_link() {
        const RATE: usize = 3_000_000;
        for (count, bytes) in [
            (200, 500_000),
            (32, 4_000_000),
            (32, 16 << 20),
            (16, 64 << 20),
        ] {
            let seconds = upload(count, bytes, RATE, RATE).await;
            let share = (count * bytes) as f64 / seconds / RATE as f64;
            assert!(share >= 0.8, "{count} uploads of {bytes} bytes use {share}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_overlap_if_each_connection_is_slow() {
        let alone = upload(1, 64 << 20, usize::MAX, 10_000_000).await;
        assert!(upload(32, 64 << 20, usize::MAX, 10_000_000).await < 10.0 * alone);
    }
}
