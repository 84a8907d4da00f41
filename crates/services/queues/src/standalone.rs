//! A queue coordinator that runs without a broker, for the simulator.

use std::sync::Arc;

use futures::channel::mpsc;
use quipu_coordinator::{
    Now,
    queue::{Effects, QueueCoordinator, QueueNotification},
};
use quipu_metadata::BrokerError;
use quipu_model::NodeId;
use quipu_node::{CoordinatorHandle, NotificationHandler, RunningReplica, Runtime};
use quipu_replication::Partition;
use quipu_storage::io::Clock;
use tokio_util::sync::DropGuard;

use crate::{queues::Queues, upkeep::Upkeep};

/// Coordinates the queue groups of a replica of a state partition while that replica leads. Stops
/// when it is dropped.
#[derive(Debug)]
pub struct StandaloneQueues {
    coordinator: Arc<CoordinatorHandle<QueueCoordinator>>,
    _stop_guard: DropGuard,
}

impl StandaloneQueues {
    /// Starts the coordinator. It calls `create` each time before it loads its state.
    pub fn start(
        node: NodeId,
        state: Partition,
        clock: Arc<dyn Clock>,
        create: impl Fn() -> QueueCoordinator + Send + Sync + 'static,
    ) -> Self {
        let (sender, requests) = mpsc::unbounded();
        let coordinator = Arc::new(CoordinatorHandle::new(Arc::new(UpkeepSender(sender))));
        let replica = RunningReplica::new(state.clone());
        Runtime::new((node, clock), Queues::TOPIC, &replica, &coordinator, create).spawn();
        let upkeep = Upkeep {
            coordinator: Arc::clone(&coordinator),
            state,
            requests,
        };
        replica.start_job("upkeep of queues", upkeep);
        Self {
            coordinator,
            _stop_guard: replica.stopped.drop_guard(),
        }
    }

    /// Returns whether the replica leads and has loaded its state.
    pub fn is_active(&self) -> bool {
        self.coordinator.while_active(|| ()).is_ok()
    }

    /// Applies an event and returns its result after it is stored.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader or could not store the event.
    pub async fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.coordinator.call(event).await
    }

    /// Applies an event and returns its result before it is stored.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader.
    pub async fn prepare<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.coordinator.call_unstored(event).await
    }
}

struct UpkeepSender(mpsc::UnboundedSender<QueueNotification>);

impl NotificationHandler<QueueNotification> for UpkeepSender {
    fn notify(&self, notification: QueueNotification) {
        // The upkeep ends only when the coordinator stops.
        drop(self.0.unbounded_send(notification));
    }

    fn coordinator_stopped(&self) {}
}
