//! Brings the file of a segment up to date with what appends have done in memory.

use std::{
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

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
        let written = self.tail.write_to(&*self.file, u64::MAX)?;
        self.tail.release(u64::MAX);
        Ok(written.map(|it| it.range).unwrap_or_default())
    }
}

impl Tail for Segment {
    fn write(&self, disk: &dyn Disk, end: u64) -> Result<Option<Written>, FileError> {
        // A flush must not wait for the write of later batches.
        if self.tail.first_unwritten().is_none_or(|first| first >= end) {
            return Ok(None);
        }
        self.name_file(disk)?;
        let _writing = self.writing.lock();
        let written = self.tail.write_to(&*self.file, end);
        let written = written.map_err(|error| ("write", self.path.clone(), error))?;
        Ok(written.map(|piece| {
            let keep_for = self
                .readers
                .keep_for(piece.range.end)
                .filter(|_| !piece.is_borrowed);
            if keep_for.is_none() {
                // The piece still has the bytes, so they are freed outside the lock of the tail.
                self.tail.release(piece.range.end);
            }
            Written {
                file: Arc::downgrade(&self.file),
                range: piece.range,
                memory_bytes: piece.memory_bytes,
                keep_for,
            }
        }))
    }

    fn unlist(&self) {
        self.is_listed.store(false, Ordering::SeqCst);
    }

    fn release(&self, end: u64) {
        self.tail.release(end);
    }
}
