//! Replay of a reference. The batch is already in its segment, so only the state of the log changes.

use std::sync::Arc;

use quipu_model::{LogId, TimestampMs, batch::BatchHeader};

use super::{
    active::{ActiveSegment, StampedBatch},
    core::{ASSUME_ALLOCATED, CoreError, LogCore},
    reference::BatchReference,
    segment::SegmentError,
    state::SegmentState,
};

impl LogCore {
    /// Adds the batch of a reference as entry `id`. `unopened` is the state of its segment if the
    /// file could not be opened. That state then grows, so the file is used if it returns.
    pub(super) fn replay_reference(
        &mut self,
        id: LogId,
        reference: &BatchReference,
        unopened: Option<&mut SegmentState>,
        now: TimestampMs,
    ) -> Result<(), CoreError> {
        let (header, base_offset) = (reference.header, self.end_offset);
        let batch = StampedBatch {
            header,
            marker: None,
            prefix: reference.header_bytes.slice(..BatchHeader::STAMPED_LEN),
            body: reference.header_bytes.slice(BatchHeader::STAMPED_LEN..),
            base_offset,
            raft_index: id.index,
        };
        let next_offset = batch.next_offset();
        match unopened {
            Some(state) => {
                self.active = None;
                self.closed
                    .retain(|closed| closed.segment.base < state.base);
                state.bytes = reference.position.get() + batch.len();
                state.next_offset = next_offset;
            }
            None => {
                self.activate_segment(id, reference, now)?;
                let active = self.open_active(id, 0, now)?;
                active
                    .adopt(batch)
                    .map_err(|error| CoreError::Io("extend", active.segment.path.clone(), error))?;
            }
        }
        self.producers.record_batch(&header, None, base_offset, now);
        self.end_offset = next_offset;
        self.record_entry(id);
        Ok(())
    }

    /// Makes the segment of a reference active, so that it ends at the position of the batch. If
    /// the batch starts a segment whose file is missing, no segment is active afterwards.
    fn activate_segment(
        &mut self,
        id: LogId,
        reference: &BatchReference,
        now: TimestampMs,
    ) -> Result<(), CoreError> {
        let (path, position) = (reference.segment_path(&self.dir), reference.position);
        if position.get() == 0 {
            self.close_active()?;
            return self.reopen_segment(id, now);
        }
        let continues =
            |active: &ActiveSegment| active.segment.path == path && active.len() == position.get();
        if self.active.as_ref().is_some_and(continues) {
            return Ok(());
        }
        // The replay has written the previous batches to another file. The segment contains them,
        // too, because they were synced with this batch.
        let named = self.segments().find(|segment| segment.path == path);
        let Some(segment) = named.map(Arc::clone) else {
            let detail = "the write-ahead log refers to the segment, but it is missing".to_owned();
            let missing = SegmentError::Corrupt { position, detail };
            return Err(CoreError::Segment(path, missing));
        };
        self.closed
            .retain(|closed| closed.segment.base < segment.base);
        segment.publish(position.get(), self.end_offset, segment.max_timestamp());
        let max_bytes = self.config.segment_bytes;
        self.active = Some(ActiveSegment::new(segment, ASSUME_ALLOCATED, max_bytes));
        Ok(())
    }
}
