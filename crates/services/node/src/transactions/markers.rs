//! Delivers the markers of decided transactions, and retries until each one is committed.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_metadata::{BrokerError, MetadataImage};
use quipu_model::{Decision, PartitionKey, batch::Marker};
use quipu_proto::peer::v1::{
    ReserveProducerIds, WriteMarkerRequest, change_request::Change,
    transactions_client::TransactionsClient,
};
use quipu_replication::AppendError;
use tokio::{
    sync::{OnceCell, Semaphore},
    time::sleep,
};

use super::{Delivery, Transactions, requests::MARKER_TIMEOUT, service::encode_participant};
use crate::coordinators::not_coordinator_error;

/// The maximum number of a node's markers in flight. It limits the connections to other nodes.
const MAX_IN_FLIGHT: usize = 2048;
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// The number of failed attempts after which the node logs a warning.
const ATTEMPTS_BEFORE_WARNING: u32 = 40;

impl Transactions {
    /// Runs until the node stops.
    pub async fn deliver_markers(self: Arc<Self>) {
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let mut deliveries = self.deliveries.lock().await;
        while let Some(delivery) = deliveries.recv().await {
            let (transactions, in_flight) = (Arc::clone(&self), Arc::clone(&in_flight));
            let delivering = async move {
                tokio::select! {
                    () = transactions.deliver(&delivery, &in_flight) => {}
                    () = delivery.stopped.cancelled() => {}
                }
            };
            let tasks = &self.node.tasks;
            tasks.spawn("delivery of markers", Box::pin(delivering));
        }
    }

    async fn deliver(&self, delivery: &Delivery, in_flight: &Semaphore) {
        let marker = delivery.order.marker;
        let caught_up = &OnceCell::new();
        let writes = delivery.order.participants.iter().map(|&key| {
            retry(delivery, move || async move {
                let _permit = in_flight.acquire().await;
                // Boxed so that waiting participants need little memory.
                let sent = Box::pin(self.send_marker(key, marker, caught_up)).await;
                sent.map_err(|error| self.node.with_partition_name(key, error))
            })
        });
        join_all(writes).await;
        self.metrics.count(marker.decision);
        let report = || async {
            let (handle, id) = (
                self.coordinator(delivery.partition)?,
                delivery.order.id.clone(),
            );
            handle
                .call_unstored(move |coordinator, now, effects| {
                    coordinator.markers_written(&id, marker, now, effects)
                })
                .await
        };
        retry(delivery, report).await;
    }

    /// Sends a marker to the leader of a participant once. A deleted topic needs no marker.
    async fn send_marker(
        &self,
        key: PartitionKey,
        marker: Marker,
        caught_up: &OnceCell<()>,
    ) -> Result<(), BrokerError> {
        let is_missing = || self.node.metadata.image().topic_by_id(key.topic).is_none();
        if is_missing() {
            // The topic may be newer than this node's metadata. Once the node has applied a change
            // of its own, it has all earlier ones. Skipping a producer id is a harmless change.
            let barrier = Change::ReserveProducerIds(ReserveProducerIds {
                node_id: self.node.id.get(),
                count: 1,
            });
            let controller = self.node.controller()?;
            caught_up
                .get_or_try_init(|| controller.change_and_wait(barrier, None))
                .await?;
            if is_missing() {
                return Ok(());
            }
        }
        let leader = self.node.leader_of(key);
        if leader == Some(self.node.id) {
            return self.write_marker(key, marker).await;
        }
        let request = WriteMarkerRequest {
            participant: Some(encode_participant(key, marker.producer)),
            transaction_number: marker.number.get(),
            commit: marker.decision == Decision::Commit,
        };
        let send = |channel| async { TransactionsClient::new(channel).write_marker(request).await };
        let response = Box::pin(self.node.call_leader(key, leader, send)).await?;
        response.error.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Ends a transaction in a partition that this node leads.
    pub(super) async fn write_marker(
        &self,
        key: PartitionKey,
        marker: Marker,
    ) -> Result<(), BrokerError> {
        if key.topic == MetadataImage::OFFSETS_TOPIC_ID {
            let handle = self
                .groups
                .coordinator(key.partition)
                .ok_or_else(not_coordinator_error)?;
            return handle
                .call(move |groups, now, effects| groups.end_transaction(now, marker, effects))
                .await;
        }
        let replica = self
            .node
            .table
            .replica(key)
            .ok_or(AppendError::NotLeader { key, leader: None })?;
        Ok(replica
            .write_marker(marker, self.node.now(), MARKER_TIMEOUT)
            .await?)
    }
}

/// Repeats a step of a delivery until it succeeds.
async fn retry<F: Future<Output = Result<(), BrokerError>>>(
    delivery: &Delivery,
    attempt: impl Fn() -> F,
) {
    let mut failures = 0_u32;
    while let Err(error) = attempt().await {
        failures = failures.saturating_add(1);
        if failures == ATTEMPTS_BEFORE_WARNING {
            tracing::warn!(transactional_id = delivery.order.id.as_str(), %error, "a transaction cannot end yet; the coordinator keeps retrying");
        }
        sleep((MIN_BACKOFF * failures).min(MAX_BACKOFF)).await;
    }
}
