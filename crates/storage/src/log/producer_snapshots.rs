//! The sources of the producer state: the snapshot at the start of the log, the snapshots of closed
//! segments, and the batches after them.
//!
//! Retention deletes batches, but the log must not forget what their producers have sent. A
//! producer that has lost the response resends its batch, and the batch must not be appended twice
//! only because retention has deleted the original. The snapshot at the start of the first segment
//! (or at the end of the log if there is no segment) is therefore part of the log's state. It is
//! replaced when segments are deleted.

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::{Offset, Position, TimestampMs};

use super::{
    core::{ClosedSegment, CoreError, LogCore},
    producers::ProducerTable,
    scan::BatchScanner,
    segment::{Segment, SegmentError},
};
use crate::io::Disk;

/// A copy of the log's producer snapshots and segments. It can be evaluated without a lock.
#[derive(Debug)]
pub(super) struct ProducerSnapshots {
    disk: Arc<dyn Disk>,
    base_producer_snapshot: Bytes,
    closed: Vec<ClosedSegment>,
    active: Option<Arc<Segment>>,
}

/// The producer state at the end of a log, and its new snapshots of closed segments.
pub(super) struct RebuiltProducers {
    table: ProducerTable,
    snapshots: Vec<(Arc<Segment>, Bytes)>,
}

/// The producers that the first batches of a segment have changed.
pub(super) struct SummarizedProducers {
    pub(super) base: Offset,
    /// The position after these batches.
    pub(super) end: Position,
    pub(super) changed: ProducerTable,
}

impl ProducerSnapshots {
    /// Returns all segments, oldest first.
    pub(super) fn segments(&self) -> impl DoubleEndedIterator<Item = &Arc<Segment>> {
        let closed = self.closed.iter().map(|closed| &closed.segment);
        closed.chain(&self.active)
    }

    /// Changes the copy as [`LogCore::truncate_to`] changes a log that loses records.
    pub(super) fn truncate_to(&mut self, end: Offset, shorter: Option<Arc<Segment>>) {
        self.active = None;
        self.closed.retain(|it| it.segment.next_offset() <= end);
        self.closed.extend(shorter.map(|segment| ClosedSegment {
            segment,
            producers: None,
        }));
    }

    /// Rebuilds the producer state from the newest usable snapshot and the batches after it.
    /// Blocks.
    pub(super) fn rebuild(&self, now: TimestampMs) -> Result<RebuiltProducers, CoreError> {
        self.rebuild_with(None, now)
    }

    /// Like [`Self::rebuild`], but does not read the batches that a summary describes.
    pub(super) fn rebuild_with(
        &self,
        mut summarized: Option<SummarizedProducers>,
        now: TimestampMs,
    ) -> Result<RebuiltProducers, CoreError> {
        let (from, mut table) = self.newest(self.closed.len());
        let mut snapshots = Vec::new();
        for (at, segment) in self.segments().enumerate().skip(from) {
            let mut start = Position::default();
            if let Some(summarized) = summarized.take_if(|it| it.base == segment.base) {
                table.apply_changes(summarized.changed);
                start = summarized.end;
            }
            apply_batches(&mut table, segment, (start, segment.next_offset()), now)
                .map_err(|error| CoreError::Segment(segment.path.clone(), error))?;
            if at < self.closed.len() {
                table.expire(None);
                if !segment.is_sealed() {
                    snapshots.push((Arc::clone(segment), table.encode().into()));
                }
            }
        }
        Ok(RebuiltProducers { table, snapshots })
    }

    /// Returns the producer state at `end`, which must be the end of a committed batch. Reads a
    /// file and the headers of the batches after it. Blocks.
    pub(super) fn at(
        &self,
        end: Offset,
        now: TimestampMs,
    ) -> Result<ProducerTable, (Arc<Segment>, SegmentError)> {
        self.at_with(end, |table, segment| {
            apply_batches(table, segment, (Position::default(), end), now)
        })
    }

    /// Like [`Self::at`]. `apply` reads each segment that no snapshot includes.
    pub(super) fn at_with(
        &self,
        end: Offset,
        apply: impl Fn(&mut ProducerTable, &Segment) -> Result<(), SegmentError>,
    ) -> Result<ProducerTable, (Arc<Segment>, SegmentError)> {
        let before = self
            .closed
            .partition_point(|closed| closed.segment.next_offset() <= end);
        let (from, mut table) = self.newest(before);
        let since = self.segments().skip(from);
        for segment in since.take_while(|segment| segment.base < end) {
            apply(&mut table, segment).map_err(|e| (Arc::clone(segment), e))?;
        }
        table.set_committed(end);
        Ok(table)
    }

