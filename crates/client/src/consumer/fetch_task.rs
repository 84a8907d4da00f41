//! The task that reads a partition, as its consumer sees it.
//!
//! A consumer can have thousands of partitions, of which few have records at a time. So it asks
//! only those tasks for messages that have woken it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::task::AtomicWaker;
use tokio::{sync::mpsc, task::JoinHandle};

use super::fetcher::{FetchEvent, Fetcher};
use crate::Result;

/// Notes which tasks have woken a consumer.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// Each task has one bit. Beyond 64 tasks, they share them.
    bits: AtomicU64,
    started_tasks: AtomicU32,
    consumer: AtomicWaker,
}

/// The bits of the tasks that may have new messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Woken(u64);

impl Arrivals {
    /// Returns what has arrived since the last call, and lets the next arrival wake `cx`.
    pub(super) fn take(&self, cx: &Context<'_>) -> Option<Woken> {
        self.consumer.register(cx.waker());
        let bits = self.bits.swap(0, Ordering::AcqRel);
        (bits != 0).then_some(Woken(bits))
    }
}

struct Bell {
    arrivals: Arc<Arrivals>,
    bit: u64,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.arrivals.bits.fetch_or(self.bit, Ordering::AcqRel);
        self.arrivals.consumer.wake();
    }
}

/// Dropping it ends the task.
#[derive(Debug)]
pub(super) struct FetchTask {
    messages: mpsc::Receiver<Result<FetchEvent>>,
    task: JoinHandle<()>,
    bell: Waker,
    bit: u64,
    /// Whether the channel was empty, and its bell has not rung since.
    is_quiet: bool,
}

impl FetchTask {
    pub(super) fn spawn(fetcher: Fetcher, arrivals: &Arc<Arrivals>) -> Self {
        let number = arrivals.started_tasks.fetch_add(1, Ordering::Relaxed);
        let (arrivals, bit) = (Arc::clone(arrivals), 1 << (number % u64::BITS));
        let (sender, messages) = mpsc::channel(fetcher.config.prefetch);
        Self {
            messages,
            task: tokio::spawn(fetcher.run(sender)),
            bell: Arc::new(Bell { arrivals, bit }).into(),
            bit,
            is_quiet: false,
        }
    }

    pub(super) fn note(&mut self, woken: Woken) {
        self.is_quiet &= woken.0 & self.bit == 0;
    }

    /// If this is pending, the next message wakes the last caller of [`Arrivals::take`].
    pub(super) fn poll_message(&mut self) -> Poll<Option<Result<FetchEvent>>> {
        if self.is_quiet {
            return Poll::Pending;
        }
        let polled = self
            .messages
            .poll_recv(&mut Context::from_waker(&self.bell));
        self.is_quiet = polled.is_pending();
        polled
    }
}

impl Drop for FetchTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
