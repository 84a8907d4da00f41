//! The order in which the consumers of a queue on one node take its messages.
//!
//! Idle consumers wait in line. The first messages of a burst go to them in small equal shares, one
//! request after the other. A longer burst is a backlog, which all consumers take at the same time.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::sync::{Mutex, MutexGuard};

/// The number of messages from which a burst is a backlog.
const MIN_BACKLOG: u64 = 64;
/// The share grows by one after this many messages of a burst.
const MESSAGES_PER_STEP: u64 = 16;
/// The time without a message that ends a burst.
const MIN_PAUSE: Duration = Duration::from_millis(50);

pub(crate) type Turn<'a> = MutexGuard<'a, ()>;

#[derive(Debug, Default)]
pub(crate) struct Turns {
    line: Mutex<()>,
    /// The number of messages since the last pause.
    burst: AtomicU64,
}

impl Turns {
    pub(crate) async fn wait(&self) -> Turn<'_> {
        self.line.lock().await
    }

    /// Notes the time for which the first consumer of the line has waited for a message.
    pub(crate) fn waited(&self, time: Duration) {
        if time >= MIN_PAUSE {
            self.burst.store(0, Relaxed);
        }
    }

    pub(crate) fn taken(&self, messages: u32) {
        self.burst.fetch_add(messages.into(), Relaxed);
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.burst.load(Relaxed) >= MIN_BACKLOG
    }

    /// Returns the number of messages for the first consumer of the line.
    pub(crate) fn share(&self) -> u32 {
        1 + (self.burst.load(Relaxed).min(MIN_BACKLOG) / MESSAGES_PER_STEP) as u32
    }
}
