//! The file `summary`. It has what a check of the active segment would find, so a start reads only
//! the batches after it.
//!
//! The file is a sequence of parts, and each part describes further bytes of the segment. See
//! `docs/on-disk-format.md`. It is not synced: without it, a start checks the whole segment.

use bytes::{Buf, BufMut};
use quipu_model::{LogId, Offset, PartitionId, PartitionKey, Term, TimestampMs, TopicId};

use super::{
    index::{self, IndexEntry},
    marker_index::{self, IndexedMarker},
    producers::ProducerTable,
    reference::SegmentName,
    seal::BLOCK_BYTES,
};

pub(crate) const SUMMARY_FILE: &str = "summary";

const MAGIC: &[u8; 8] = b"QUIPUSUM";
const FORMAT: u32 = 1;
/// The magic, the format, and the length of the fields.
const HEAD_LEN: usize = 16;

/// The description of consecutive batches of a segment.
#[derive(Debug)]
pub(crate) struct SummaryPart {
    pub(super) key: PartitionKey,
    pub(super) segment: SegmentName,
    pub(crate) positions: std::ops::Range<u64>,
    pub(crate) next_offset: Offset,
    /// The last entry of the log at that time. By Raft's rules, every log that has this entry has
    /// the same batches before it.
    pub(crate) last: LogId,
    /// The greatest timestamp from the start of the segment on.
    pub(super) max_timestamp: TimestampMs,
    /// The checksums of the blocks that `positions` touches. The last one can be incomplete.
    pub(super) block_crcs: Vec<u32>,
    pub(super) index: Vec<IndexEntry>,
    /// `None` while the segment has no transactional batch.
    pub(super) markers: Option<Vec<IndexedMarker>>,
    /// The producers that these batches have changed.
    pub(crate) producers: ProducerTable,
}

/// Returns the numbers of the blocks that a range of a segment touches.
pub(super) fn blocks_of(positions: &std::ops::Range<u64>) -> std::ops::Range<usize> {
    (positions.start / BLOCK_BYTES) as usize..positions.end.div_ceil(BLOCK_BYTES) as usize
}

impl SummaryPart {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u32_le(0);
        out.put_slice(self.key.topic.as_bytes());
        out.put_u32_le(self.key.partition.get());
        out.put_u64_le(self.segment.base.get());
        out.put_u64_le(self.segment.term.get());
        out.put_u64_le(self.positions.start);
        out.put_u64_le(self.positions.end);
        out.put_u64_le(self.next_offset.get());
        out.put_u64_le(self.last.term.get());
        out.put_u64_le(self.last.index.get());
        out.put_i64_le(self.max_timestamp.get());
        self.block_crcs.iter().for_each(|crc| out.put_u32_le(*crc));
        out.put_u32_le(self.index.len() as u32);
        self.index.iter().for_each(|entry| entry.encode(&mut out));
        let markers = self.markers.as_deref().unwrap_or_default();
        out.put_u8(u8::from(self.markers.is_some()));
        out.put_u32_le(markers.len() as u32);
        markers.iter().for_each(|marker| marker.encode(&mut out));
        out.put_slice(&self.producers.encode());
        let len = (out.len() - HEAD_LEN) as u32;
        out[HEAD_LEN - 4..HEAD_LEN].copy_from_slice(&len.to_le_bytes());
        out.put_u32_le(crc32fast::hash(&out));
        out
    }

    /// Removes the first part from `bytes`. Returns `None`, and removes nothing, if it is invalid.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut head = bytes.strip_prefix(MAGIC.as_slice())?;
        let (format, len) = (head.try_get_u32_le().ok()?, head.try_get_u32_le().ok()?);
        let (checked, mut rest) = bytes.split_at_checked(HEAD_LEN + len as usize)?;
        if format != FORMAT || rest.try_get_u32_le().ok()? != crc32fast::hash(checked) {
            return None;
        }
        let part = Self::decode_fields(&checked[HEAD_LEN..])?;
        *bytes = rest;
        Some(part)
    }

    fn decode_fields(mut rest: &[u8]) -> Option<Self> {
        let key = PartitionKey {
            topic: TopicId::from_bytes(take(&mut rest, 1)?[0]),
            partition: PartitionId::new(rest.try_get_u32_le().ok()?),
        };
        let numbers: &[[u8; 8]; 8] = take(&mut rest, 8)?.try_into().ok()?;
        let [base, term, start, end, next, last_term, last_index, newest] =
            numbers.map(u64::from_le_bytes);
        let block_crcs = take(&mut rest, blocks_of(&(start..end)).len())?;
        let entries = rest.try_get_u32_le().ok()? as usize;
        let entries = take::<{ index::ENTRY_LEN }>(&mut rest, entries)?;
        let is_transactional = rest.try_get_u8().ok()? == 1;
        let markers = rest.try_get_u32_le().ok()? as usize;
        let markers = take::<{ marker_index::ENTRY_LEN }>(&mut rest, markers)?;
        (start < end).then_some(Self {
            key,
            segment: SegmentName {
                base: Offset::new(base),
                term: Term::new(term),
            },
            positions: start..end,
            next_offset: Offset::new(next),
            last: LogId::new(last_term, last_index),
            max_timestamp: TimestampMs::new(newest as i64),
            block_crcs: block_crcs.iter().copied().map(u32::from_le_bytes).collect(),
            index: entries.iter().map(|entry| index::decode(entry)).collect(),
            markers: is_transactional.then(|| markers.iter().map(IndexedMarker::decode).collect()),
            producers: ProducerTable::decode(rest)?,
        })
    }
}

fn take<'a, const LEN: usize>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [[u8; LEN]]> {
    Some(bytes.split_off(..count.checked_mul(LEN)?)?.as_chunks().0)
}
