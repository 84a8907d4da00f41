//! Decides whether a fetcher lets the broker send as it likes, or asks for one message at a time.
//!
//! A stream that the consumer does not read must be closed, and the records in it are then fetched
//! again. After such a stall, the fetcher therefore asks only for what has room, until it has
//! caught up or the program has been fast for a while.

use std::time::Duration;

use tokio::time::Instant;

/// How long a stream may wait for the consumer to take a message. After that, it is closed, because
/// its unread data occupies the flow-control window that all streams of the connection share.
pub(super) const MAX_STALL: Duration = Duration::from_secs(1);
/// The time without a long wait after which the program counts as fast again.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Pace {
    slow_until: Option<Instant>,
    /// The size of the last message, which a large batch can take beyond the requested one.
    pub(super) last_bytes: usize,
}

impl Pace {
    /// Awaits room in the consumer. A long wait shows a slow program, and so does any wait after a
    /// stream has stalled.
    pub(super) async fn wait<T>(&mut self, room: impl Future<Output = T>, has_stalled: bool) -> T {
        let began = Instant::now();
        let room = room.await;
        let is_long = began.elapsed() >= MAX_STALL / 2;
        if has_stalled || is_long && self.slow_until.is_some_and(|it| began < it) {
            self.slow_until = Some(Instant::now() + RECOVERY_INTERVAL);
        }
        room
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow_until.is_some_and(|it| Instant::now() < it)
    }
}
