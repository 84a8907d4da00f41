//! Sends the operations of the queue API to the leaders of partitions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::group::MemberId;
use quipu_model::{
    Offset, PartitionId, RecordBatch, TopicName,
    batch::{BatchBuilder, Compression, Record},
};
use quipu_proto::{
    peer::v1::{
        AppendBatch, QueueCall, QueueReply, queue_call::Operation, queues_client::QueuesClient,
    },
    v1,
};
use tokio::time::{Instant, sleep};

use super::STATE_POLL_INTERVAL;
use crate::{
    core::Core,
    error::{BrokerError, Outcome, Reason},
    queues::{QueueName, Settlement},
};

/// The time limit of an operation, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether an operation may succeed after a new leader or new metadata has arrived.
pub(super) fn is_transient(error: &BrokerError) -> bool {
    let is_full = matches!(error.reason, Reason::QueueFull | Reason::DiskFull);
    // Retention can delete records while they are being read.
    error.reason.is_retryable() && !is_full || error.reason == Reason::OffsetOutOfRange
}

/// Marks the errors of a repeated settlement. An earlier attempt may have settled the messages.
fn mark_indefinite(reply: &mut QueueReply) {
    for error in reply.settle_errors.values_mut() {
        error.set_outcome(v1::Outcome::Indefinite);
    }
}

/// The source of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchSource {
    /// The limits of the topic apply.
    Client,
    /// The batch contains copies of stored records, which must not be refused for their size.
    Forwarded,
}

/// Builds a batch. The offsets of the records are ignored.
pub(crate) fn build_batch<'a>(
    records: impl IntoIterator<Item = &'a Record>,
) -> Result<RecordBatch, BrokerError> {
    let mut builder = BatchBuilder::new(Compression::None);
    for record in records {
        let headers: Vec<_> = record
            .headers
            .iter()
            .map(|it| (it.key_str(), it.value.as_deref()))
            .collect();
        builder.append(
            record.timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
        );
    }
    Ok(builder.build()?)
}

impl Core {
    /// Sends an operation to the current leader once.
    pub(super) async fn try_on_leader(
        self: &Arc<Self>,
        name: &QueueName,
        partition: PartitionId,
        operation: Operation,
    ) -> Result<QueueReply, BrokerError> {
        let key = self.partition_key(name.topic.as_str(), partition.get())?;
        let result = match self.leader_of(key) {
            Some(leader) if leader == self.node => self.perform(name, partition, operation).await,
            leader => {
                let call = QueueCall {
                    queue: Some(name.into()),
                    partition: partition.get(),
                    operation: Some(operation),
                };
                let send = |channel| async {
                    QueuesClient::new(channel)
                        .max_decoding_message_size(usize::MAX)
                        .call(call)
                        .await
                };
                let reply = Box::pin(self.call_leader(key, leader, send)).await;
                reply.and_then(|mut reply| {
                    reply
                        .error
                        .take()
                        .map_or(Ok(reply), |error| Err(error.into()))
                })
            }
        };
        result.map_err(|error| match error.reason {
            // The leader has not applied the metadata that this node has.
            Reason::UnknownTopic | Reason::UnknownPartition => BrokerError {
                reason: Reason::NotLeader,
                ..error
            },
            _ => self.with_partition_name(key, error),
        })
    }

    /// Sends an operation to the leader of a partition, and retries it while the leader changes.
    ///
    /// # Errors
    /// Returns an error if the operation fails or the partition has no leader in time.
    pub(crate) fn on_leader<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
        operation: Operation,
    ) -> BoxFuture<'a, Result<QueueReply, BrokerError>> {
        Box::pin(async move {
            let deadline = Instant::now() + TIMEOUT;
            let is_idempotent =
                !matches!(operation, Operation::Append(_) | Operation::Purge(false));
            let mut outcome = Outcome::Definite;
            loop {
                let error = match self.try_on_leader(name, partition, operation.clone()).await {
                    Ok(mut reply) => {
                        if outcome == Outcome::Indefinite {
                            mark_indefinite(&mut reply);
                        }
                        return Ok(reply);
                    }
                    Err(error) => error,
                };
                if error.outcome == Outcome::Indefinite {
                    outcome = Outcome::Indefinite;
                }
                let is_safe = is_idempotent || outcome == Outcome::Definite;
                if !is_transient(&error)
                    || !is_safe
                    || Instant::now() >= deadline
                    || self.stop.is_cancelled()
                {
                    return Err(BrokerError { outcome, ..error });
                }
                sleep(STATE_POLL_INTERVAL).await;
            }
        })
    }

    /// Appends a batch to a partition that any node may lead. Returns the offset of its first
    /// record.
    ///
    /// # Errors
    /// Returns an error if the batch is rejected or its outcome is unknown.
    pub(crate) async fn append_anywhere(
        self: &Arc<Self>,
        topic: &TopicName,
        partition: PartitionId,
        batch: RecordBatch,
        source: BatchSource,
    ) -> Result<Offset, BrokerError> {
        let append = Operation::Append(AppendBatch {
            batch: batch.into_bytes(),
            is_forwarded: source == BatchSource::Forwarded,
        });
        let reply = self
            .on_leader(&QueueName::new(topic.as_str(), "")?, partition, append)
            .await?;
        Ok(Offset::new(reply.base_offset))
    }

    /// Settles deliveries in any partitions. Returns one result for each, in the same order.
    pub(crate) async fn settle(
        self: &Arc<Self>,
        name: &QueueName,
        member: &MemberId,
        settlements: Vec<Settlement>,
    ) -> Vec<Result<(), BrokerError>> {
        let mut results: Vec<_> = settlements.iter().map(Settlement::check).collect();
        let mut by_partition = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for (index, settlement) in settlements
            .into_iter()
            .enumerate()
            .filter(|(index, _)| results[*index].is_ok())
        {
            let (indexes, settlements) = by_partition
                .entry(settlement.receipt.partition)
                .or_default();
            indexes.push(index);
            settlements.push(settlement.into());
        }
        let settling =
            by_partition
                .into_iter()
                .map(|(partition, (indexes, settlements))| async move {
                    let request = v1::SettleRequest {
                        queue: None,
                        member_id: member.as_str().to_owned(),
                        settlements,
                    };
                    (
                        indexes,
                        self.on_leader(name, partition, Operation::Settle(request))
                            .await,
                    )
                });
        for (indexes, mut reply) in join_all(settling).await {
            for (position, index) in (0..).zip(indexes) {
                results[index] = match &mut reply {
                    Ok(reply) => reply
                        .settle_errors
                        .remove(&position)
                        .map_or(Ok(()), |error| Err(error.into())),
                    Err(error) => Err(error.clone()),
                };
            }
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_a_repeated_settlement_are_indefinite() {
        let refused = BrokerError::new(Reason::NotLocked, "the message is not locked");
        let mut reply = QueueReply {
            settle_errors: [(0, refused.into())].into(),
            ..QueueReply::default()
        };
        mark_indefinite(&mut reply);
        let error = BrokerError::from(reply.settle_errors.remove(&0).unwrap());
        assert_eq!(error.reason, Reason::NotLocked);
        assert_eq!(error.outcome, Outcome::Indefinite);
    }
}
