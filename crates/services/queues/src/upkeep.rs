//! Starts snapshots of the state of queue groups, and deletes records that are no longer needed.

use std::sync::Arc;

use futures::{StreamExt, channel::mpsc};
use quipu_coordinator::queue::{QueueCoordinator, QueueNotification};
use quipu_node::CoordinatorHandle;
use quipu_replication::Partition;

/// Keeps a state partition small.
pub(crate) struct Upkeep {
    pub coordinator: Arc<CoordinatorHandle<QueueCoordinator>>,
    pub state: Partition,
    pub requests: mpsc::UnboundedReceiver<QueueNotification>,
}

impl Upkeep {
    /// Runs until the replica stops.
    pub(crate) async fn run(mut self) {
        while let Some(request) = self.requests.next().await {
            let done = match request {
                QueueNotification::SnapshotDue => {
                    let end = *self.state.high_watermark().borrow();
                    let beginning = self
                        .coordinator
                        .call(move |queues, _, _| queues.begin_snapshot(end));
                    Box::pin(beginning).await.map_err(|error| error.to_string())
                }
                QueueNotification::Superseded(offset) => {
                    let deleted = self.state.delete_before(offset).await;
                    deleted.map(drop).map_err(|error| error.to_string())
                }
                _ => Ok(()),
            };
            if let Err(error) = done {
                // No retry is needed, because further changes trigger another snapshot.
                tracing::info!(topic_id = %self.state.key().topic, partition = %self.state.key().partition, %error, "the state of queue groups was not compacted");
            }
        }
    }
}
