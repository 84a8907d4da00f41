//! Finds the records that have expired by their own timestamps.
//!
//! A segment ages from its first append. That would give the records which a mirror has copied from
//! Kafka a second life.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_model::{Offset, TimestampMs, batch::BatchHeader};
use quipu_storage::ReadError;

use super::Partition;

/// A quiet partition is trimmed so many times in the lifetime of a segment.
const TRIMS_PER_LIFETIME: i64 = 4;

impl Partition {
    /// Returns the offset up to which Kafka would have deleted the records before `end`, if those
    /// before `cutoff` have expired and its segments span at most `lifetime`.
    ///
    /// Kafka deletes whole segments, so this rounds down to one of ours. One of ours can hold the
    /// records of many lifetimes, which then go when even the longest segment would have expired.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub fn expired_before(
        &self,
        end: Offset,
        (cutoff, lifetime): (TimestampMs, Duration),
    ) -> BoxFuture<'_, Result<Offset, ReadError>> {
        Box::pin(async move {
            let (start, end) = (self.start_offset(), end.min(self.last_stable_offset()));
            let first_since = async |time: i64| -> Result<Offset, ReadError> {
                let found = self
                    .offset_for_timestamp(TimestampMs::new(time.max(0)))
                    .await?;
                Ok(found.map_or(end, |it| it.offset.min(end)))
            };
            let mut point = first_since(cutoff.get()).await?;
            if start < point && point < end {
                let lifetime = i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX);
                let step = (lifetime / TRIMS_PER_LIFETIME).max(1);
                let certain =
                    first_since(cutoff.get().saturating_sub(lifetime) / step * step).await?;
                point = certain.max(self.log().segment_start(point).unwrap_or_default());
            }
            if point <= start {
                return Ok(start);
            }
            // Records without a timestamp age from their arrival, also in Kafka.
            let last = self.read(Offset::new(point.get() - 1), 1).await?;
            let is_dated = |it: BatchHeader| it.record_count == 0 || it.max_timestamp.get() >= 0;
            Ok(if BatchHeader::parse(&last.bytes).is_ok_and(is_dated) {
                point
            } else {
                start
            })
        })
    }
}
