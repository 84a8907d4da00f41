//! Adapts the uploads of a node to its link.
//!
//! The library does not show the progress of a request's body, so an upload has a time limit for
//! its size. Too many uploads on a slow link would all miss their limits, and start again. A window
//! therefore limits the bytes under way, and follows the time that the uploads take. A store keeps
//! nothing of a failed upload, so each failure also makes the next objects smaller.

use std::time::Duration;

use quipu_remote::MAX_OBJECT_BYTES;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

/// The part of a time limit that does not depend on the size.
const BASE_TIMEOUT: Duration = Duration::from_secs(20);
/// An upload gets a second for this many bytes. Missed limits lower it to the minimum.
const BYTES_PER_SECOND: usize = 512 << 10;
const MIN_BYTES_PER_SECOND: usize = 8 << 10;
const FIRST_WINDOW_BYTES: usize = 16 << 20;
const MAX_WINDOW_BYTES: usize = 1 << 30;
/// The time of a smaller upload says nothing about the rate of the link. Such an upload does not
/// wait for the window, unless that is narrow.
const SMALL_BYTES: usize = 64 << 10;
/// A smaller upload never waits.
const TINY_BYTES: usize = 4 << 10;
const MIN_OBJECT_BYTES: usize = 128 << 10;
/// Objects stop growing when one takes this long.
const MAX_OBJECT_TIME: Duration = Duration::from_secs(60);

pub(crate) struct Link {
    /// Admits the uploads in order, so that small ones cannot keep a large one waiting.
    queue: Mutex<()>,
    state: watch::Sender<State>,
}

struct State {
    window: usize,
    under_way: usize,
    bytes_per_second: usize,
    object_bytes: usize,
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
                object_bytes: MAX_OBJECT_BYTES,
            }),
        }
    }
}

impl Link {
    pub(crate) fn object_bytes(&self) -> usize {
        self.state.borrow().object_bytes
    }

    /// Returns `None` if failures during the wait have shown that the upload is too large.
    pub(crate) async fn admit(&self, bytes: usize) -> Option<Transfer<'_>> {
        let (window, advised) = {
            let state = self.state.borrow();
            (state.window, state.object_bytes)
        };
        let is_too_large = |it: &State| it.object_bytes < advised && bytes > 2 * it.object_bytes;
        let mut _turn = None;
        if bytes > (window / 64).clamp(TINY_BYTES, SMALL_BYTES) {
            _turn = Some(self.queue.lock().await);
            let mut state = self.state.subscribe();
            let fits = state.wait_for(|it| {
                it.under_way == 0 || it.under_way + bytes <= it.window || is_too_large(it)
            });
            // One stalled connection must not hold back all other uploads.
            drop(timeout(self.limit(bytes) * 3 / 4, fits).await);
        }
        if is_too_large(&self.state.borrow()) {
            return None;
        }
        self.state.send_modify(|it| it.under_way += bytes);
        Some(Transfer {
            link: self,
            bytes,
            started: Instant::now(),
            limit: self.limit(bytes),
        })
    }

    fn limit(&self, bytes: usize) -> Duration {
        let seconds = bytes / self.state.borrow().bytes_per_second;
        BASE_TIMEOUT + Duration::from_secs(seconds as u64)
    }
}

