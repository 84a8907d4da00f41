//! Purges queues. An AMQP queue keeps its locked and its delayed messages, so its purge must scan
//! the whole backlog.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::{
    Now,
    group::GroupId,
    queue::{Effects, OffsetRange, QueueCoordinator, QueueError},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Isolation, Offset, PartitionId, PartitionKey};
use tokio::time::Instant;

use crate::{
    acquire::MAX_TAKE_BYTES, inspect::delivery_time, led::LedQueue, lengths::unfinished,
    messages::QueueName, operations::Purge, queues::Queues, router::Discarded,
};

/// The time after which a leader lets the caller resume a purge, so that no call times out.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

impl Queues {
    /// Returns the number of waiting messages that it has removed.
    pub async fn purge_queue(self: &Arc<Self>, name: &QueueName) -> Result<u64, BrokerError> {
        let before = self.queue_length(name).await?;
        let (topic, group) = (self.queue_topic(name)?, &name.group);
        let ends = self
            .in_all_partitions(&topic, &|_| Purge { group, end: None })
            .await?;
        for (partition, end) in (0..).zip(ends) {
            if let Some(end) = end {
                let key = topic.key(PartitionId::new(partition));
                self.purge_before(key, group, end).await?;
            }
        }
        // Delayed messages count as waiting until they are scanned.
        let after = self.queue_length(name).await.unwrap_or(before);
        Ok(before
            .waiting
            .saturating_sub(after.delayed.saturating_sub(before.delayed)))
    }

    /// Finishes the messages of a partition before an offset.
    pub async fn purge_before(
        self: &Arc<Self>,
        key: PartitionKey,
        group: &GroupId,
        end: Offset,
    ) -> Result<(), BrokerError> {
        let mut end = Some(end);
        while end.is_some() {
            end = self.on_leader(key, Purge { group, end }).await?;
        }
        Ok(())
    }
}

impl LedQueue<'_> {
    /// Finishes the messages before `end`, or all. Returns that end if messages remain.
    pub(crate) async fn purge(
        &self,
        group: &GroupId,
        end: Option<Offset>,
    ) -> Result<Option<Offset>, BrokerError> {
        let end = end
            .unwrap_or(Offset::new(u64::MAX))
            .min(self.high_watermark());
        let config = self.queues.group_config(group);
        if !config.queue.follows_amqp {
            let all = OffsetRange::new(Offset::ZERO, end);
            let purging = self.remove(group, move |queues, now, group, effects| {
                queues.purge(now, group, all, effects)
            });
            return purging.await.map(|_| None);
        }
        let readable = end.min(self.readable_end(group));
        self.check_undelayed(group, OffsetRange::new(readable, end))
            .await?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let is_scanned = self.catch_up_to(group, readable).await?;
            let purging = self.remove(group, move |queues, now, group, effects| {
                queues.purge_waiting(now, group, end, effects)
            });
            if purging.await? == 0 && is_scanned {
                break;
            } else if Instant::now() >= deadline {
                return Ok(Some(end));
            }
        }
        let max = self.queues.limits.memory.max_bytes();
        let purging = self.remove(group, move |queues, now, group, effects| {
            let next = queues.describe(group)?.next;
            match config.queue.scans && next < readable {
                true => Err(QueueError::OutOfMemory { max }),
                false => queues.purge(now, group, OffsetRange::new(next, end.max(next)), effects),
            }
        });
        purging.await.map(|_| None)
    }

    /// Applies an event that removes messages, counts them, and returns their number.
    pub(crate) async fn remove(
        &self,
        group: &GroupId,
        event: impl FnOnce(&mut QueueCoordinator, Now, &GroupId, &mut Effects) -> Result<(), QueueError>
        + Send
        + 'static,
    ) -> Result<u64, BrokerError> {
        let (own, end) = (group.clone(), self.high_watermark());
        let removing = self.queue.answer(move |queues, now, effects| {
            let before = unfinished(queues, &own, end);
            event(queues, now, &own, effects)
                .map(|()| before.saturating_sub(unfinished(queues, &own, end)))
        });
        let removed = match removing.await? {
            Err(QueueError::UnknownGroup(_)) => 0,
            removed => removed?,
        };
        self.note(group, Discarded::Purged(removed));
        Ok(removed)
    }

    /// Checks the records behind an open transaction. The group cannot scan them, so it can only
    /// remove all of them.
    async fn check_undelayed(
        &self,
        group: &GroupId,
        mut rest: OffsetRange,
    ) -> Result<(), BrokerError> {
        let (pages, now) = (&self.queues.pages, Some(self.queues.node.now()));
        while !rest.is_empty() {
            let read = pages
                .read(
                    &self.data,
                    Isolation::ReadUncommitted,
                    &[rest],
                    MAX_TAKE_BYTES,
                )
                .await?;
            if read.records.iter().any(|it| delivery_time(it) > now) {
                let message = format!(
                    "queue {group} has delayed messages behind an open transaction: purge it when `quipu txn list` shows that the transaction has ended"
                );
                return Err(BrokerError::new(Reason::GroupNotEmpty, message));
            }
            rest.first = read.ranges.last().map_or(rest.end, |it| it.end);
        }
        Ok(())
    }
}
