//! How the key index follows the changes of the log, under its lock.

use std::sync::Arc;

use quipu_model::{Offset, Position, RecordBatch};

use super::stretch::Stretch;
use crate::log::{
    PartitionLog,
    core::LogCore,
    key_index::{entry::is_compressed, query::overlap, run::Run, source::SegmentId},
};

/// Appends ask for the upkeep after this many bytes for each entry of a full table. A thread that
/// woke for each batch would cost more than the batch.
const LAG_BYTES_PER_ENTRY: usize = 2;

impl LogCore {
    /// Notes that the segment at `base` has only a part of the records of those that it replaces.
    pub(in crate::log) fn mark_keys_stale(&mut self, base: Offset) {
        let offsets = Stretch::at(self, base).offsets;
        if let Some(index) = &mut self.keys {
            index.parts.mark_stale(&offsets);
            index.table.remove_before(offsets.end);
        }
    }

    /// Closes an index that was opened before a restore adopted its objects.
    pub(super) fn close_outdated_keys(&mut self) {
        let adopted_end = self.remote.adopted_end();
        self.keys.take_if(|it| it.adopted_end != adopted_end);
    }

    /// Follows a truncation at `end`.
    pub(in crate::log) fn truncate_keys(&mut self, end: Offset) {
        // Only a forced recovery, or a crash that has undone a truncation, reaches a run.
        self.keys.take_if(|it| it.parts.end() > end);
        if let Some(index) = &mut self.keys {
            index.table.remove_from(end);
        }
    }

    /// Uses a run for the offsets whose segments it was derived from. Evicted records never change.
    pub(super) fn admit_run(&mut self, run: &Arc<Run>) {
        let Some(mut index) = self.keys.take() else {
            return;
        };
        let (evicted, local) = (
            self.log_start()..self.local_start(),
            self.local_start()..Offset::new(u64::MAX),
        );
        for source in &run.sources {
            let mut offsets = overlap(&source.offsets, &evicted);
            if source.segment != SegmentId::BUCKET {
                offsets.start = offsets.start.max(index.adopted_end);
            }
            index.parts.insert(offsets, run);
            let offsets = overlap(&source.offsets, &local);
            let stretch = Stretch::at(self, offsets.start);
            if stretch.segment_id() == source.segment && offsets.end <= stretch.offsets.end {
                index.parts.insert(offsets, run);
            }
        }
        self.keys = Some(index);
    }
}

impl PartitionLog {
    /// Indexes the batch that the active segment takes next. A batch that would hold the
    /// lock for long is left to the upkeep, and so are all batches behind it.
    pub(in crate::log) fn index_appended(&self, core: &mut LogCore, batch: &RecordBatch) {
        let base = core.end_offset;
        let position = Position::new(core.active.as_ref().map_or(0, |it| it.len()));
        let indexing = &self.context.indexing;
        let Some(index) = &mut core.keys else {
            return indexing.request(self.key);
        };
        let table_entries = indexing.table_entries();
        let is_quick =
            !is_compressed(batch) && batch.header().record_count as usize <= table_entries;
        if is_quick && index.table.offsets.end == base && index.has_room(table_entries) {
            index.table.push(batch, base, position);
            if index.table.weight() < table_entries {
                return;
            }
        }
        index.lag_bytes += batch.bytes().len();
        if index.lag_bytes >= table_entries * LAG_BYTES_PER_ENTRY {
            index.lag_bytes = 0;
            indexing.request(self.key);
        }
    }
}
