//! Reads the file of a segment, sealed or not, and checks its blocks against their checksums.

use std::{io, ops::Range, sync::atomic::Ordering};

use bytes::Bytes;
use quipu_model::Position;

use super::{
    seal::{BLOCK_BYTES, BlockCrcs, check_crcs},
    segment::{Segment, SegmentError},
};

/// Consecutive blocks of a segment. The last one can be incomplete.
#[derive(Debug, Default)]
struct Blocks {
    positions: Range<u64>,
    /// `None` until recovery has checked the batches of the segment.
    crcs: Option<Vec<u32>>,
}

impl Blocks {
    /// Checks the first blocks, which `bytes` contains.
    fn check(&self, bytes: &[u8]) -> Result<(), SegmentError> {
        let Some(crcs) = &self.crcs else {
            return Ok(());
        };
        check_crcs(crcs, self.positions.start, bytes).map_err(|position| SegmentError::Corrupt {
            position,
            detail: format!("a block of {BLOCK_BYTES} bytes does not match its checksum"),
        })
    }
}

/// Bytes of a segment that are not checked yet. A reader checks only the part that it uses.
#[derive(Debug, Default)]
pub(super) struct Window {
    blocks: Blocks,
    bytes: Bytes,
    /// The requested part of `bytes`.
    wanted: Range<usize>,
    pub(super) is_mapped: bool,
}

/// Bytes of a segment's file or tail.
struct Stored {
    bytes: Bytes,
    is_mapped: bool,
}

impl Window {
    pub(super) fn unchecked(&self) -> &[u8] {
        &self.bytes[self.wanted.clone()]
    }

    /// Checks and returns the first `len` bytes, or all if there are fewer.
    pub(super) fn checked(&self, len: usize) -> Result<Bytes, SegmentError> {
        let end = self.wanted.start + len.min(self.wanted.len());
        let blocks_end = end.next_multiple_of(BLOCK_BYTES as usize);
        self.blocks
            .check(&self.bytes[..blocks_end.min(self.bytes.len())])?;
        Ok(self.bytes.slice(self.wanted.start..end))
    }
}

impl Segment {
    /// Returns up to `len` checked bytes from a position, or fewer at the end of the segment.
    /// Blocks.
    pub(super) fn window(&self, position: Position, len: usize) -> Result<Bytes, SegmentError> {
        self.open_window(position, len)?.checked(len)
    }

    /// Like [`Self::window`], but leaves the check to the caller.
    pub(super) fn open_window(
        &self,
        position: Position,
        len: usize,
    ) -> Result<Window, SegmentError> {
        let len = self.len().saturating_sub(position.get()).min(len as u64);
        if len == 0 {
            return Ok(Window::default());
        }
        let blocks = self.blocks_around(position.get()..position.get() + len);
        let from = (position.get() - blocks.positions.start) as usize;
        let copies = self.copies_reads.load(Ordering::Relaxed);
        let Stored { bytes, is_mapped } = self.read_range(blocks.positions.clone(), copies)?;
        Ok(Window {
            bytes,
            is_mapped,
            wanted: from..from + len as usize,
            blocks,
        })
    }

    /// Like [`Self::open_window`], for a repair, which checks each batch itself. Two replicas of an
    /// unsealed segment can repair each other even if the same block is corrupt in both.
    pub(super) fn open_window_for_repair(
        &self,
        position: Position,
        len: usize,
    ) -> Result<Window, SegmentError> {
        let mut window = self.open_window(position, len)?;
        window.blocks.crcs.take_if(|_| !self.is_sealed());
        Ok(window)
    }

    /// Returns about `len` bytes from `position` to the end of a block. The bytes are checked, and
    /// copied instead of mapped. Blocks.
    pub(super) fn read_unmapped(&self, position: u64, len: usize) -> Result<Bytes, SegmentError> {
        let blocks = self.blocks_around(position..self.len().min(position + len as u64));
        let bytes = self.read_range(blocks.positions.clone(), true)?.bytes;
        blocks.check(&bytes)?;
        Ok(bytes.slice((position - blocks.positions.start) as usize..))
    }

