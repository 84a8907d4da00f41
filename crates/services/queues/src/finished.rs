//! Lists and finishes messages by their offsets, for tools that read a queue's topic as a log.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_coordinator::{group::GroupId, queue::OffsetRange};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, PartitionId};

use crate::{
    led::LedQueue,
    messages::{Finished, QueueName},
    operations::{ListFinished, Remove},
    queues::Queues,
};

const MAX_RANGES: usize = 1000;

impl Queues {
    pub fn list_finished<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
    ) -> BoxFuture<'a, Result<Finished, BrokerError>> {
        Box::pin(async move {
            let group = &name.group;
            self.on_leader_of(&name.topic, partition, ListFinished { group })
                .await
        })
    }

    /// Returns the number of messages that were unfinished.
    pub fn remove_messages<'a>(
        self: &'a Arc<Self>,
        name: &'a QueueName,
        partition: PartitionId,
        ranges: &'a [OffsetRange],
    ) -> BoxFuture<'a, Result<u64, BrokerError>> {
        Box::pin(async move {
            if ranges.len() > MAX_RANGES || ranges.iter().any(|it| it.is_empty()) {
                let message = format!(
                    "the ranges are invalid: give at most {MAX_RANGES}, each with a message"
                );
                return Err(BrokerError::new(Reason::InvalidRequest, message));
            }
            let group = &name.group;
            self.on_leader_of(&name.topic, partition, Remove { group, ranges })
                .await
        })
    }
}

impl LedQueue<'_> {
    pub(crate) async fn finished(&self, group: &GroupId) -> Result<Finished, BrokerError> {
        let own = group.clone();
        let listing = self.queue.call(move |queues, _, _| queues.finished(&own));
        Ok(Finished {
            ranges: listing.await??,
            high_watermark: self.high_watermark(),
        })
    }

    pub(crate) async fn remove_ranges(
        &self,
        group: &GroupId,
        ranges: &[OffsetRange],
    ) -> Result<u64, BrokerError> {
        let stored = OffsetRange::new(Offset::ZERO, self.high_watermark());
        let ranges = ranges.iter().map(|it| it.intersection(stored));
        let ranges: Vec<_> = ranges.filter(|it| !it.is_empty()).collect();
        let last = ranges.iter().map(|it| it.end).max().unwrap_or_default();
        self.catch_up(group).await?;
        let removing = self.remove(group, move |queues, now, group, effects| {
            for range in ranges {
                // The end of a new record would also finish all new records before it.
                if range.first > queues.describe(group)?.next {
                    break;
                }
                queues.purge(now, group, range, effects)?;
            }
            Ok(())
        });
        let (removed, own) = (removing.await?, group.clone());
        let describing = self
            .queue
            .prepare(move |queues, _, _| queues.describe(&own));
        let next = describing.await??.next;
        if next < last {
            let message = format!(
                "queue {group} keeps its messages from offset {next} on, because it has not scanned them: finish earlier messages first"
            );
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
        Ok(removed)
    }
}
