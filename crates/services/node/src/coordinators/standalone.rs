//! Runs any state machine without a broker, for the simulator.

use std::{mem, sync::Arc};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_coordinator::{EffectsOf, Now, RequestId, StateMachine, TopicsView};
use quipu_metadata::BrokerError;
use quipu_model::NodeId;
use quipu_replication::{Partition, Watchable};
use quipu_storage::io::Clock;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    handle::{CoordinatorHandle, NotificationHandler},
    runtime::Runtime,
};
use crate::partitions::RunningReplica;

/// Drives a state machine while a replica leads. Stops when it is dropped.
#[derive(Debug)]
pub struct StandaloneRuntime<S: StateMachine> {
    handle: Arc<CoordinatorHandle<S>>,
    _stop_guard: DropGuard,
}

impl<S: StateMachine> StandaloneRuntime<S> {
    /// Starts the runtime. It calls `create` each time before it loads the state. It calls
    /// `on_notification` for each notification and runs the returned future. It cancels these
    /// futures when it discards the state.
    pub fn start(
        node: NodeId,
        partition: Partition,
        clock: Arc<dyn Clock>,
        topics: TopicsView,
        create: fn() -> S,
        on_notification: impl Fn(S::Notification) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        let handle = Arc::new(CoordinatorHandle::new(Arc::new(NotificationTasks {
            on_notification,
            stopped: Mutex::default(),
        })));
        let replica = RunningReplica::new(partition);
        Runtime::new((node, clock), "standalone", &replica, &handle, create)
            .with_topics(Watchable::new(Arc::new(topics)).subscribe())
            .spawn();

        Self {
            handle,
            _stop_guard: replica.stopped.drop_guard(),
        }
    }

    /// Applies an event and returns its result after it is stored.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or could not store the event.
    pub async fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.handle.call(event).await
    }

    /// Applies an event and waits for its reply, which may be delayed.
    ///
    /// # Errors
    /// Returns an error if this replica could not store the event or confirm its leadership.
    pub async fn request(
        &self,
        event: impl FnOnce(&mut S, RequestId, Now, &mut EffectsOf<S>) + Send + 'static,
    ) -> Result<S::Reply, BrokerError> {
        self.handle.confirmed(self.handle.request(event)).await
    }

    /// Reads the state.
    ///
    /// # Errors
    /// Returns an error if this replica cannot confirm its leadership.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.handle.read(read).await
    }
}

struct NotificationTasks<F> {
    on_notification: F,
    stopped: Mutex<CancellationToken>,
}

impl<N, F> NotificationHandler<N> for NotificationTasks<F>
where
    F: Fn(N) -> BoxFuture<'static, ()> + Send + Sync,
{
    fn notify(&self, notification: N) {
        let stopped = self.stopped.lock().clone();
        tokio::spawn(stopped.run_until_cancelled_owned((self.on_notification)(notification)));
    }

    fn coordinator_stopped(&self) {
        mem::take(&mut *self.stopped.lock()).cancel();
    }
}
