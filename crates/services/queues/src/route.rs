//! Runs operations on the leaders of partitions, and retries them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::MemberId,
    queue::{PendingRecords, QueueError, Settlement},
};
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{Offset, PartitionId, PartitionKey, RecordBatch, TopicName};

use crate::{
    messages::{
        BatchSource, QueueMember, QueueMessage, QueueName, check_lock_duration, check_settlement,
    },
    operations::{Append, Claim, ListPending, Operation, Place, Settle},
    peer::Remote,
    queues::Queues,
    retry::{Attempts, is_state_unavailable, is_transient},
};

/// The time limit of an operation, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Queues {
    /// Performs an operation on this node. Waits for at most `limit` until the node also leads the
    /// state partition.
    pub(crate) async fn on_this_node<O: Operation>(
        self: &Arc<Self>,
        at: Place<'_>,
        operation: &O,
        limit: Duration,
    ) -> Result<O::Reply, BrokerError> {
        let mut attempts = Attempts::new(limit, false, is_state_unavailable);
        loop {
            match operation.perform(self, at).await {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    attempts
                        .failed(error, self.node.stop.is_cancelled())
                        .await?
                }
            }
        }
    }

    /// Sends an operation to the current leader once.
    pub(crate) async fn try_on_leader<O: Remote>(
        self: &Arc<Self>,
        at: Place<'_>,
        operation: &O,
    ) -> Result<O::Reply, BrokerError> {
        let key = self.node.partition_key(at.topic, at.partition.get())?;
        let result = match self.node.leader_of(key) {
            Some(leader) if leader == self.node.id => operation.perform(self, at).await,
            leader => self.on_peer(key, leader, at, operation).await,
        };
        result.map_err(|error| self.leader_error(key, error))
    }

    fn leader_error(&self, key: PartitionKey, error: BrokerError) -> BrokerError {
        match error.reason {
            // The leader has not applied the metadata that this node has.
            Reason::UnknownTopic | Reason::UnknownPartition => BrokerError {
                reason: Reason::NotLeader,
                ..error
            },
            _ => self.node.with_partition_name(key, error),
        }
    }

    /// Sends an operation to the leader of a partition, and retries it while the leader changes.
    ///
    /// # Errors
    /// Returns an error if the operation fails or the partition has no leader in time.
    pub(crate) async fn on_leader<O: Remote>(
        self: &Arc<Self>,
        at: Place<'_>,
        operation: O,
    ) -> Result<O::Reply, BrokerError> {
        let mut attempts = Attempts::new(TIMEOUT, O::IS_IDEMPOTENT, is_transient);
        loop {
            match self.try_on_leader(at, &operation).await {
                Ok(reply) if attempts.outcome == Outcome::Definite => return Ok(reply),
                Ok(reply) => return Ok(O::after_unknown_attempt(reply)),
                Err(error) => {
                    attempts
                        .failed(error, self.node.stop.is_cancelled())
                        .await?
                }
            }
        }
    }

    /// Appends a batch to a partition that any node may lead. Returns the offset of its first
    /// record.
    ///
    /// # Errors
    /// Returns an error if the batch is rejected or its outcome is unknown.
    pub fn append_anywhere<'a>(
        self: &'a Arc<Self>,
        topic: &'a TopicName,
        partition: PartitionId,
        batch: RecordBatch,
        source: BatchSource,
    ) -> BoxFuture<'a, Result<Offset, BrokerError>> {
        let batch = batch.into_bytes();
        Box::pin(self.on_leader(Place::new(topic, partition), Append { batch, source }))
    }

    /// Settles deliveries in any partitions. Returns one result for each, in the same order.
    pub fn settle<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        member: &'a MemberId,
        settlements: Vec<Settlement>,
    ) -> BoxFuture<'a, Vec<Result<(), BrokerError>>> {
        let mut results: Vec<_> = settlements.iter().map(check_settlement).collect();
        let mut by_partition = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        let numbered = settlements.into_iter().enumerate();
        for (index, settlement) in numbered.filter(|(index, _)| results[*index].is_ok()) {
            let (indexes, settlements) = by_partition
                .entry(settlement.receipt.partition)
                .or_default();
            indexes.push(index);
            settlements.push(settlement);
        }
        let settling =
            by_partition
                .into_iter()
                .map(move |(partition, (indexes, settlements))| async move {
                    let settle = Settle {
                        group: &name.group,
                        member,
                        settlements: settlements.into(),
                    };
                    (
                        indexes,
                        self.on_leader(Place::new(&name.topic, partition), settle)
                            .await,
                    )
                });
        Box::pin(async move {
            for (indexes, reply) in join_all(settling).await {
                let replies = reply.unwrap_or_else(|error| vec![Err(error); indexes.len()]);
                for (index, result) in indexes.into_iter().zip(replies) {
                    results[index] = result;
                }
            }
            results
        })
    }

    /// Lists the unfinished messages of a partition from an offset on.
    pub fn list_pending<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'a, Result<Vec<PendingRecords>, BrokerError>> {
        let group = &name.group;
        Box::pin(self.on_leader(
            Place::new(&name.topic, partition),
            ListPending { group, from },
        ))
    }

    /// Locks an unfinished message for a member, even if another member holds it.
    pub fn claim<'a>(
        self: &'a Arc<Self>,
        member: &'a QueueMember,
        partition: PartitionId,
        offset: Offset,
    ) -> BoxFuture<'a, Result<QueueMessage, BrokerError>> {
        Box::pin(async move {
            check_lock_duration(member.lock_duration)?;
            let at = Place::new(&member.queue.topic, partition);
            let claimed = self.on_leader(at, Claim { member, offset }).await?;
            Ok(claimed.ok_or(QueueError::NotPending(offset))?)
        })
    }
}
