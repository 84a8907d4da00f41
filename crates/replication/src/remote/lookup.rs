//! Looks up evicted records by time.

use quipu_model::{Offset, RecordBatch, TimestampMs};
use quipu_remote::{BucketError, batch_places};
use quipu_storage::{ReadError, Tiers, TimestampedOffset};

use super::read::ObjectReader;
use crate::Partition;

impl Partition {
    /// Runs a search of both tiers again if an eviction has moved records between them meanwhile.
    pub(crate) async fn search_tiers<T, F: Future<Output = Result<T, ReadError>>>(
        &self,
        search: impl Fn(Tiers) -> F,
    ) -> Result<T, ReadError> {
        loop {
            let tiers = self.tiers();
            let (key, offset) = (self.key(), tiers.local_start);
            if tiers.log_start < offset && tiers.remote.end() < offset {
                return Err(ReadError::Evicted {
                    key,
                    offset: tiers.remote.end(),
                });
            }
            let found = search(tiers).await?;
            let after = self.tiers();
            if after.local_start == offset || after.local_start == after.log_start {
                return Ok(found);
            }
        }
    }

    /// Returns the first evicted record from an offset on whose timestamp is not before
    /// `timestamp`.
    pub(crate) async fn find_evicted(
        &self,
        tiers: &Tiers,
        timestamp: TimestampMs,
        from: Offset,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        let key = self.key();
        let found = self.search_objects(tiers, timestamp, from).await;
        found.map_err(|error| ReadError::Bucket { key, error })
    }

    /// Returns the first evicted record with the greatest timestamp, unless `local` is newer.
    pub(crate) async fn newest_evicted(
        &self,
        tiers: &Tiers,
        local: Option<TimestampedOffset>,
    ) -> Result<Option<TimestampedOffset>, ReadError> {
        let objects = tiers.remote.objects().iter();
        let evicted = objects.take_while(|it| it.base.max(tiers.log_start) < tiers.local_start);
        // The greatest timestamp of the first object can belong to a deleted record.
        let whole = evicted.skip_while(|it| it.base < tiers.log_start);
        let known = whole
            .map(|it| it.max_timestamp)
            .chain(local.map(|it| it.timestamp))
            .max();
        let (mut timestamp, mut newest) = (known.unwrap_or(TimestampMs::NONE), None);
        let limit = tiers.remote.objects().first().map(|it| it.max_timestamp);
        if let Some(limit) = limit.filter(|it| *it > timestamp)
            && let Some(found) = self.find_evicted(tiers, limit, tiers.log_start).await?
        {
            return Ok(Some(found));
        }
        while let Some(found) = self.find_evicted(tiers, timestamp, tiers.log_start).await? {
            newest = Some(found);
            match found.timestamp.get().checked_add(1) {
                Some(later) => timestamp = TimestampMs::new(later),
                None => break,
            }
        }
        Ok(newest)
    }

    async fn search_objects(
        &self,
        tiers: &Tiers,
        timestamp: TimestampMs,
        from: Offset,
    ) -> Result<Option<TimestampedOffset>, BucketError> {
        let wanted = from..tiers.local_start;
        let objects = tiers.remote.objects_from(from).iter();
        let evicted = objects.take_while(|it| !wanted.is_empty() && it.base < wanted.end);
        for object in evicted.filter(|it| it.max_timestamp >= timestamp) {
            let reader = ObjectReader::new(self, &tiers.remote)?;
            let footer = reader.footer(object).await?;
            let corrupt = |error| BucketError::corrupt(&object.name(), error);
            for (number, block) in footer.blocks.iter().enumerate() {
                if block.max_timestamp < timestamp || block.next <= wanted.start {
                    continue;
                }
                let bytes = reader.block(object, number, block).await?;
                for (header, place) in batch_places(&bytes) {
                    if header.is_control() || header.max_timestamp < timestamp {
                        continue;
                    }
                    let batch = RecordBatch::from_bytes(bytes.slice(place)).map_err(corrupt)?;
                    let mut first = None;
                    let visited = batch.visit_times(|offset, time| {
                        if time >= timestamp && offset >= wanted.start {
                            first.get_or_insert(TimestampedOffset {
                                offset,
                                timestamp: time,
                            });
                        }
                    });
                    if let Some(first) = first {
                        return Ok(wanted.contains(&first.offset).then_some(first));
                    }
                    visited.map_err(corrupt)?;
                }
            }
        }
        Ok(None)
    }
}
