//! Ends the messages of an SQS queue with their retention period. The log keeps them for longer,
//! because it deletes whole segments.

use quipu_coordinator::group::GroupId;
use quipu_metadata::BrokerError;
use quipu_model::{Offset, TimestampMs, batch::Record, headers};
use quipu_storage::io::Clock;

use crate::led::LedQueue;

/// A producer of another protocol chooses its timestamps, so they prove no age.
fn is_older(record: &Record, cutoff: TimestampMs) -> bool {
    record.timestamp < cutoff && headers::value(&record.headers, headers::SQS_ID).is_some()
}

impl LedQueue<'_> {
    /// Returns the timestamp of the oldest message that a group may deliver, if it has that limit.
    fn retention_cutoff(&self, group: &GroupId) -> Option<TimestampMs> {
        let (config, topic) = (self.queues.group_config(group), &self.topic.config);
        let applies = config.is_sqs_queue && config.queue.scans && !config.retains_unfinished;
        let period_ms = topic
            .retention_ms
            .filter(|_| applies && topic.cleanup.delete)?;
        let now = self.queues.node.clock.confirmed()?;
        Some(TimestampMs::new(
            now.get().saturating_sub_unsigned(period_ms),
        ))
    }

    /// Returns whether some of a group's next records are too old. It then finishes them, and all
    /// others that are known to be as old.
    pub(crate) async fn finish_outlived(
        &self,
        group: &GroupId,
        records: &[Record],
    ) -> Result<bool, BrokerError> {
        let Some(cutoff) = self.retention_cutoff(group) else {
            return Ok(false);
        };
        let outlived = records.iter().filter(|it| is_older(it, cutoff));
        let singles = Vec::from_iter(outlived.map(|it| it.offset));
        if singles.is_empty() {
            return Ok(false);
        }
        let end = Box::pin(self.outlived_end(group, cutoff)).await?;
        let group = group.clone();
        let purging = self.queue.call(move |queues, now, effects| {
            queues.purge_outlived(now, &group, end, &singles, effects)
        });
        purging.await??;
        Ok(true)
    }

    /// Like [`Self::finish_outlived`], for a group that no member may have asked.
    pub(crate) async fn finish_outlived_head(&self, group: &GroupId) -> Result<(), BrokerError> {
        if self.retention_cutoff(group).is_none() {
            return Ok(());
        }
        let (own, end) = (group.clone(), self.readable_end(group));
        let asking = self
            .queue
            .prepare(move |queues, _, _| queues.head(&own, end, 1));
        let head = asking.await?.unwrap_or_default();
        if !head.is_empty() {
            let read = self.read(group, &head, 0).await?;
            self.finish_outlived(group, &read.records).await?;
        }
        Ok(())
    }

    /// Returns an offset before which the log has only records that were stored before a time.
    async fn outlived_end(
        &self,
        group: &GroupId,
        cutoff: TimestampMs,
    ) -> Result<Offset, BrokerError> {
        let readable = self.readable_end(group);
        let fresh = self.data.offset_for_timestamp(cutoff).await?;
        let end = fresh.map_or(readable, |it| it.offset.min(readable));
        if end <= self.data.start_offset() {
            return Ok(Offset::ZERO);
        }
        let last = Offset::new(end.get() - 1);
        let record = self.queues.pages.record(None, &self.data, last).await?;
        Ok(match record.is_some_and(|it| is_older(&it, cutoff)) {
            true => end,
            false => Offset::ZERO,
        })
    }
}
