//! Decides which uploaded segments leave the disk, and which evicted records have expired.

use quipu_model::{Offset, TimestampMs};

use super::{PartitionLog, RetentionPolicy, core::LogCore, segment::Segment};

/// An eviction waits for the check of its objects, so a large backlog leaves the disk in steps.
const MAX_EVICTED_SEGMENTS: usize = 256;

/// How urgently a disk needs space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPressure {
    /// Only `local.retention.*` evicts.
    None,
    /// A replica evicts the oldest quarter of its uploaded segments.
    High,
    /// A replica evicts all uploaded segments.
    Critical,
}

impl PartitionLog {
    /// Returns whether a segment can leave the disk once it is uploaded.
    pub fn has_evictable_segment(&self, stable: Offset) -> bool {
        let core = &self.inner.lock().core;
        let oldest = core.closed.first();
        core.config.remote.is_tiered && oldest.is_some_and(|it| it.segment.next_offset() <= stable)
    }

    /// Returns the offset up to which this replica may evict segments, if there are any.
    pub fn eviction_point(&self, pressure: DiskPressure, now: TimestampMs) -> Option<Offset> {
        let core = &self.inner.lock().core;
        let config = core.config.remote;
        let uploaded = core
            .closed
            .partition_point(|it| it.segment.next_offset() <= core.remote.end());
        let forced = match pressure {
            _ if !config.is_tiered => return None,
            DiskPressure::None => 0,
            DiskPressure::High => uploaded.div_ceil(4),
            DiskPressure::Critical => uploaded,
        };
        let (mut bytes, mut point) = (core.size_bytes(), None);
        let candidates = &core.closed[..uploaded.min(MAX_EVICTED_SEGMENTS)];
        for (at, closed) in candidates.iter().enumerate() {
            let next = closed.segment.next_offset();
            bytes -= closed.segment.len();
            let is_due = is_older(
                core.max_timestamp_ms(at, now),
                config.local_retention_ms,
                now,
            ) || config
                .local_retention_bytes
                .is_some_and(|most| bytes >= most);
            if at >= forced && !is_due {
                break;
            }
            point = Some(next);
        }
        point
    }
}

impl LogCore {
    /// Returns the first offset that another replica has to copy.
    pub(super) fn copied_start(&self) -> Offset {
        let uploaded = self.remote.end();
        let boundary = self
            .segment_at(uploaded)
            .filter(|_| self.config.remote.is_tiered);
        boundary
            .map_or(Offset::ZERO, |it| it.base)
            .max(self.local_start())
    }

    /// Returns whether compaction must leave a segment as it is. It could otherwise remove a
    /// tombstone that the bucket lacks.
    pub(super) fn awaits_upload(&self, segment: &Segment) -> bool {
        self.config.remote.is_uploaded && segment.next_offset() > self.remote.end()
    }

    /// Returns how long compaction keeps a tombstone. Its key can have a record that is only in the
    /// bucket, where compaction does not remove it.
    pub(super) fn delete_retention_ms(&self) -> u64 {
        match self.log_start() < self.local_start() {
            true => u64::MAX,
            false => self.config.delete_retention_ms,
        }
    }

    /// Returns the offset up to which retention deletes evicted records, and whether that includes
    /// all of them. Each offset counts once, although it can be in both tiers.
    pub(super) fn evicted_retention_point(
        &self,
        policy: RetentionPolicy,
        now: TimestampMs,
    ) -> (Option<Offset>, bool) {
        let local_start = self.local_start();
        if self.log_start() == local_start {
            return (None, true);
        }
        let pending = self.segments().filter(|it| it.base >= self.remote.end());
        let mut bytes = self.remote.data_bytes() + pending.map(|it| it.len()).sum::<u64>();
        let mut point = None;
        for object in self
            .remote
            .objects()
            .iter()
            .take_while(|it| it.base < local_start)
        {
            let next = object.next.min(local_start);
            bytes -= u64::from(object.data_bytes);
            // Both sizes are lower bounds for what remains, so nothing is deleted early.
            let remaining = bytes.max(self.size_bytes());
            let has_expired = is_older(object.aged_from.get(), policy.max_age_ms, now)
                || policy.max_bytes.is_some_and(|most| remaining >= most)
                || policy
                    .max_records
                    .is_some_and(|most| self.end_offset.since(next) >= most);
            if !has_expired {
                break;
            }
            point = Some(next);
        }
        (point, point == Some(local_start))
    }
}

fn is_older(time_ms: i64, limit_ms: Option<u64>, now: TimestampMs) -> bool {
    let age_ms = u64::try_from(now.get().saturating_sub(time_ms)).unwrap_or(0);
    limit_ms.is_some_and(|most| age_ms > most)
}
