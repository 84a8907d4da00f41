//! Runs operations on the leaders of partitions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::MemberId,
    queue::{PendingRecords, QueueError, Settlement, Stamp},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, PartitionId, PartitionKey, TopicName};
use tokio::time::Instant;

use crate::{
    messages::{QueueMember, QueueMessage, QueueName, check_lock_duration, check_settlement},
    operations::{Claim, ListPending, Operation, Settle},
    peer::QueueCall,
    queues::Queues,
};

/// The time limit of an operation, including retries.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

impl Queues {
    /// Sends an operation to the leader of a partition, and retries it while the leader changes.
    ///
    /// # Errors
    /// Returns an error if the operation fails, if the topic was deleted, or if the partition has
    /// no leader in time.
    pub(crate) fn on_leader<'a, O: Operation + 'a>(
        self: &'a Arc<Self>,
        key: PartitionKey,
        operation: O,
    ) -> BoxFuture<'a, Result<O::Reply, BrokerError>> {
        self.node
            .on_leader(key, QueueCall(self, operation), Instant::now() + TIMEOUT)
    }

    /// Like [`Queues::on_leader`], for the topic that has a name at present.
    pub(crate) fn on_leader_of<'a, O: Operation + 'a>(
        self: &'a Arc<Self>,
        topic: &TopicName,
        partition: PartitionId,
        operation: O,
    ) -> BoxFuture<'a, Result<O::Reply, BrokerError>> {
        let key = self.node.partition_key(topic.as_str(), partition.get());
        Box::pin(async move { self.on_leader(key?, operation).await })
    }

    /// Returns the partition that has issued a receipt, unless another topic has taken its name.
    fn issuer(
        &self,
        topic: &TopicName,
        (partition, stamp): (PartitionId, Option<Stamp>),
    ) -> Result<PartitionKey, BrokerError> {
        let key = self.node.partition_key(topic.as_str(), partition.get())?;
        if stamp.is_some_and(|it| it != Stamp::of(key.topic)) {
            let message = format!(
                "topic {topic} was deleted and created again, and the receipt belongs to the other one: continue with the next message"
            );
            return Err(BrokerError::new(Reason::UnknownTopic, message));
        }
        Ok(key)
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
            let receipt = settlement.receipt;
            let (indexes, settlements) = by_partition
                .entry((receipt.partition, receipt.stamp))
                .or_default();
            indexes.push(index);
            settlements.push(settlement);
        }
        let settling =
            by_partition
                .into_iter()
                .map(move |(origin, (indexes, settlements))| async move {
                    let settle = Settle {
                        group: &name.group,
                        member,
                        settlements: settlements.into(),
                    };
                    match self.issuer(&name.topic, origin) {
                        Ok(key) => (indexes, self.on_leader(key, settle).await),
                        Err(error) => (indexes, Err(error)),
                    }
                });
        Box::pin(async move {
            for (indexes, reply) in join_all(settling).await {
                for (place, index) in indexes.into_iter().enumerate() {
                    let error = reply
                        .as_ref()
                        .map_or_else(Some, |errors| errors.get(&place));
                    results[index] = error.cloned().map_or(Ok(()), Err);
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
        self.on_leader_of(&name.topic, partition, ListPending { group, from })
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
            let claim = Claim { member, offset };
            let claimed = self
                .on_leader_of(&member.queue.topic, partition, claim)
                .await?;
            Ok(claimed.ok_or(QueueError::NotPending(offset))?)
        })
    }
}
