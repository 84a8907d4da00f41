//! Reads what is left of a damaged segment.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{Position, RecordBatch};

use super::{
    check::parse_complete_batches,
    compact::SegmentWriter,
    corrupt_ranges::{CorruptRange, find_by_batches},
    raft_metadata::RaftMetadata,
    segment::SegmentError,
    state::SegmentState,
};
use crate::io::{Disk, DiskFile, OpenMode};

const COPY_BYTES: usize = 1 << 20;

/// A damaged segment, and the ranges that a check of each batch has rejected.
pub(super) struct Wreck {
    pub(super) state: SegmentState,
    pub(super) path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    pub(super) ranges: Vec<CorruptRange>,
}

impl Wreck {
    pub(super) fn examine(
        disk: &dyn Disk,
        dir: &Path,
        state: SegmentState,
        raft: &RaftMetadata,
    ) -> io::Result<Self> {
        let path = state.path(dir, "log");
        let file = match disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        // A file that was cut short keeps its first batches.
        let len = file.as_ref().map_or(Ok(0), |it| it.len())?;
        let bytes = state.bytes.min(len);
        let mut ranges = find_by_batches(file.as_deref(), &SegmentState { bytes, ..state }, raft)?;
        if let Some(last) = ranges.last_mut().filter(|it| it.positions.end == bytes) {
            last.positions.end = state.bytes;
        }
        Ok(Self {
            state,
            path,
            file,
            ranges,
        })
    }

    /// Visits the intact batches in order.
    pub(super) fn visit_intact(&self, mut visit: impl FnMut(&RecordBatch)) -> io::Result<()> {
        let mut position = 0;
        for range in self.ranges.iter().map(Some).chain([None]) {
            let end = range.map_or(self.state.bytes, |it| it.positions.start);
            while position < end {
                for batch in self.read_batches(position..end)? {
                    position += batch.bytes().len() as u64;
                    visit(&batch);
                }
            }
            position = range.map_or(end, |it| it.positions.end);
        }
        Ok(())
    }

    /// Writes the intact batches, and batches without records for the damaged ranges.
    pub(super) fn write_to(
        &self,
        writer: &mut SegmentWriter,
        index_interval: u32,
    ) -> io::Result<()> {
        let (mut position, mut epoch) = (0, self.state.first.term.leader_epoch());
        for range in self.ranges.iter().map(Some).chain([None]) {
            let end = range.map_or(self.state.bytes, |it| it.positions.start);
            while position < end {
                for batch in self.read_batches(position..end)? {
                    position += batch.bytes().len() as u64;
                    epoch = batch.header().leader_epoch;
                    writer.push(&batch, index_interval)?;
                }
                writer.write()?;
            }
            let Some(range) = range else { break };
            let mut next = range.offsets.start;
            while next < range.offsets.end {
                let gap = RecordBatch::gap(next, range.offsets.end).stamped(next, epoch);
                next = gap.header().next_offset();
                writer.push(&gap, index_interval)?;
            }
            position = range.positions.end;
        }
        Ok(())
    }

    /// Returns at least one batch of an intact range.
    fn read_batches(&self, positions: Range<u64>) -> io::Result<Vec<RecordBatch>> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let most = (positions.end - positions.start) as usize;
        let mut len = COPY_BYTES.min(most);
        loop {
            let mut bytes = vec![0; len];
            file.read_into(Position::new(positions.start), &mut bytes)?;
            match parse_complete_batches(&bytes.into(), positions.start) {
                Ok((batches, _)) if !batches.is_empty() => return Ok(batches),
                Ok((_, needed)) if len < needed && needed <= most => len = needed,
                Err(SegmentError::Io(error)) => return Err(error),
                _ => return Err(io::Error::other("further batches were damaged meanwhile")),
            }
        }
    }
}