    /// Returns the stored snapshot at the start of a closed segment, if it is valid. Blocks.
    pub(super) fn before(&self, segment: &Arc<Segment>) -> Option<ProducerTable> {
        let is_segment = |closed: &ClosedSegment| Arc::ptr_eq(&closed.segment, segment);
        match self.closed.iter().position(is_segment)? {
            0 if self.base_producer_snapshot.is_empty() => Some(ProducerTable::default()),
            0 => ProducerTable::decode_shared(&self.base_producer_snapshot),
            at => load_producer_snapshot(&*self.disk, &self.closed[at - 1].segment),
        }
    }

    /// Returns the newest snapshot within the first `closed` segments, and the number of segments
    /// that it includes.
    fn newest(&self, closed: usize) -> (usize, ProducerTable) {
        let known = |closed: &ClosedSegment| match &closed.producers {
            Some(bytes) => ProducerTable::decode_shared(bytes),
            None => load_producer_snapshot(&*self.disk, &closed.segment),
        };
        let mut newest_first = self.closed.iter().take(closed).enumerate().rev();
        let found = newest_first.find_map(|(at, closed)| Some((at + 1, known(closed)?)));
        found.unwrap_or_else(|| {
            (
                0,
                ProducerTable::decode_shared(&self.base_producer_snapshot).unwrap_or_default(),
            )
        })
    }
}

fn apply_batches(
    table: &mut ProducerTable,
    segment: &Segment,
    (start, end): (Position, Offset),
    now: TimestampMs,
) -> Result<(), SegmentError> {
    let mut scan = BatchScanner::new(segment, start);
    while let Some((header, marker)) = scan.next_with_marker()?
        && header.base_offset < end
    {
        table.record_batch(&header, marker, header.base_offset, now);
    }
    Ok(())
}

impl LogCore {
    pub(super) fn producer_snapshots(&self) -> ProducerSnapshots {
        ProducerSnapshots {
            disk: Arc::clone(&self.disk),
            base_producer_snapshot: self.base_producer_snapshot.clone(),
            closed: self.closed.to_vec(),
            active: self.active.as_ref().map(|a| Arc::clone(&a.segment)),
        }
    }

    /// Discards the snapshots of closed segments that are not sealed, because they were made from
    /// an incomplete state.
    pub(super) fn clear_producer_snapshots(&mut self) {
        let unsealed = self.closed.iter_mut().filter(|c| !c.segment.is_sealed());
        unsealed.for_each(|closed| closed.producers = None);
    }

    /// Returns the start of the first segment if the log were trimmed to `before`, or the end of
    /// the log if no segment would remain.
    pub(super) fn base_after_trim(&self, before: Offset) -> Offset {
        let start = self.start_offset.max(before.min(self.end_offset));
        let active = self.active.as_ref().map(|active| &active.segment);
        let closed = self.closed.iter().map(|closed| &closed.segment);
        let mut stays = closed.filter(|segment| segment.next_offset() > start);
        let first = stays.next().or(active);
        first.map_or(self.end_offset, |segment| segment.base)
    }

    /// Sets the log start offset to `before`, and removes and returns the closed segments that are
    /// completely below it.
    ///
    /// `base_producer_snapshot` contains the offset at which the remaining segments start and the
    /// producer state there. If the log has changed since it was computed, the segments stay until
    /// the next trim.
    pub(super) fn trim(
        &mut self,
        before: Offset,
        base_producer_snapshot: (Offset, &ProducerTable),
    ) -> Vec<Arc<Segment>> {
        let base = self.base_after_trim(before);
        self.start_offset = self.start_offset.max(before.min(self.end_offset));
        self.assert_positions();
        if base != base_producer_snapshot.0 {
            return Vec::new();
        }
        self.base_producer_snapshot = base_producer_snapshot.1.encode().into();
        let gone = self.closed.partition_point(|c| c.segment.base < base);
        let removed: Vec<_> = self.closed.drain(..gone).map(|c| c.segment).collect();
        self.note_trimmed(&removed);
        removed
    }

    pub(super) fn set_producers(&mut self, rebuilt: RebuiltProducers) {
        for (segment, snapshot) in rebuilt.snapshots {
            if let Some(at) = self.closed.position(&segment) {
                self.closed[at].producers = (!segment.is_sealed()).then_some(snapshot);
            }
        }
        self.producers = rebuilt.table;
    }
}

/// Reads the snapshot that was written when the segment was sealed.
pub(super) fn load_producer_snapshot(disk: &dyn Disk, segment: &Segment) -> Option<ProducerTable> {
    if !segment.is_sealed() {
        return None;
    }
    let bytes = crate::io::read_file(disk, &segment.path.with_extension("producers")).ok()?;
    ProducerTable::decode_shared(&bytes.into())
}
