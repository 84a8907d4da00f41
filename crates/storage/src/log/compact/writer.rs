//! The writer of a compacted segment.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::RecordBatch;

use crate::{
    io::{Disk, OpenMode, read_file},
    log::{
        PartitionLog, ProducerTable,
        active::{ActiveSegment, grow},
        index::UNKNOWN_RAFT_INDEX,
        segment::{EXTENSIONS, Segment},
        state::SegmentState,
    },
    wal::{WRITEBACK_BYTES, completed_units},
};

/// A segment that is being written. Its file exists, but no log refers to it yet.
pub(in crate::log) struct SegmentWriter {
    active: ActiveSegment,
    path: PathBuf,
}

impl SegmentWriter {
    /// Creates the file of a segment that starts at the same offset as `first`. Its name has a new
    /// generation, because a crash may have left files of earlier passes, which the next checkpoint
    /// removes.
    pub(in crate::log) fn create(log: &PartitionLog, first: &Segment) -> io::Result<Self> {
        let dir = first.path.parent().unwrap_or(&first.path);
        Self::create_in(log, dir, first.state())
    }

    /// Like [`Self::create`], for a segment that need not be open.
    pub(in crate::log) fn create_in(
        log: &PartitionLog,
        dir: &Path,
        first: SegmentState,
    ) -> io::Result<Self> {
        let disk = &*log.context.disk;
        let state = SegmentState {
            generation: log.next_generation(&disk.list(dir)?),
            ..first
        };
        let path = state.path(dir, EXTENSIONS[0]);
        let file = disk.open(&path, OpenMode::CreateNew)?;
        let segment = Segment::new(
            (first.base, state.first),
            (path.clone(), file),
            first.created,
        );
        Ok(Self {
            active: ActiveSegment::new(Arc::new(segment), 0, u64::MAX),
            path,
        })
    }

    /// Adds a batch. The next [`Self::write`] writes it.
    pub(in crate::log) fn push(
        &mut self,
        batch: &RecordBatch,
        index_interval: u32,
    ) -> io::Result<()> {
        let active = &mut self.active;
        let needed = active.len() + batch.bytes().len() as u64;
        if needed > active.allocated {
            active.allocated = grow(&*active.segment.file, active.allocated, needed)?;
        }
        active.push(&batch.clone().into(), UNKNOWN_RAFT_INDEX, index_interval);
        Ok(())
    }

    /// Writes the added batches, and returns their size. Also starts their writeback, so that the
    /// final sync has little to do.
    pub(in crate::log) fn write(&mut self) -> io::Result<u64> {
        let written = self.active.segment.write_and_release()?;
        if let Some((position, len)) = completed_units(&written, WRITEBACK_BYTES) {
            self.active.segment.file.start_writeback(position, len);
        }
        Ok(written.end - written.start)
    }

    /// Makes the segment durable and seals it. It gets the producers of the segment at `last`,
    /// which has the same end.
    pub(in crate::log) fn finish(
        mut self,
        disk: &dyn Disk,
        last: &Path,
    ) -> io::Result<Arc<Segment>> {
        self.write()?;
        let producers = read_file(disk, &last.with_extension("producers")).ok();
        let producers = producers.filter(|bytes| ProducerTable::decode(bytes).is_some());
        let segment = self.active.segment;
        segment.seal(disk, producers.as_deref())?;
        Ok(segment)
    }

    /// Returns the paths of all files that may exist for the segment.
    pub(in crate::log) fn files(&self) -> Vec<PathBuf> {
        EXTENSIONS
            .map(|extension| self.path.with_extension(extension))
            .into()
    }
}