impl Transfer<'_> {
    pub(crate) fn finish(self, has_succeeded: bool) {
        let (took, limit, bytes) = (self.started.elapsed(), self.limit, self.bytes);
        let (is_large, is_quick) = (bytes > SMALL_BYTES, has_succeeded && took < limit / 4);
        self.link.state.send_modify(|it| {
            if took >= limit {
                it.window = it.window.min(it.under_way) / 2;
            } else if took > limit / 2 {
                it.window = it.window.saturating_sub(bytes);
            } else if is_quick && it.under_way * 2 >= it.window {
                // An upload that had the link alone proves nothing about a wider window.
                it.window = (it.window + bytes).min(MAX_WINDOW_BYTES);
            }
            if is_large && took >= limit {
                it.bytes_per_second = (it.bytes_per_second / 2).max(MIN_BYTES_PER_SECOND);
            } else if is_large && is_quick {
                it.bytes_per_second = (it.bytes_per_second * 2).min(BYTES_PER_SECOND);
            }
            if is_large && !has_succeeded {
                it.object_bytes = (it.object_bytes.min(bytes) / 4).max(MIN_OBJECT_BYTES);
            } else if has_succeeded && took < MAX_OBJECT_TIME.min(limit / 2) {
                it.object_bytes = (it.object_bytes + bytes / 4).min(MAX_OBJECT_BYTES);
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

    /// The requests share `total` bytes per second evenly, and none gets more than `each`.
    #[derive(Clone, Copy)]
    struct Network {
        total: usize,
        each: usize,
        /// A connection breaks after this many bytes.
        breaks_after: usize,
    }

    fn sound(total: usize) -> Network {
        Network {
            total,
            each: total,
            breaks_after: usize::MAX,
        }
    }

    /// Returns the seconds in which `count` partitions upload `backlog` bytes each.
    async fn upload(link: &Link, count: usize, backlog: usize, network: Network) -> f64 {
        let (active, started) = (Cell::new(0), Instant::now());
        let uploads = (0..count).map(|_| async {
            let mut left = backlog;
            while left > 0 {
                let bytes = left.min(link.object_bytes());
                let Some(transfer) = link.admit(bytes).await else {
                    continue;
                };
                active.set(active.get() + 1);
                let sending = async {
                    let mut sent = 0;
                    while sent < bytes.min(network.breaks_after) {
                        sleep(Duration::from_millis(100)).await;
                        sent += network.each.min(network.total / active.get()) / 10;
                    }
                    bytes <= network.breaks_after
                };
                let is_stored = timeout(transfer.limit, sending).await == Ok(true);
                active.set(active.get() - 1);
                transfer.finish(is_stored);
                left -= if is_stored { bytes } else { 0 };
            }
        });
        let all = timeout(Duration::from_secs(20_000), join_all(uploads));
        all.await.expect("the uploads end");
        started.elapsed().as_secs_f64()
    }

    async fn useful_share(count: usize, backlog: usize, network: Network) -> f64 {
        let seconds = upload(&Link::default(), count, backlog, network).await;
        (count * backlog) as f64 / seconds / network.total as f64
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_use_most_of_a_slow_link() {
        for (count, backlog, rate) in [
            (200, 500_000, 3_000_000),
            (32, 4_000_000, 3_000_000),
            (32, 16 << 20, 3_000_000),
            (16, 64 << 20, 3_000_000),
            (1, 256 << 20, 64_000),
            (32, 4 << 20, 64_000),
            (32, 4 << 20, 16_000),
        ] {
            let share = useful_share(count, backlog, sound(rate)).await;
            assert!(share >= 0.8, "{count} × {backlog} at {rate} B/s: {share}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_uploads_take_turns_if_they_miss_their_limits_together() {
        let share = useful_share(32, 30_000, sound(16_000)).await;
        assert!(share >= 0.6, "{share}");
    }

    #[tokio::test(start_paused = true)]
    async fn objects_shrink_while_connections_break_and_grow_afterwards() {
        let breaking = Network {
            breaks_after: 10_000_000,
            ..sound(3_000_000)
        };
        let link = Link::default();
        let seconds = upload(&link, 1, 500_000_000, breaking).await;
        assert!(seconds < 500.0 / 3.0 / 0.6, "{seconds}");
        upload(&link, 1, 1 << 30, sound(3_000_000)).await;
        assert_eq!(link.object_bytes(), MAX_OBJECT_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_overlap_if_each_connection_is_slow() {
        let network = Network {
            each: 10_000_000,
            ..sound(usize::MAX)
        };
        let alone = upload(&Link::default(), 1, 64 << 20, network).await;
        assert!(upload(&Link::default(), 32, 64 << 20, network).await < 10.0 * alone);
    }
}
