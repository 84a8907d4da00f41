//! Replay into segments that references name.
//!
//! Such a segment has the only copy of some batches. The replay must not end it early, because it
//! would release their space. A first pass over the write-ahead log therefore collects these
//! segments.

use std::{collections::VecDeque, path::PathBuf};

use quipu_model::{
    LogId, Offset, Position, RaftIndex, RecordBatch, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    core::{CoreError, LogCore},
    reference::{BatchReference, SegmentName},
    segment::SegmentError,
    state::SegmentState,
};
use crate::wal::Lsn;

/// The segments of a partition that references name, each with the LSN of its last reference.
#[derive(Debug, Default)]
pub(super) struct ReferencedSegments(VecDeque<(SegmentName, Lsn)>);

impl ReferencedSegments {
    /// Adds a reference. References must be added in the order of their LSNs.
    pub(super) fn add(&mut self, reference: &BatchReference, lsn: Lsn) {
        self.0.pop_back_if(|(name, _)| *name == reference.segment);
        self.0.push_back((reference.segment, lsn));
    }

    /// Returns the segment of the batch at `offset`, if its record or a later one names it. No
    /// truncation lies between them: see [`RemovedEntries`](super::reference::RemovedEntries).
    pub(super) fn segment_of(&mut self, lsn: Lsn, offset: Offset) -> Option<SegmentName> {
        while self.0.pop_front_if(|(_, last)| *last < lsn).is_some() {}
        let next = self.0.front().map(|(name, _)| *name);
        next.filter(|name| name.base <= offset)
    }
}

impl LogCore {
    /// Adds a batch to the named segment as entry `id`. `batch` is `None` for a reference.
    /// `unopened` is the state of the segment if its file could not be opened. That state then
    /// grows, so the file is used if it returns.
    pub(super) fn replay_into(
        &mut self,
        segment: SegmentName,
        unopened: Option<&mut SegmentState>,
        id: LogId,
        (mut header, batch): (BatchHeader, Option<RecordBatch>),
        now: TimestampMs,
    ) -> Result<(), CoreError> {
        let batch = batch.map(|batch| self.stamp(id, &batch));
        let marker = batch
            .as_ref()
            .and_then(|it| Marker::parse(&header, it.bytes()));
        header.base_offset = self.end_offset;
        if let Some(state) = unopened {
            state.bytes += header.total_len() as u64;
            state.next_offset = header.next_offset();
        } else {
            if segment.base == header.base_offset {
                self.close_active();
                self.reopen_segment(id, now)?;
                self.open_active(id, now)?;
            }
            self.write_or_adopt(segment.path(&self.dir), id.index, &header, batch)?;
        }
        self.producers
            .record_batch(&header, marker, header.base_offset, now);
        self.end_offset = header.next_offset();
        self.record_entry(id);
        Ok(())
    }

    fn write_or_adopt(
        &mut self,
        path: PathBuf,
        index: RaftIndex,
        header: &BatchHeader,
        batch: Option<RecordBatch>,
    ) -> Result<(), CoreError> {
        let Some(active) = self.active.as_mut().filter(|at| at.segment.path == path) else {
            let missing = SegmentError::Corrupt {
                position: Position::default(),
                detail: "the write-ahead log refers to the segment, but it is not active"
                    .to_owned(),
            };
            return Err(CoreError::Segment(path, missing));
        };
        let Some(batch) = batch else {
            let adopted = active.adopt(header, index);
            return adopted.map_err(|error| CoreError::Io("extend", path, error));
        };
        active.push(&batch.into(), index, self.config.index_interval_bytes);
        let written = active.segment.write_and_release().map(drop);
        written.map_err(|error| CoreError::Io("write", path, error))
    }
}
