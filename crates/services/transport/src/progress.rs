//! Takes memory back from incomplete requests that no longer arrive.
//!
//! A holder gets as much as it leaves free at that time, so a few in a row leave nothing. Requests
//! that arrive end by themselves, and the shares then even out. Stalled ones must be ended.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until};

/// A request is stalled if it needs longer than [`STALL_TIMEOUT`] for so many bytes.
const MIN_BYTES: usize = 16 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The progress of the request that a connection or a stream is receiving.
#[derive(Debug)]
pub struct Progress {
    bytes: usize,
    deadline: Instant,
    /// It outlives a request, because postponing a timer takes no lock of the runtime.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            bytes: 0,
            deadline: Instant::now() + STALL_TIMEOUT,
            timer: None,
        }
    }
}

impl Progress {
    /// Call it when a request has got its memory.
    pub fn restart(&mut self) {
        (self.bytes, self.deadline) = (0, Instant::now() + STALL_TIMEOUT);
    }

    pub fn note_received(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= MIN_BYTES {
            self.restart();
        }
    }

    /// Resolves when the request is stalled while its holder has more than its share. Poll it only
    /// while no bytes are at hand.
    pub fn poll_stalled(
        &mut self,
        cx: &mut Context<'_>,
        exceeds_share: impl Fn() -> bool,
    ) -> Poll<()> {
        loop {
            let deadline = self.deadline;
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            timer.as_mut().reset(deadline);
            ready!(timer.as_mut().poll(cx));
            if exceeds_share() {
                return Poll::Ready(());
            }
            self.restart();
        }
    }
}
