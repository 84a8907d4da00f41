//! Detection of the corrupt ranges of a segment. Each range is extended to whole batches, which
//! have to be copied from another replica.

use std::{io, ops::Range, path::Path, sync::Arc};

use quipu_model::{Offset, Position, RaftIndex, RecordBatch, Term, batch::BatchHeader};

use super::{
    index::SparseIndex,
    raft_metadata::RaftMetadata,
    seal::{BLOCK_BYTES, Seal},
    state::SegmentState,
};
use crate::io::{Disk, DiskFile, OpenMode, is_unreadable};

/// The number of bytes that are searched at a time for the next valid batch.
const SEARCH_BYTES: usize = 1 << 20;
/// The page cache fails or reads this many bytes together.
const PAGE_BYTES: usize = 4096;

/// A range of a segment that must be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CorruptRange {
    pub(super) positions: Range<u64>,
    /// The offsets of the records in the range.
    pub(super) offsets: Range<Offset>,
}

impl CorruptRange {
    pub(super) fn entire_segment(segment: &SegmentState) -> Self {
        Self {
            positions: 0..segment.bytes,
            offsets: segment.base..segment.next_offset,
        }
    }
}

/// The checksums that prove that the bytes of a segment are correct.
#[derive(Clone, Debug)]
pub(super) enum ChecksumSource {
    /// The seal, with a checksum for each block.
    Seal(Arc<Seal>),
    /// The checksum of each batch, its offset, and the term of its Raft entry.
    Batches(Arc<RaftMetadata>),
}

/// Returns the corrupt ranges of a sealed segment, in order.
pub(super) fn find_by_seal(
    file: Option<&dyn DiskFile>,
    segment: &SegmentState,
    seal: &Seal,
    index: Option<&SparseIndex>,
) -> Vec<CorruptRange> {
    let Some(file) = file else {
        return vec![CorruptRange::entire_segment(segment)];
    };
    let mut corrupt_ranges: Vec<CorruptRange> = Vec::new();
    let mut block = vec![0; BLOCK_BYTES as usize];
    for start in (0..seal.data_bytes).step_by(BLOCK_BYTES as usize) {
        let len = BLOCK_BYTES.min(seal.data_bytes - start) as usize;
        let read = file.read_into(Position::new(start), &mut block[..len]);
        if read.is_ok() && seal.check(start, &block[..len]).is_ok() {
            continue;
        }
        let corrupt_range = extend_to_batches(segment, start..start + len as u64, index);
        match corrupt_ranges.last_mut() {
            Some(last) if corrupt_range.positions.start <= last.positions.end => {
                last.positions.end = last.positions.end.max(corrupt_range.positions.end);
                last.offsets.end = last.offsets.end.max(corrupt_range.offsets.end);
            }
            _ => corrupt_ranges.push(corrupt_range),
        }
    }
    corrupt_ranges
}

/// Extends a range to whole batches, as precisely as the index allows.
fn extend_to_batches(
    segment: &SegmentState,
    range: Range<u64>,
    index: Option<&SparseIndex>,
) -> CorruptRange {
    let mut corrupt_range = CorruptRange::entire_segment(segment);
    let Some(index) = index else {
        return corrupt_range;
    };
    if let Some(entry) = index.last_where(|entry| entry.position.get() <= range.start) {
        corrupt_range.positions.start = entry.position.get();
        corrupt_range.offsets.start = entry.offset;
    }
    if let Some(entry) = index.first_where_not(|entry| entry.position.get() < range.end) {
        corrupt_range.positions.end = entry.position.get();
        corrupt_range.offsets.end = entry.offset;
    }
    corrupt_range
}

