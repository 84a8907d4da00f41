//! The memory limit of a consumer, which all its partitions share.
//!
//! Half of the limit is for messages that wait for the application. If they fill it, all fetchers
//! stop until the application has taken half of them. The rest is for the messages that are being
//! received, and for the flow-control windows of the connections.
//!
//! The fetchers of a slow program request single messages in turns, up to a third of the limit. So
//! they fetch at the pace of the program, and do not stop the streams of other partitions.
//!
//! Space that is reserved for a requested message stops only further requests. An open stream that
//! stopped for it could fill the window through which that message must come.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

use crate::{Result, dial::CONNECTION_WINDOW_BYTES, error::Error};

const DEFAULT_LIMIT_BYTES: usize = 64 << 20;
const MIN_LIMIT_BYTES: usize = 1 << 20;
const MIN_MESSAGE_BYTES: usize = 16 << 10;
const MIN_WINDOW_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Buffer {
    usage: watch::Sender<Usage>,
    /// Orders the fetchers that wait for a reservation, so that new room wakes only one.
    turn: Mutex<()>,
}

#[derive(Debug)]
struct Usage {
    limit: usize,
    partitions: usize,
    queued: usize,
    reserved: usize,
    is_full: bool,
}

impl Usage {
    fn can_reserve(&self) -> bool {
        !self.is_full && self.queued + self.reserved < self.limit / 3
    }
}

/// The space of a requested message. Dropping it frees the space.
#[derive(Debug)]
pub(super) struct Reservation {
    buffer: Arc<Buffer>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.buffer.update(|it| it.reserved -= self.bytes);
    }
}

/// The space of a queued message. Dropping it frees the space.
#[derive(Debug)]
pub(super) struct Space {
    buffer: Arc<Buffer>,
    bytes: usize,
}

impl Drop for Space {
    fn drop(&mut self) {
        self.buffer.update(|it| it.queued -= self.bytes);
    }
}

impl Default for Buffer {
    fn default() -> Self {
        let usage = watch::Sender::new(Usage {
            limit: DEFAULT_LIMIT_BYTES,
            partitions: 0,
            queued: 0,
            reserved: 0,
            is_full: false,
        });
        let turn = Mutex::new(());
        Self { usage, turn }
    }
}

impl Buffer {
    pub(super) fn set_limit(&self, bytes: usize) -> Result<()> {
        if bytes < MIN_LIMIT_BYTES {
            return Err(Error::invalid(format_args!(
                "a consumer's buffer of {bytes} bytes is too small: choose at least {MIN_LIMIT_BYTES}"
            )));
        }
        self.update(|it| it.limit = bytes);
        Ok(())
    }

    pub(super) fn set_partitions(&self, count: usize) {
        self.update(|it| it.partitions = count);
    }

    /// Returns the size of a message at which each partition can receive one at the same time.
    pub(super) fn message_bytes(&self) -> u32 {
        let usage = self.usage.borrow();
        let share = usage.limit / 4 / usage.partitions.max(1);
        u32::try_from(share.max(MIN_MESSAGE_BYTES)).unwrap_or(u32::MAX)
    }

    /// Returns the window for one more connection. Open connections cannot give up any of theirs.
    pub(super) fn window_bytes(&self, open: usize) -> u32 {
        let share = self.usage.borrow().limit / 8 / (open + 1);
        share.clamp(MIN_WINDOW_BYTES, CONNECTION_WINDOW_BYTES as usize) as u32
    }

    pub(super) fn take(self: &Arc<Self>, bytes: usize) -> Space {
        self.update(|it| it.queued += bytes);
        let buffer = Arc::clone(self);
        Space { buffer, bytes }
    }

    /// Waits for room, and takes the space of a message that is about to be requested.
    pub(super) async fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        let _turn = self.turn.lock().await;
        // This cannot fail while the sender exists.
        let _ = self.usage.subscribe().wait_for(Usage::can_reserve).await;
        self.update(|it| it.reserved += bytes);
        let buffer = Arc::clone(self);
        Reservation { buffer, bytes }
    }

    pub(super) async fn has_room(&self) {
        // This cannot fail while the sender exists.
        let _ = self.usage.subscribe().wait_for(|it| !it.is_full).await;
    }

    /// Polls `receive` only while there is room. Returns `None` if there was none for `patience`.
    /// Nothing wakes the fetcher of a quiet partition, so a full buffer does not disturb it.
    pub(super) async fn admit<T>(
        &self,
        receive: impl Future<Output = T>,
        patience: Duration,
    ) -> Option<T> {
        let mut receive = pin!(receive);
        loop {
            let received = poll_fn(|cx| {
                if self.usage.borrow().is_full {
                    return Poll::Ready(None);
                }
                receive.as_mut().poll(cx).map(Some)
            });
            if let Some(message) = received.await {
                return Some(message);
            }
            timeout(patience, self.has_room()).await.ok()?;
        }
    }

    fn update(&self, change: impl FnOnce(&mut Usage)) {
        self.usage.send_if_modified(|usage| {
            let (was_full, could_reserve) = (usage.is_full, usage.can_reserve());
            change(usage);
            usage.is_full = usage.queued >= usage.limit / if was_full { 4 } else { 2 };
            (was_full && !usage.is_full) || (!could_reserve && usage.can_reserve())
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reserved_space_stops_further_requests_but_no_open_stream() {
        let buffer = Arc::<Buffer>::default();
        let requested = buffer.reserve(DEFAULT_LIMIT_BYTES).await;
        let mut next = pin!(buffer.reserve(1));
        assert!(next.as_mut().now_or_never().is_none());
        assert_eq!(buffer.admit(ready(7), Duration::ZERO).await, Some(7));
        drop(requested);
        assert!(next.now_or_never().is_some());
    }
}
