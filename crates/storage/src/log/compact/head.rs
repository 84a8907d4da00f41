//! Erases the deleted records of the segment within which a log starts.
//!
//! The segment is replaced as in a compaction, so Raft must have purged its entries. Each batch
//! keeps its header, from which the state of its producer can be rebuilt.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quipu_model::{
    LogId, Offset, RaftIndex, RecordBatch, TimestampMs,
    batch::{BatchError, RetainResult},
};

use super::{
    CompactionError, RewriteTurn,
    filter::batch_io_error,
    pass::{Progress, write_failed},
    reader::SegmentReader,
    writer::SegmentWriter,
};
use crate::log::{PartitionLog, core::LogCore, segment::Segment};

/// Each step rests afterwards, and a timer is too coarse for the rest after a single chunk.
const STEP_BYTES: u64 = 256 << 10;

pub(crate) enum HeadStatus {
    /// No segment has deleted records.
    Clean,
    /// The segment cannot be replaced yet. What it needs has been requested.
    Waits,
    Ready(Box<HeadErasure>),
}

/// The rewrite of one segment. It holds no lock between steps.
pub(crate) struct HeadErasure {
    turn: RewriteTurn,
    install_count: u64,
    segment: Arc<Segment>,
    before: Offset,
    index_interval: u32,
    reader: SegmentReader,
    /// It is created at the first deleted record, because a start does not know whether the
    /// segment was rewritten before.
    writer: Option<SegmentWriter>,
    newest_erased: TimestampMs,
}

impl LogCore {
    /// Returns the first segment if it has offsets that are deleted in both tiers, and their end.
    fn deleted_head(&self) -> Option<(&Arc<Segment>, Offset)> {
        let before = self.start_offset.min(self.log_start());
        let first = self.segments().next().filter(|it| it.base < before)?;
        Some((first, before))
    }

    /// Returns the entry of the last batch of a closed first segment, unless it is purged.
    fn unpurged_head(&self) -> Option<RaftIndex> {
        let (_, last) = self.closed_with_last_index(0)?;
        self.last_unpurged_batch(last.next())
    }
}

impl PartitionLog {
    /// Lets the store erase the records that a change of this log has deleted.
    pub(in crate::log) fn plan_erasure(&self, core: &LogCore) {
        self.context.note_deletion(self.context.config.erase_within);
        if let Some((first, _)) = core.deleted_head() {
            self.context.note_deleted_head(self.key, first.base);
        }
    }

    /// Like [`Self::plan_erasure`], for the deletions from before a start.
    pub(crate) fn resume_erasure(&self) {
        self.plan_erasure(&self.inner.lock().core);
    }

    /// Returns the entry up to which Raft must purge before the store can erase deleted records,
    /// and the offset after it. The last checkpoint shows that the entry was applied.
    pub fn erasure_purge_point(&self) -> Option<(LogId, Offset)> {
        if !self.is_erasure_due.load(Relaxed) {
            return None;
        }
        let inner = self.inner.lock();
        let (first, _) = inner.core.deleted_head()?;
        let index = inner.core.unpurged_head()?;
        let id = LogId {
            term: inner.core.raft.term_of(index)?,
            index,
        };
        (index <= inner.checkpointed_applied?.index).then_some((id, first.next_offset()))
    }

    pub(crate) fn begin_head_erasure(self: &Arc<Self>) -> HeadStatus {
        let inner = self.inner.lock();
        let core = &inner.core;
        let Some((segment, before)) = core.deleted_head().filter(|_| !inner.removed) else {
            self.is_erasure_due.store(false, Relaxed);
            return HeadStatus::Clean;
        };
        if self.damage().is_some() || core.closed.is_empty() {
            return HeadStatus::Waits;
        }
        let unpurged = core.unpurged_head();
        self.is_erasure_due.store(unpurged.is_some(), Relaxed);
        let index = |id: Option<LogId>| id.map(|it| it.index);
        let lacks_applied =
            index(inner.checkpointed_applied) < unpurged && unpurged <= index(inner.applied.0);
        if lacks_applied || !segment.is_sealed() {
            self.context.share_checkpoint(Box::new(drop));
            return HeadStatus::Waits;
        }
        if unpurged.is_some() {
            drop(inner);
            self.announce_purge_point();
            return HeadStatus::Waits;
        }
        let Some(turn) = self.take_turn().filter(|_| !self.is_compaction_held()) else {
            return HeadStatus::Waits;
        };
        HeadStatus::Ready(Box::new(HeadErasure {
            turn,
            install_count: core.install_count,
            segment: Arc::clone(segment),
            before,
            index_interval: core.config.index_interval_bytes,
            reader: SegmentReader::default(),
            writer: None,
            newest_erased: TimestampMs::NONE,
        }))
    }
}

