//! Reads what an entry of the index refers to, instead of the blocks around it.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quipu_model::{Offset, Position, RecordBatch, batch::BatchHeader};

use crate::log::{
    core::LogCore,
    key_index::{
        entry::{Entry, HeaderDigest, RECORD_COST_BYTES},
        query::{Reach, offsets_of},
        run::Run,
        source::SegmentId,
    },
    segment::Segment,
};

/// The first read of a batch or a record of unknown size.
const FIRST_READ_BYTES: usize = 512;
/// A larger copy from the page cache would hold up an async thread.
const MAX_CACHED_READ_BYTES: usize = 256 << 10;
/// A search takes only some hits at a time. A batch with so many of them probably has more.
const MAX_EXCERPTS_PER_BATCH: usize = 127;
const BASE_OFFSET_BYTES: usize = 8;

/// A record whose key has the hash.
pub(super) struct Hit {
    pub(super) entry: Entry,
    /// `None` if the record is evicted.
    pub(super) segment: Option<Arc<Segment>>,
    /// Whether the position of the entry refers to this segment.
    has_position: bool,
    /// The hits of the search in the same batch, this one included.
    in_batch: usize,
}

/// A batch, and the offsets of which it has all stored records.
pub(super) struct HitBatch {
    pub(super) batch: RecordBatch,
    pub(super) offsets: Range<Offset>,
}

impl From<RecordBatch> for HitBatch {
    fn from(batch: RecordBatch) -> Self {
        let offsets = offsets_of(&batch);
        Self { batch, offsets }
    }
}

impl Hit {
    /// `run` is `None` for the table, whose positions are always current.
    pub(super) fn all(core: &LogCore, entries: &[Entry], run: Option<&Run>) -> Vec<Self> {
        let hit = |entry: &Entry, in_batch| {
            let segment = match entry.offset < core.local_start() {
                true => None,
                false => Some(core.segment_at(entry.offset)?),
            };
            let is_source =
                |run: &Run| run.segment_of(entry.offset) == segment.map(|it| SegmentId::of(it));
            Some(Self {
                entry: *entry,
                has_position: run.is_none_or(is_source),
                segment: segment.cloned(),
                in_batch,
            })
        };
        let batches = entries.chunk_by(|a, b| a.position() == b.position());
        let hits = batches.flat_map(|all| all.iter().filter_map(move |it| hit(it, all.len())));
        hits.collect()
    }

    /// Returns `None` if the record is out of reach, or if anything is in doubt.
    pub(super) fn read(&self, segment: &Segment, reach: Reach) -> Option<HitBatch> {
        let reader = Unchecked { segment, reach };
        let in_tail = || Some(segment.tail.batch_with(self.entry.offset)?.batch);
        self.read_record(reader)
            .or_else(|| Some(in_tail().or_else(|| self.read_batch(reader))?.into()))
    }

    /// The entry's checksum confirms the record and its header.
    fn read_record(&self, reader: Unchecked<'_>) -> Option<HitBatch> {
        let place = self.entry.record_place().filter(|_| self.has_position)?;
        let head = reader.read(self.entry.position(), BatchHeader::LEN)?;
        let header = BatchHeader::parse(&head).ok()?;
        if self.in_batch > MAX_EXCERPTS_PER_BATCH
            || self.in_batch * RECORD_COST_BYTES >= header.total_len()
        {
            return None;
        }
        let start = self.entry.position().plus(place.start as u64);
        let room = header.total_len().checked_sub(place.start)?;
        let mut bytes = reader.read(start, room.min(FIRST_READ_BYTES))?;
        let len = RecordBatch::stored_record_len(&bytes).filter(|it| *it <= room)?;
        if bytes.len() < len {
            bytes = reader.read(start, len)?;
        }
        let record = bytes.get(..len)?;
        if HeaderDigest::of(&head, header.base_offset).check_of(record) != place.check {
            return None;
        }
        Some(HitBatch {
            batch: RecordBatch::excerpt(header, record)?,
            offsets: self.entry.offset..self.entry.offset.plus(1),
        })
    }

    /// The batch's checksum does not cover its base offset, so the next batch must confirm that.
    fn read_batch(&self, reader: Unchecked<'_>) -> Option<RecordBatch> {
        let position = self.has_position.then(|| self.entry.position())?;
        let mut bytes = reader.read(position, FIRST_READ_BYTES)?;
        let header = BatchHeader::parse(&bytes).ok()?;
        let len = header.total_len();
        if position.get() + len as u64 > reader.segment.len() {
            return None;
        }
        if bytes.len() < len + BASE_OFFSET_BYTES {
            bytes = reader.read(position, len + BASE_OFFSET_BYTES)?;
        }
        let next = bytes.get(len..)?.first_chunk().copied();
        let next = next.map(|it| Offset::new(u64::from_be_bytes(it)));
        let next = next.unwrap_or_else(|| reader.segment.next_offset());
        let batch = RecordBatch::from_bytes(bytes.slice(..len)).ok()?;
        let is_it = next == header.next_offset() && offsets_of(&batch).contains(&self.entry.offset);
        is_it.then_some(batch)
    }
}

/// Reads bytes of a segment that the caller checks.
#[derive(Clone, Copy)]
struct Unchecked<'a> {
    segment: &'a Segment,
    reach: Reach,
}

impl Unchecked<'_> {
    /// Returns fewer bytes only at the end of the segment.
    fn read(self, position: Position, len: usize) -> Option<Bytes> {
        let Self { segment, reach } = self;
        if let Some(bytes) = segment.tail.within_batch(position, len) {
            return Some(bytes);
        }
        match reach {
            Reach::Disk => segment.read_unchecked(position, len).ok(),
            Reach::Memory if len <= MAX_CACHED_READ_BYTES => segment.read_cached(position, len),
            Reach::Memory => None,
        }
    }
}
