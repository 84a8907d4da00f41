//! Keeps the [`Recollection`] of a log up to date, and answers from it.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quipu_model::{
    Offset, Position, TimestampMs,
    batch::{BatchError, split_batches},
};

use super::{
    PartitionLog,
    core::LogCore,
    epochs::max_timestamp_from,
    recollection::{GoneTimes, Recollection, Tombstones},
    segment::Segment,
    time_spans::TimeEnd,
};

impl LogCore {
    /// Returns the recollection for a checkpoint. It is empty if its absence says the same.
    pub(super) fn stored_recollection(&self) -> Bytes {
        let is_plain = !self.remote.is_used() && self.segments().all(|it| it.generation() == 0);
        match is_plain && self.recollection == Recollection::default() {
            true => Bytes::new(),
            false => self.recollection.encode(),
        }
    }

    /// Notes the segments that a trim has removed, unless their records stay in the bucket.
    pub(super) fn note_trimmed(&mut self, removed: &[Arc<Segment>]) {
        let start = self.log_start();
        for segment in removed.iter().filter(|it| it.next_offset() <= start) {
            // A replay has not checked such a segment yet, so it does not know its timestamps.
            let newest = match self.is_replaying && !segment.is_sealed() {
                true => max_timestamp_from(segment, Position::default(), segment.base, start).ok(),
                false => Some(segment.max_timestamp()),
            };
            if let Some(newest) = newest {
                (self.recollection).note_deleted(segment.next_offset(), newest);
            }
        }
        self.recollection.spans.keep(start..self.end_offset);
    }
}

impl PartitionLog {
    pub fn tombstones(&self) -> Tombstones {
        let core = &self.inner.lock().core;
        let known = &core.recollection;
        let unknown_before = match core.config.cleanup.compact {
            true => known.unknown_before.max(core.remote.adopted_end()),
            false => Offset::ZERO,
        };
        Tombstones {
            applied_before: (core.compacted_to.max(known.tombstones_before)).max(unknown_before),
            removed_before: known.tombstones_before,
            unknown_before,
        }
    }

    /// Returns an offset that no compaction has looked past, including a pass that still runs.
    pub fn compaction_horizon(&self) -> Offset {
        let core = &self.inner.lock().core;
        match (core.config.cleanup.compact, &core.active) {
            (true, Some(active)) => active.segment.base,
            (true, None) => core.end_offset,
            (false, _) => core.compacted_to,
        }
    }

    pub fn gone_times(&self) -> GoneTimes {
        let core = &self.inner.lock().core;
        let start = core.log_start();
        let first = match core.is_evicted(start) {
            true => core.remote.objects().first().map(|it| it.base),
            false => core.segments().next().map(|it| it.base),
        };
        let stored_from = first.map_or(start, |it| it.min(start));
        GoneTimes {
            newest: core.recollection.newest_gone,
            stored_from,
            is_incomplete: core.recollection.deleted_before < stored_from,
        }
    }

    /// Bounds the last record in `offsets` that is older than `time`.
    pub fn time_end(&self, time: TimestampMs, offsets: Range<Offset>) -> TimeEnd {
        let core = &self.inner.lock().core;
        core.recollection.spans.end_before(time, offsets)
    }

    /// Notes the timestamps of the committed batches that a read from `from` has returned. Only a
    /// leader knows them at the append, because only it reads the records. Blocks.
    ///
    /// # Errors
    /// Returns an error if a batch is invalid.
    pub fn learn_times(&self, mut from: Offset, batches: Bytes) -> Result<(), BatchError> {
        for batch in split_batches(batches) {
            let batch = batch?;
            let (times, next) = (batch.read_timestamps()?, batch.header().next_offset());
            let mut inner = self.inner.lock();
            inner.core.recollection.spans.add(from..next, times);
            inner.is_captured = false;
            from = next;
        }
        Ok(())
    }
}
