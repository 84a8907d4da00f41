//! Paces the writeback of segments by the flushes of the log.
//!
//! A sync waits for everything that the disk has queued. Partitions with equal traffic fill their
//! ranges at the same moment, so writing each range at once would stall a flush for all of them.
//! Instead, each flush starts the writeback of a little more than its own bytes.

use std::{collections::VecDeque, ops::Range, sync::Weak};

use quipu_model::Position;

use crate::io::DiskFile;

/// A written range of a segment. It does not keep a deleted segment and its disk space.
pub(crate) type WrittenRange = (Weak<dyn DiskFile>, Position, u64);

/// Writeback starts early for each full range of this size, so that the sync of a checkpoint has
/// little left to do. A flush can wait for one range, and smaller ones need more disk operations.
pub(crate) const WRITEBACK_BYTES: u64 = 256 << 10;

/// Divides a file into units of `unit_bytes`. Returns the start and the total size of those that a
/// write has completed, if there are any.
pub(crate) fn completed_units(written: &Range<u64>, unit_bytes: u64) -> Option<(Position, u64)> {
    let [from, to] = [written.start, written.end].map(|at| at - at % unit_bytes);
    (from < to).then(|| (Position::new(from), to - from))
}

#[derive(Default)]
pub(super) struct Writeback {
    waiting: VecDeque<WrittenRange>,
    /// The bytes that were started ahead of their flushes, because ranges are not split.
    advance: u64,
}

impl Writeback {
    pub(super) fn add(&mut self, range: WrittenRange) {
        self.waiting.push_back(range);
    }

    /// Drops the ranges before `end` of a file that was synced.
    pub(super) fn forget(&mut self, synced: &Weak<dyn DiskFile>, end: u64) {
        self.waiting
            .retain(|(file, position, len)| !file.ptr_eq(synced) || position.get() + len > end);
    }

    /// Returns the ranges to write back after a flush of `bytes` bytes. A further quarter lets the
    /// queue shrink under any load. An unused share is not saved, because that would allow a burst.
    pub(super) fn take(&mut self, bytes: u64) -> Vec<WrittenRange> {
        let (share, mut due) = (bytes + bytes / 4, Vec::new());
        while self.advance < share
            && let Some(range) = self.waiting.pop_front()
        {
            self.advance += range.2;
            due.push(range);
        }
        self.advance = self.advance.saturating_sub(share);
        due
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::io::{Disk, FaultyDisk, OpenMode};

    #[test]
    fn ranges_that_fill_together_are_spread_over_the_flushes() {
        let file = FaultyDisk::new(1).open("file".as_ref(), OpenMode::CreateNew);
        let (file, mut writeback) = (file.unwrap(), Writeback::default());
        assert!(writeback.take(1 << 30).is_empty());
        for number in 0..6 {
            writeback.add((Arc::downgrade(&file), Position::new(number * 100), 100));
        }
        let started = [40, 40, 40, 40, 160, 1000].map(|bytes| writeback.take(bytes).len());
        assert_eq!(started, [1, 0, 1, 0, 2, 2]);
    }

    #[test]
    fn synced_ranges_need_no_writeback() {
        let (disk, mut writeback) = (FaultyDisk::new(1), Writeback::default());
        let files = ["a", "b"].map(|name| disk.open(name.as_ref(), OpenMode::CreateNew).unwrap());
        for (file, position) in [(0, 0), (1, 10), (0, 100)] {
            writeback.add((Arc::downgrade(&files[file]), Position::new(position), 100));
        }
        writeback.forget(&Arc::downgrade(&files[0]), 150);
        let started = writeback.take(1000).into_iter().map(|it| it.1.get());
        assert_eq!(started.collect::<Vec<_>>(), [10, 100]);
    }
}
