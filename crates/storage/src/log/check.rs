//! Verification of a segment without a seal, based on the checksums and headers of its batches.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quipu_model::{
    Position, RecordBatch, Term, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    index::{IndexEntry, SparseIndex, UNKNOWN_RAFT_INDEX},
    marker_index::MarkerIndex,
    raft_metadata::RaftMetadata,
    seal::BlockCrcs,
    segment::{Segment, SegmentError},
};

/// The number of bytes that are checked at a time.
const CHECK_CHUNK_BYTES: usize = 4 << 20;

/// The size up to which recovery copies a segment instead of mapping it.
const MAX_COPIED_BYTES: u64 = 64 << 10;

impl Segment {
    pub(super) fn begin_recovery(&self) {
        let is_small = !self.is_sealed() && self.len() <= MAX_COPIED_BYTES;
        self.copies_reads.store(is_small, Ordering::Relaxed);
    }

    /// A node can have more segments than it may have maps.
    pub(super) fn end_recovery(&self) {
        self.copies_reads.store(false, Ordering::Relaxed);
        self.file.release_map();
    }
}

/// Checks every batch of an unsealed segment, and returns an index that is built at the same time.
/// Also sets the segment's marker index and the checksums of its blocks.
///
/// There may be gaps between the offsets if the segment was compacted, on this replica or on the
/// one from which it was copied. The leader epoch of a batch is checked only if the Raft index of
/// the batch is known, which requires a segment without gaps and complete Raft metadata.
pub(super) fn check_unsealed(
    segment: &Segment,
    raft: &RaftMetadata,
) -> Result<SparseIndex, SegmentError> {
    let has_gaps = segment.generation() != 0;
    let counts = !has_gaps && raft.is_complete_from(segment.first_index);
    let mut index = SparseIndex::InMemory(Vec::new());
    let mut markers = MarkerIndex::Unused;
    // The checksums of a replay are dropped, because the check of each batch names corruption more
    // precisely.
    let mut crcs = BlockCrcs::default();
    *segment.crcs.lock() = BlockCrcs::default();
    let (mut max_timestamp, mut raft_index, mut expected_offset) =
        (TimestampMs::NONE, segment.first_index, segment.base);
    if !counts {
        raft_index = UNKNOWN_RAFT_INDEX;
    }
    let (mut position, mut next_entry_at, mut window_len) = (0, 0, CHECK_CHUNK_BYTES);
    while position < segment.len() {
        let window = segment.window(Position::new(position), window_len)?;
        let (batches, taken) = parse_complete_batches(&window, position)?;
        if batches.is_empty() {
            if position + taken as u64 > segment.len() {
                let detail = "the last batch extends past the end of the segment".to_owned();
                return Err(SegmentError::Corrupt {
                    position: Position::new(position),
                    detail,
                });
            }
            // The batch is larger than the window. Read it again with a larger one.
            window_len = taken;
            continue;
        }
        for batch in batches {
            let (header, at) = (*batch.header(), Position::new(position));
            let fits = match has_gaps {
                true => header.base_offset >= expected_offset,
                false => header.base_offset == expected_offset,
            };
            if !fits {
                let detail = format!(
                    "a batch has base offset {} instead of {expected_offset}",
                    header.base_offset
                );
                return Err(SegmentError::Corrupt {
                    position: at,
                    detail,
                });
            }
            // The checksum of a batch does not cover its leader epoch.
            let term = raft.term_of(raft_index).filter(|_| counts);
            let epoch = term.map(Term::leader_epoch);
            if let Some(epoch) = epoch.filter(|epoch| *epoch != header.leader_epoch) {
                let detail = format!(
                    "a batch has leader epoch {} instead of {epoch}",
                    header.leader_epoch
                );
                return Err(SegmentError::Corrupt {
                    position: at,
                    detail,
                });
            }
            if position >= next_entry_at {
                index.push(IndexEntry {
                    offset: header.base_offset,
                    raft_index,
                    position: at,
                    max_timestamp_before: max_timestamp,
                });
                next_entry_at = position + CHECK_INDEX_INTERVAL;
            }
            crcs.update(batch.bytes());
            let marker = Marker::parse(&header, batch.bytes());
            markers.record(&header, marker, header.base_offset);
            max_timestamp = max_timestamp.max(header.max_timestamp);
            if counts {
                raft_index = raft.batch_index_from(raft_index.next());
            }
            expected_offset = header.next_offset();
            position += header.total_len() as u64;
        }
        window_len = CHECK_CHUNK_BYTES;
    }
    if expected_offset != segment.next_offset() {
        let detail = format!(
            "its batches end at offset {expected_offset}, not at {}",
            segment.next_offset()
        );
        return Err(SegmentError::Corrupt {
            position: Position::new(position),
            detail,
        });
    }
    segment.publish(segment.len(), expected_offset, max_timestamp);
    segment.set_markers(markers);
    *segment.crcs.lock() = crcs;
    Ok(index)
}

/// The minimum number of bytes between two index entries.
const CHECK_INDEX_INTERVAL: u64 = 16 << 10;

/// Returns the complete batches at the start of a window, after checking their CRCs. If there is no
/// complete batch, the second value is the number of bytes that the first batch needs. Otherwise,
/// it has no meaning.
pub(super) fn parse_complete_batches(
    window: &Bytes,
    position: u64,
) -> Result<(Vec<RecordBatch>, usize), SegmentError> {
    let (mut batches, mut at) = (Vec::new(), 0);
    let corrupt = |at: usize, detail: String| SegmentError::Corrupt {
        position: Position::new(position + at as u64),
        detail,
    };
    while at < window.len() {
        if window.len() - at < BatchHeader::LEN {
            return Ok((batches, BatchHeader::LEN));
        }
        let header =
            BatchHeader::parse(&window[at..]).map_err(|error| corrupt(at, error.to_string()))?;
        let end = at + header.total_len();
        if end > window.len() {
            return Ok((batches, header.total_len()));
        }
        batches.push(
            RecordBatch::from_bytes(window.slice(at..end))
                .map_err(|error| corrupt(at, error.to_string()))?,
        );
        at = end;
    }
    Ok((batches, at))
}