/// Opens the file of a segment. Returns `None` if it is missing or too short.
pub(super) fn open_if_complete(
    disk: &dyn Disk,
    log: &Path,
    segment: &SegmentState,
) -> io::Result<Option<Arc<dyn DiskFile>>> {
    match disk.open(log, OpenMode::Read) {
        Ok(file) => Ok((file.len()? >= segment.bytes).then_some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the corrupt ranges of a segment without a seal, in order. Checks one batch after the
/// other. A corrupt range ends at the next valid batch.
///
/// # Errors
/// Returns an error if a read fails for another reason than a bad sector.
pub(super) fn find_by_batches(
    file: Option<&dyn DiskFile>,
    segment: &SegmentState,
    raft: &RaftMetadata,
) -> io::Result<Vec<CorruptRange>> {
    let Some(file) = file else {
        return Ok(vec![CorruptRange::entire_segment(segment)]);
    };
    let mut corrupt_ranges = Vec::new();
    let (mut position, mut expected_offset) = (0, segment.base);
    let has_gaps = segment.may_have_gaps();
    let extent = Extent {
        bytes: segment.bytes,
        next_offset: segment.next_offset,
    };
    // The Raft index is unknown after a corrupt range or a gap, because the number of missing
    // entries is unknown.
    let counts = !has_gaps && raft.is_complete_from(segment.first.index);
    let mut index = counts.then_some(segment.first.index);
    while position < segment.bytes || expected_offset < segment.next_offset {
        if let Some(header) = read_valid_batch(file, extent, position)?
            && (header.base_offset == expected_offset
                || (has_gaps && header.base_offset > expected_offset))
            && index.is_none_or(|index| is_of_term(&header, raft, index))
        {
            position += header.total_len() as u64;
            expected_offset = header.next_offset();
            index = index.map(|index| raft.batch_index_from(index.next()));
            continue;
        }
        let found = next_valid_batch(file, extent, position + 1, expected_offset.plus(1))?;
        let (end, next) = match found {
            Some((end, header)) => (end, header.base_offset),
            None => (segment.bytes, segment.next_offset),
        };
        corrupt_ranges.push(CorruptRange {
            positions: position..end,
            offsets: expected_offset..next,
        });
        (position, expected_offset, index) = (end, next, None);
    }
    Ok(corrupt_ranges)
}

fn is_of_term(header: &BatchHeader, raft: &RaftMetadata, index: RaftIndex) -> bool {
    let epoch = raft.term_of(index).map(Term::leader_epoch);
    epoch.is_none_or(|epoch| epoch == header.leader_epoch)
}

/// The limits of the batches in a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    pub(crate) bytes: u64,
    pub(crate) next_offset: Offset,
}

/// Returns the header of the batch at a position, or `None` if there is no valid batch.
fn read_valid_batch(
    file: &dyn DiskFile,
    extent: Extent,
    position: u64,
) -> io::Result<Option<BatchHeader>> {
    let left = extent.bytes.saturating_sub(position);
    let mut header = [0; BatchHeader::LEN];
    if left < header.len() as u64 {
        return Ok(None);
    }
    read_or_zeros(file, position, &mut header)?;
    let Ok(header) = BatchHeader::parse(&header) else {
        return Ok(None);
    };
    if header.total_len() as u64 > left || header.next_offset() > extent.next_offset {
        return Ok(None);
    }
    let bytes = match file.read_loaded(Position::new(position), header.total_len()) {
        Err(error) if is_unreadable(&error) => return Ok(None),
        read => read?,
    };
    Ok(RecordBatch::from_bytes(bytes)
        .ok()
        .map(|batch| *batch.header()))
}

/// Returns the first valid batch from a position on that starts at `min_offset` or later.
pub(crate) fn next_valid_batch(
    file: &dyn DiskFile,
    extent: Extent,
    mut from: u64,
    min_offset: Offset,
) -> io::Result<Option<(u64, BatchHeader)>> {
    let mut window = vec![0; SEARCH_BYTES];
    while from + (BatchHeader::LEN as u64) <= extent.bytes {
        let len = SEARCH_BYTES.min((extent.bytes - from) as usize);
        read_or_zeros(file, from, &mut window[..len])?;
        let starts = len + 1 - BatchHeader::LEN;
        // Zeros follow the last batch of a file.
        let used = window[..len].iter().rposition(|byte| *byte != 0);
        for at in 0..starts.min(used.unwrap_or(0)) {
            let header = BatchHeader::parse(&window[at..len]);
            let likely = header.is_ok_and(|header| {
                header.base_offset >= min_offset && header.next_offset() <= extent.next_offset
            });
            if likely && let Some(header) = read_valid_batch(file, extent, from + at as u64)? {
                return Ok(Some((from + at as u64, header)));
            }
        }
        from += starts as u64;
    }
    Ok(None)
}

/// Reads bytes for a search of headers. Zeros are no header, and replace what is lost.
fn read_or_zeros(file: &dyn DiskFile, position: u64, buffer: &mut [u8]) -> io::Result<()> {
    let starts = (position..).step_by(PAGE_BYTES);
    for (page, start) in buffer.chunks_mut(PAGE_BYTES).zip(starts) {
        match file.read_into(Position::new(start), page) {
            Err(error) if is_unreadable(&error) => page.fill(0),
            read => read?,
        }
    }
    Ok(())
}
