//! Finds the offsets of a range of times, on the disk and in the bucket.

use std::{io, time::Duration};

use futures::future::BoxFuture;
use quipu_model::{
    Offset, TimestampMs,
    batch::{BatchError, split_batches},
};
use quipu_storage::{ReadError, TimeEnd, TimestampedOffset, Tombstones};
use tokio::time::Instant;

use super::Partition;

/// The time for which one search reads records to learn their timestamps.
const MAX_LEARNING_TIME: Duration = Duration::from_secs(1);
const LEARNING_STEP_BYTES: usize = 1 << 20;

impl Partition {
    /// Returns what compaction has done to the tombstones of this replica.
    pub fn tombstones(&self) -> Tombstones {
        self.log().tombstones()
    }

    /// Returns when this replica has last stored a batch, or an estimate after a start.
    pub fn last_append(&self) -> Option<TimestampMs> {
        self.log().last_append()
    }

    /// Returns the first committed record whose timestamp is not before `timestamp`.
    pub fn offset_for_timestamp(
        &self,
        timestamp: TimestampMs,
    ) -> BoxFuture<'_, Result<Option<TimestampedOffset>, ReadError>> {
        Box::pin(self.find_time(timestamp, None))
    }

    /// Returns whether a deleted record or a removed tombstone can have this timestamp or a later
    /// one.
    ///
    /// If the timestamps of the deleted records are unknown, they count as no newer than the first
    /// remaining record.
    pub fn has_lost_since(&self, time: TimestampMs) -> BoxFuture<'_, Result<bool, ReadError>> {
        Box::pin(async move {
            let start = self.start_offset();
            let stored_from = self.log().gone_times().stored_from;
            let found = self.find_time(time, Some(stored_from)).await?;
            // A deletion during the search is in this result.
            let gone = self.log().gone_times();
            if gone.newest >= time || found.is_some_and(|it| it.offset < start) {
                return Ok(true);
            }
            let any = TimestampMs::new(i64::MIN);
            Ok(gone.is_incomplete && found == self.find_time(any, Some(stored_from)).await?)
        })
    }

    /// Returns an offset up to `end` from which on no record is older than `time`. With ordered
    /// timestamps, this is the first such offset. Returns `None` if the search needs more time. The
    /// next call continues it.
    pub fn end_before_time(
        &self,
        time: TimestampMs,
        end: Offset,
    ) -> BoxFuture<'_, Result<Option<Offset>, ReadError>> {
        Box::pin(async move {
            let deadline = Instant::now() + MAX_LEARNING_TIME;
            let first = self.find_time(time, None).await?;
            let Some(first) = first.map(|it| it.offset).filter(|it| *it < end) else {
                return Ok(Some(end));
            };
            loop {
                let found = match self.log().time_end(time, first..end) {
                    TimeEnd::At(offset) => offset,
                    TimeEnd::Within { offsets, bound } => {
                        let from = offsets.start.max(first);
                        match self.find_time(bound, Some(from)).await? {
                            Some(last) if last.offset < offsets.end => {
                                self.end_in_batch(time, last.offset).await?
                            }
                            _ => offsets.end,
                        }
                    }
                    TimeEnd::Unlearned(_) if Instant::now() > deadline => return Ok(None),
                    TimeEnd::Unlearned(offsets) if self.learn_times(offsets.start).await? => {
                        continue;
                    }
                    TimeEnd::Unlearned(offsets) => offsets.end,
                };
                return Ok(Some(found.clamp(first, end)));
            }
        })
    }

    /// Searches from an offset on, or else from the log start offset.
    async fn find_time(
        &self,
        time: TimestampMs,
        from: Option<Offset>,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        let up_to = self.inner.replica.high_watermark();
        self.search_tiers(|tiers| async move {
            let mut from = from.unwrap_or(tiers.log_start);
            if tiers.log_start < tiers.local_start {
                if let Some(found) = self.find_evicted(&tiers, time, from).await? {
                    return Ok(Some(found));
                }
                from = from.max(tiers.local_start);
            }
            self.blocking(move |log| log.find_time(time, from..up_to))
                .await
        })
        .await
    }

    /// Reads batches to note their timestamps. Returns `false` if there are none.
    async fn learn_times(&self, from: Offset) -> Result<bool, ReadError> {
        let batches = self.read(from, LEARNING_STEP_BYTES).await?.bytes;
        let has_batches = !batches.is_empty();
        let learning = self.blocking(move |log| Ok(log.learn_times(from, batches)));
        learning.await?.map_err(|it| self.batch_error(&it))?;
        Ok(has_batches)
    }

    /// Returns the offset after the last record before `time` in the batch at `offset`, or else the
    /// start of that batch.
    async fn end_in_batch(&self, time: TimestampMs, offset: Offset) -> Result<Offset, ReadError> {
        let batches = self.read(offset, 0).await?.bytes;
        let search = move || {
            let Some(batch) = split_batches(batches).next().transpose()? else {
                return Ok(offset);
            };
            let mut end = batch.header().base_offset;
            batch.visit_times(|offset, timestamp| {
                if timestamp < time {
                    end = offset.plus(1);
                }
            })?;
            Ok(end)
        };
        let found = self.blocking(move |_| Ok(search())).await?;
        found.map_err(|it| self.batch_error(&it))
    }

    /// The bytes match their checksums, so the batch was stored like this.
    fn batch_error(&self, error: &BatchError) -> ReadError {
        ReadError::Io {
            path: self.key().to_string().into(),
            error: io::Error::other(error.to_string()),
        }
    }
}
