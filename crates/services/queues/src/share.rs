//! The requests of Kafka's share consumers. They reach the leader themselves, and settle ranges.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{Acknowledgement, QueueError, SessionEnd},
};
use quipu_metadata::BrokerError;
use quipu_model::{PartitionId, PartitionKey};
use tokio::time::Instant;

use crate::{
    led::{awaits_state, is_state_unavailable},
    messages::{QueueRequestError, Receive, Received},
    queues::Queues,
};

/// How long an acknowledgement waits until this node leads the state partition.
const STATE_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl Queues {
    /// Locks records for a member of a queue group and returns them. Returns nothing if no records
    /// can be delivered now.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition.
    pub async fn receive(self: &Arc<Self>, request: Receive<'_>) -> Result<Received, BrokerError> {
        let started = Instant::now();
        let found = self.node.find(request.topic, request.partition)?;
        let key = found.running.partition.key();
        let receiving = Box::pin(async {
            let led = self.led_queue(key).await?;
            if !led.queue.admit_kafka_client() {
                return Ok(Received::nothing(None));
            }
            led.receive(&request)
                .await
                .inspect(|received| led.traffic.fetched(received.batches.len()))
                .map_err(|error| self.node.with_partition_name(key, error))
        });
        match receiving.await {
            Ok(received) if !received.acquired.is_empty() => {
                self.fetcher
                    .metrics
                    .fetched(started.elapsed(), received.batches.len() as u64);
                Ok(received)
            }
            // Another node leads the state partition, or this one is loading it.
            Err(error) if is_state_unavailable(&error) => Ok(Received::nothing(None)),
            received => received,
        }
    }

    /// Applies acknowledgements of a member: all of them or, after an error, none.
    ///
    /// # Errors
    /// Returns an error if the member does not hold a record, or if this node does not lead the
    /// partition.
    pub fn acknowledge<'a>(
        self: &'a Arc<Self>,
        group: &'a GroupId,
        member: &'a MemberId,
        (topic, partition): (&'a str, PartitionId),
        acknowledgements: Vec<Acknowledgement>,
    ) -> BoxFuture<'a, Result<(), QueueRequestError>> {
        let acknowledgements = Arc::<[_]>::from(acknowledgements);
        let attempt = move || {
            let (group, member, ranges) =
                (group.clone(), member.clone(), Arc::clone(&acknowledgements));
            async move {
                let found = self.if_led(self.node.find(topic, partition))?;
                let Some(queue) = self.partition(found.running.partition.key()) else {
                    return Ok(Err(QueueError::UnknownGroup(group)));
                };
                let settling = queue.answer(move |queues, now, effects| {
                    queues.acknowledge(now, &group, &member, &ranges, effects)
                });
                settling.await
            }
        };
        let deadline = Instant::now() + STATE_LEADER_TIMEOUT;
        Box::pin(async move { Ok(self.node.retry(deadline, awaits_state, attempt).await?.0?) })
    }

    /// Releases the records that a member holds in the given partitions. In partitions that another
    /// node leads, the records are released when their locks expire.
    pub async fn end_queue_session(
        &self,
        group: &GroupId,
        member: &MemberId,
        partitions: impl IntoIterator<Item = PartitionKey>,
        end: SessionEnd,
    ) {
        for key in partitions {
            let Some(queue) = self.partition(key) else {
                continue;
            };
            let (group, member) = (group.clone(), member.clone());
            let ending = queue.call(move |queues, now, effects| {
                queues.end_session(now, &group, &member, end, effects);
            });
            if let Err(error) = ending.await {
                tracing::debug!(topic_id = %key.topic, partition = %key.partition, %error, "the records of a member stay locked until their locks expire");
            }
        }
    }
}