    /// Copies up to `len` bytes from a position. The caller must check them. Blocks.
    pub(super) fn read_unchecked(
        &self,
        position: Position,
        len: usize,
    ) -> Result<Bytes, SegmentError> {
        let end = self.len().min(position.get() + len as u64);
        Ok(self.read_range(position.get().min(end)..end, true)?.bytes)
    }

    /// Like [`Self::read_unchecked`], if the page cache has the bytes. It does not block.
    pub(super) fn read_cached(&self, position: Position, len: usize) -> Option<Bytes> {
        let end = self.len().min(position.get() + len as u64);
        let mut copy = vec![0; end.checked_sub(position.get())? as usize];
        let is_written = self.tail.first_unwritten().is_none_or(|it| it >= end);
        (is_written && self.file.read_cached(position, &mut copy)).then(|| copy.into())
    }

    /// Adds the next bytes to the checksums. The tail or the file must have them already, because a
    /// reader needs all bytes that the last checksum covers.
    pub(super) fn extend_crcs(&self, parts: &[&[u8]]) {
        let mut crcs = self.crcs.lock();
        if crcs.len() == self.len() {
            parts.iter().for_each(|part| crcs.update(part));
        }
    }

    /// Returns the checksums of all blocks of a closed segment.
    pub(super) fn block_crcs(&self) -> io::Result<Vec<u32>> {
        let crcs = self.blocks_around(0..self.len()).crcs;
        crcs.ok_or_else(|| io::Error::other("the batches of the segment were not checked"))
    }

    /// Returns the checksums for this segment if it is truncated at `end`. Blocks.
    pub(super) fn crcs_before(&self, end: Position) -> Result<BlockCrcs, SegmentError> {
        let last_block = end.get() / BLOCK_BYTES * BLOCK_BYTES;
        let Some(full) = self.blocks_around(0..last_block).crcs else {
            return Ok(BlockCrcs::default());
        };
        let mut crcs = BlockCrcs::after(full);
        crcs.update(&self.window(Position::new(last_block), (end.get() - last_block) as usize)?);
        Ok(crcs)
    }

    /// Returns the blocks that must be read to check a range of the segment.
    fn blocks_around(&self, range: Range<u64>) -> Blocks {
        let (first, end) = (range.start / BLOCK_BYTES, range.end.div_ceil(BLOCK_BYTES));
        let numbers = first as usize..end as usize;
        // The lock comes first, because these checksums are dropped after the seal is set.
        let growing = self.crcs.lock();
        let (crcs, covered) = match self.seal.get() {
            Some(seal) => (Some(seal.block_crcs[numbers].to_vec()), seal.data_bytes),
            None if growing.len() >= self.len() => (Some(growing.of(numbers)), growing.len()),
            None => {
                return Blocks {
                    positions: range,
                    crcs: None,
                };
            }
        };
        Blocks {
            positions: first * BLOCK_BYTES..covered.min(end * BLOCK_BYTES),
            crcs,
        }
    }

    /// All reads of a segment end here, so each path treats a bad sector in the same way.
    fn read_range(&self, range: Range<u64>, copies: bool) -> Result<Stored, SegmentError> {
        let position = Position::new(range.start);
        self.read_stored(range, copies)
            .map_err(|error| SegmentError::of_read(position, error))
    }

    fn read_stored(&self, range: Range<u64>, copies: bool) -> io::Result<Stored> {
        let (position, len) = (
            Position::new(range.start),
            (range.end - range.start) as usize,
        );
        let copied = |bytes| Stored {
            bytes,
            is_mapped: false,
        };
        if let Some(completed) = self.tail.complete(&*self.file, range)? {
            return Ok(copied(completed));
        }
        if !copies {
            let bytes = self.file.read_loaded(position, len)?;
            return Ok(Stored {
                bytes,
                is_mapped: true,
            });
        }
        let mut copy = vec![0; len];
        self.file.read_into(position, &mut copy)?;
        Ok(copied(copy.into()))
    }
}
