//! Brings the file of a segment up to date with what appends have done in memory.

use std::{io, ops::Range, sync::Arc};

use super::{core::SPARE_FILE, segment::Segment};
use crate::{
    io::Disk,
    wal::{FileError, Tail, Written},
};

impl Segment {
    /// Gives the file the segment's name if it still has that of the spare file. Blocks.
    pub(super) fn name_file(&self, disk: &dyn Disk) -> Result<(), FileError> {
        let mut has_spare_name = self.has_spare_name.lock();
        if *has_spare_name {
            let renamed = disk.rename(&self.path.with_file_name(SPARE_FILE), &self.path);
            renamed.map_err(|error| ("rename", self.path.clone(), error))?;
            *has_spare_name = false;
        }
        Ok(())
    }

    /// Returns whether the file has the segment's name and all its batches.
    pub(super) fn is_written(&self) -> bool {
        self.tail.first_unwritten().is_none()
    }

    /// Writes and frees the tail of a segment that has no readers yet. Returns the written range.
    /// Blocks.
    pub(super) fn write_and_release(&self) -> io::Result<Range<u64>> {
        let written = self.tail.write_to(&*self.file)?;
        self.tail.release(u64::MAX);
        Ok(written.map(|(range, _)| range).unwrap_or_default())
    }
}

impl Tail for Segment {
    fn write(&self, disk: &dyn Disk) -> Result<Option<Written>, FileError> {
        self.name_file(disk)?;
        let written = self.tail.write_to(&*self.file);
        let written = written.map_err(|error| ("write", self.path.clone(), error))?;
        Ok(written.map(|(range, memory_bytes)| Written {
            file: Arc::downgrade(&self.file),
            range,
            memory_bytes,
        }))
    }

    fn written_to(&self) -> u64 {
        self.written_len()
    }

    fn release(&self, end: u64) {
        self.tail.release(end);
    }
}
