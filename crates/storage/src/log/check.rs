//! Verification of a segment without a seal, based on the checksums and headers of its batches.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quipu_model::{
    Offset, Position, RaftIndex, RecordBatch, Term, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    index::{IndexEntry, SparseIndex, UNKNOWN_RAFT_INDEX},
    marker_index::MarkerIndex,
    raft_metadata::RaftMetadata,
    seal::BlockCrcs,
    segment::{Segment, SegmentError},
    summary::SummaryPart,
};

/// The number of bytes that are checked at a time.
const CHECK_CHUNK_BYTES: usize = 4 << 20;

impl Segment {
    pub(super) fn begin_recovery(&self) {
        self.copies_reads.store(true, Ordering::Relaxed);
    }

    pub(super) fn end_recovery(&self) {
        self.copies_reads.store(false, Ordering::Relaxed);
    }
}

/// Checks every batch of an unsealed segment. See [`CheckedPrefix::check_rest`].
pub(super) fn check_unsealed(
    segment: &Segment,
    raft: &RaftMetadata,
) -> Result<SparseIndex, SegmentError> {
    CheckedPrefix::empty(segment, raft).check_rest(segment, raft)
}

/// What is known about the first batches of a segment.
pub(super) struct CheckedPrefix {
    /// They cover all of these batches.
    crcs: BlockCrcs,
    index: Vec<IndexEntry>,
    markers: MarkerIndex,
    max_timestamp: TimestampMs,
    next_offset: Offset,
    /// The entry of the next batch. It is known only for a segment without gaps and with complete
    /// Raft metadata.
    next_index: Option<RaftIndex>,
}

impl CheckedPrefix {
    pub(super) fn empty(segment: &Segment, raft: &RaftMetadata) -> Self {
        let counts = segment.generation() == 0 && raft.is_complete_from(segment.first_index);
        Self {
            crcs: BlockCrcs::default(),
            index: Vec::new(),
            markers: MarkerIndex::Unused,
            max_timestamp: TimestampMs::NONE,
            next_offset: segment.base,
            next_index: counts.then_some(segment.first_index),
        }
    }

    /// Adds the next batches by their summary, without reading them.
    pub(super) fn extend(&mut self, part: &SummaryPart, raft: &RaftMetadata) {
        self.crcs.extend(&part.block_crcs, part.positions.end);
        self.index.extend(&part.index);
        if let Some(markers) = &part.markers {
            self.markers.extend(markers.iter().copied());
        }
        self.max_timestamp = part.max_timestamp;
        self.next_offset = part.next_offset;
        self.next_index = Some(raft.batch_index_from(part.last.index.next()));
    }

    /// Checks the further batches of an unsealed segment, and returns its index. Also sets the
    /// segment's marker index and the checksums of its blocks.
    pub(super) fn check_rest(
        mut self,
        segment: &Segment,
        raft: &RaftMetadata,
    ) -> Result<SparseIndex, SegmentError> {
        // The checksums of a replay are dropped, because the check of each batch names corruption
        // more precisely.
        *segment.crcs.lock() = BlockCrcs::default();
        let has_gaps = segment.generation() != 0;
        let mut window_len = CHECK_CHUNK_BYTES;
        while self.crcs.len() < segment.len() {
            let position = self.crcs.len();
            let window = segment.window(Position::new(position), window_len)?;
            let (batches, needed) = parse_complete_batches(&window, position)?;
            if batches.is_empty() && position + needed as u64 > segment.len() {
                let detail = "the last batch extends past the end of the segment";
                return Err(self.corrupt(detail.to_owned()));
            }
            // A batch that is larger than the window is read again.
            window_len = match batches.is_empty() {
                true => needed,
                false => CHECK_CHUNK_BYTES,
            };
            for batch in &batches {
                self.check_place(batch.header(), has_gaps, raft)?;
                self.push(batch, raft);
            }
        }
        if self.next_offset != segment.next_offset() {
            let (found, expected) = (self.next_offset, segment.next_offset());
            let detail = format!("its batches end at offset {found}, not at {expected}");
            return Err(self.corrupt(detail));
        }
        segment.publish(segment.len(), self.next_offset, self.max_timestamp);
        segment.set_markers(self.markers);
        *segment.crcs.lock() = self.crcs;
        Ok(SparseIndex::InMemory(self.index))
    }

    /// Checks the fields that the checksum of a batch does not cover. The offsets can have gaps if
    /// the segment was compacted, on this replica or on the one from which it was copied.
    fn check_place(
        &self,
        header: &BatchHeader,
        has_gaps: bool,
        raft: &RaftMetadata,
    ) -> Result<(), SegmentError> {
        let (found, expected) = (header.base_offset, self.next_offset);
        if found < expected || (found > expected && !has_gaps) {
            let detail = format!("a batch has base offset {found} instead of {expected}");
            return Err(self.corrupt(detail));
        }
        let term = self.next_index.and_then(|index| raft.term_of(index));
        match (header.leader_epoch, term.map(Term::leader_epoch)) {
            (found, Some(expected)) if found != expected => {
                let detail = format!("a batch has leader epoch {found} instead of {expected}");
                Err(self.corrupt(detail))
            }
            _ => Ok(()),
        }
    }

    fn push(&mut self, batch: &RecordBatch, raft: &RaftMetadata) {
        let (header, position) = (batch.header(), self.crcs.len());
        let newest = self.index.last().map(|entry| entry.position.get());
        if newest.is_none_or(|newest| position >= newest + CHECK_INDEX_INTERVAL) {
            self.index.push(IndexEntry {
                offset: header.base_offset,
                raft_index: self.next_index.unwrap_or(UNKNOWN_RAFT_INDEX),
                position: Position::new(position),
                max_timestamp_before: self.max_timestamp,
            });
        }
        self.crcs.update(batch.bytes());
        let marker = Marker::parse(header, batch.bytes());
        self.markers.record(header, marker, header.base_offset);
        self.max_timestamp = self.max_timestamp.max(header.max_timestamp);
        self.next_index = self.next_index.map(|it| raft.batch_index_from(it.next()));
        self.next_offset = header.next_offset();
    }

    fn corrupt(&self, detail: String) -> SegmentError {
        let position = Position::new(self.crcs.len());
        SegmentError::Corrupt { position, detail }
    }
}

/// The minimum number of bytes between two index entries.
pub(super) const CHECK_INDEX_INTERVAL: u64 = 16 << 10;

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
