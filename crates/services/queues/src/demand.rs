//! Knows whether a consumer waits for the next records of a partition.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use quipu_coordinator::queue::QueueCoordinator;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Demand {
    waiters: AtomicUsize,
    /// The last time at which a consumer was woken, or got fewer messages than it wanted.
    seen_at: Mutex<Option<Instant>>,
}

struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Demand {
    /// Counts a consumer during its wait, and until it can have returned. A wait that is dropped
    /// has no consumer any more.
    pub(crate) async fn during(&self, wait: impl Future) {
        self.waiters.fetch_add(1, Relaxed);
        let _waiter = Waiter(&self.waiters);
        wait.await;
        self.note();
    }

    pub(crate) fn note(&self) {
        *self.seen_at.lock() = Some(Instant::now());
    }

    pub(crate) fn exists(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < QueueCoordinator::TIME_TO_TAKE;
        self.waiters.load(Relaxed) > 0 || self.seen_at.lock().is_some_and(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_wait_that_ends_leaves_a_demand() {
        let demand = Demand::default();
        let mut dropped = Box::pin(demand.during(std::future::pending::<()>()));
        assert!(poll!(&mut dropped).is_pending() && demand.exists());
        drop(dropped);
        assert!(!demand.exists());
        demand.during(async {}).await;
        assert!(demand.exists());
        tokio::time::advance(QueueCoordinator::TIME_TO_TAKE).await;
        assert!(!demand.exists());
    }
}
