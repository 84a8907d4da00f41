//! Lists and finishes the messages of a queue by their offsets.

use futures::future::BoxFuture;
use quipu_coordinator::queue::OffsetRange;
use quipu_metadata::BrokerError;
use quipu_model::{PartitionId, acl::Operation};
use quipu_queues::QueueName;

use super::queues::QueueCalls;

impl<'a> QueueCalls<'a> {
    /// Returns the offsets that a queue does not deliver any more, in ascending order.
    ///
    /// # Errors
    /// Returns an error if the partition is unknown or unavailable.
    pub fn list_finished(
        self,
        queue: &'a QueueName,
        partition: PartitionId,
    ) -> BoxFuture<'a, Result<Vec<OffsetRange>, BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_queue(Operation::Describe, queue)?;
            let finished = services.queues.list_finished(queue, partition).await?;
            Ok(finished.ranges)
        })
    }

    /// Finishes up to 1,000 ranges of messages without a delivery, and returns their number.
    ///
    /// # Errors
    /// Returns an error if the partition is unavailable, or has not scanned earlier messages.
    pub fn remove_messages(
        self,
        queue: &'a QueueName,
        partition: PartitionId,
        ranges: &'a [OffsetRange],
    ) -> BoxFuture<'a, Result<u64, BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_queue(Operation::Read, queue)?;
            let removed = services
                .queues
                .remove_messages(queue, partition, ranges)
                .await?;
            if removed > 0 {
                let (group, topic) = (queue.group.as_str(), &queue.topic);
                let change = format!("removed {removed} messages from queue {group:?} of {topic}");
                self.session.caller().audit_change(change);
            }
            Ok(removed)
        })
    }
}
