//! Defers the deletion of records while a restore point is taken.
//!
//! A program can delete its input as soon as it has written the output. The partitions of a point
//! are not read at the same moment, so the point could lack both.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_model::{Offset, TimestampMs};
use tokio::{
    sync::MutexGuard,
    time::{Instant, sleep, timeout_at},
};

use crate::{Partition, RemoteStore};

/// The node that takes the point can fail before it ends the hold.
const HOLD_TIMEOUT: Duration = Duration::from_secs(90);
/// A requested deletion goes ahead after this time. The point is then not complete.
const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl RemoteStore {
    /// Defers deletions in all partitions of this node for the point of a time. It replaces the
    /// hold of an earlier point, whose node may have failed.
    pub fn hold_deletions(&self, point: TimestampMs) {
        *self.hold.lock() = Some((point, Instant::now() + HOLD_TIMEOUT));
    }

    pub fn release_deletions(&self, point: TimestampMs) {
        self.hold.lock().take_if(|it| it.0 == point);
    }
}

impl Partition {
    /// Returns whether a deletion that can be repeated later should not start.
    pub fn is_deletion_held(&self) -> bool {
        let hold = *self.inner().remote.hold.lock();
        hold.is_some_and(|it| Instant::now() < it.1)
    }

    /// Returns the log start offset. Waits until `deadline` for a deletion that is in progress.
    pub fn settled_start(&self, deadline: Instant) -> BoxFuture<'_, Offset> {
        Box::pin(async move {
            let _in_order = timeout_at(deadline, self.inner().uploads().start_lock.lock()).await;
            self.applied_start()
        })
    }

    /// Waits until a deletion may be proposed. Keep the guard until it is applied.
    pub(crate) async fn turn_to_delete(&self) -> MutexGuard<'_, ()> {
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            let in_order = self.inner().uploads().start_lock.lock().await;
            if !self.is_deletion_held() || Instant::now() >= deadline {
                return in_order;
            }
            drop(in_order);
            sleep(POLL_INTERVAL).await;
        }
    }
}