impl HeadErasure {
    /// # Errors
    /// Returns an error if the rewrite has ended early. Its unfinished files are removed.
    pub(crate) fn step(&mut self) -> Result<Progress, CompactionError> {
        let log = Arc::clone(self.turn.log());
        let _no_removal = log.compacting.lock();
        let is_held = {
            let inner = log.inner.lock();
            // The directory is gone, or belongs to a later replica of the partition.
            if inner.removed {
                return Err(CompactionError::Changed);
            }
            inner.core.holds(&self.segment)
        };
        let files = self.writer.as_ref().map(SegmentWriter::files);
        let stepped = match is_held && !log.is_compaction_held() {
            true => self.advance(&log),
            false => Err(CompactionError::Changed),
        };
        stepped.inspect_err(|_| log.context.remove_files_now(&files.unwrap_or_default()))
    }

    fn advance(&mut self, log: &PartitionLog) -> Result<Progress, CompactionError> {
        log.check_undamaged()?;
        let mut progress = Progress::default();
        while progress.read_bytes < STEP_BYTES {
            let chunk = self.reader.next_chunk(&self.segment);
            let (batches, bytes) = chunk.map_err(|error| log.read_error(&self.segment, error))?;
            progress.read_bytes += bytes;
            let first = batches.first().map(|it| it.header().base_offset);
            if first.is_none_or(|it| it >= self.before && self.writer.is_none()) {
                self.finish(log)?;
                progress.is_done = true;
                return Ok(progress);
            }
            for batch in batches {
                let erased = self.erase(&batch).map_err(|error| {
                    CompactionError::Unreadable(batch_io_error(&self.segment.path, &error))
                })?;
                if let Some(writer) = &mut self.writer {
                    let pushed = writer.push(&erased.unwrap_or(batch), self.index_interval);
                    pushed.map_err(|error| write_failed(log, error))?;
                } else if erased.is_some() {
                    let writer = SegmentWriter::create(log, &self.segment);
                    self.writer = Some(writer.map_err(|error| write_failed(log, error))?);
                    self.reader = SegmentReader::default();
                    return Ok(progress);
                }
            }
        }
        if let Some(writer) = &mut self.writer {
            progress.written_bytes = writer.write().map_err(|error| write_failed(log, error))?;
        }
        Ok(progress)
    }

    /// Returns the batch without its deleted records, or `None` if it has none.
    fn erase(&mut self, batch: &RecordBatch) -> Result<Option<RecordBatch>, BatchError> {
        let header = batch.header();
        if header.base_offset >= self.before || header.record_count == 0 || header.is_control() {
            return Ok(None);
        }
        if header.next_offset() <= self.before {
            self.newest_erased = self.newest_erased.max(header.max_timestamp);
            return batch.without_records().map(Some);
        }
        for record in batch.records()? {
            let record = record?;
            if record.offset < self.before {
                self.newest_erased = self.newest_erased.max(record.timestamp);
            }
        }
        match batch.retain(|record| record.offset >= self.before)? {
            RetainResult::All(_) => Ok(None),
            RetainResult::Some(rest, _) => Ok(Some(rest)),
            RetainResult::None => batch.without_records().map(Some),
        }
    }

    fn finish(&mut self, log: &PartitionLog) -> Result<(), CompactionError> {
        let Some(writer) = self.writer.take() else {
            return Ok(());
        };
        let finished = writer.finish(&*log.context.disk, &self.segment.path);
        let segment = finished.map_err(|error| write_failed(log, error))?;
        segment.set_compacted(self.segment.compacted());
        segment.set_scrubbed_at(log.context.clock.monotonic());
        // A search by time can no longer find these records.
        let mut inner = log.inner.lock();
        (inner.core.recollection).note_deleted(self.before, self.newest_erased);
        drop(inner);
        let replaced = std::slice::from_ref(&self.segment);
        log.replace_segments(self.install_count, replaced, segment, None)?;
        // The replaced files stay until a checkpoint.
        log.context.share_checkpoint(Box::new(drop));
        Ok(())
    }
}
