//! Replay into segments that references name.
//!
//! Such a segment has the only copy of some batches. The replay must not end it early, because it
//! would release their space. A first pass over the write-ahead log therefore collects these
//! segments.

use std::{collections::VecDeque, path::PathBuf};

use bytes::Bytes;
use quipu_model::{
    LogId, Offset, Position, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    active::StampedBatch,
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
    /// Adds a batch to the named segment as entry `id`. `bytes` are the batch, or only its header.
    /// `unopened` is the state of the segment if its file could not be opened. That state then
    /// grows, so the file is used if it returns.
    pub(super) fn replay_into(
        &mut self,
        segment: SegmentName,
        unopened: Option<&mut SegmentState>,
        id: LogId,
        (header, bytes): (BatchHeader, Bytes),
        now: TimestampMs,
    ) -> Result<(), CoreError> {
        let (marker, base_offset) = (Marker::parse(&header, &bytes), self.end_offset);
        let batch = StampedBatch {
            header,
            marker,
            prefix: bytes.slice(..BatchHeader::STAMPED_LEN),
            body: bytes.slice(BatchHeader::STAMPED_LEN..),
            base_offset,
            raft_index: id.index,
        };
        let next_offset = batch.next_offset();
        if let Some(state) = unopened {
            state.bytes += batch.len();
            state.next_offset = next_offset;
        } else {
            if segment.base == base_offset {
                self.close_active()?;
                self.reopen_segment(id, now)?;
                self.open_active(id, 0, now)?;
            }
            self.write_or_adopt(segment.path(&self.dir), batch)?;
        }
        self.producers
            .record_batch(&header, marker, base_offset, now);
        self.end_offset = next_offset;
        self.record_entry(id);
        Ok(())
    }

    fn write_or_adopt(&mut self, path: PathBuf, batch: StampedBatch) -> Result<(), CoreError> {
        let Some(active) = self.active.as_mut().filter(|at| at.segment.path == path) else {
            let missing = SegmentError::Corrupt {
                position: Position::default(),
                detail: "the write-ahead log refers to the segment, but it is not active"
                    .to_owned(),
            };
            return Err(CoreError::Segment(path, missing));
        };
        if (batch.prefix.len() + batch.body.len()) as u64 == batch.len() {
            active.push(batch, self.config.index_interval_bytes.into());
            return self.write_pending();
        }
        let adopted = active.adopt(batch);
        adopted.map_err(|error| CoreError::Io("extend", path, error))
    }
}
