//! The index of a segment's transaction markers.
//!
//! The next marker of its producer decides whether a batch is aborted, and the index finds that
//! marker. Of consecutive commit markers of a producer, it keeps only the last one. The index
//! depends on nothing but its segment, so it can always be rebuilt from it.
//!
//! ```text
//! "QUIPUMRK" | format u32 | checksum of the segment u32
//! | (producer id i64 | offset u64 | commit u8) … | CRC-32 of all before it u32
//! ```
//!
//! All numbers are little-endian. The entries are sorted by producer id and offset.

use std::{collections::BTreeMap, path::Path};

use bytes::{Buf, BufMut, Bytes};
use quipu_model::{
    Decision, Offset, Position, ProducerId,
    batch::{BatchHeader, Marker},
};

use super::seal::Seal;
use crate::io::{Disk, OpenMode};

const MAGIC: &[u8; 8] = b"QUIPUMRK";
const FORMAT: u32 = 1;
const ENTRY_LEN: usize = 17;

/// The number of entries at which a segment is closed. Its index is in memory until it is sealed.
pub(super) const MAX_INDEXED_MARKERS: usize = 100_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexedMarker {
    pub(crate) producer: ProducerId,
    pub(crate) offset: Offset,
    pub(crate) decision: Decision,
}

impl IndexedMarker {
    fn decode(entry: &[u8; ENTRY_LEN]) -> Self {
        let mut entry = entry.as_slice();
        Self {
            producer: ProducerId::new(entry.get_i64_le()),
            offset: Offset::new(entry.get_u64_le()),
            decision: match entry.get_u8() {
                0 => Decision::Abort,
                _ => Decision::Commit,
            },
        }
    }
}

/// A `.markers` file whose CRC was checked.
#[derive(Debug)]
pub(crate) struct MarkerFile {
    segment_checksum: u32,
    entries: Bytes,
}

impl MarkerFile {
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        let mut rest = body.strip_prefix(MAGIC.as_slice())?;
        let format = rest.try_get_u32_le().ok()?;
        let segment_checksum = rest.try_get_u32_le().ok()?;
        let is_valid = format == FORMAT
            && rest.len() % ENTRY_LEN == 0
            && crc32fast::hash(body) == u32::from_le_bytes(*crc);
        is_valid.then(|| Self {
            segment_checksum,
            entries: bytes.slice_ref(rest),
        })
    }

    /// Maps the file beside the segment `log`. Returns `None` if it is missing or invalid, or was
    /// written for other data.
    pub(crate) fn load(disk: &dyn Disk, log: &Path, seal: &Seal) -> Option<Self> {
        let path = log.with_extension("markers");
        let file = disk.open_briefly(&path, OpenMode::Read).ok()?;
        let bytes = file.read_loaded(Position::default(), file.len().ok()? as usize);
        Self::decode(&bytes.ok()?).filter(|file| file.segment_checksum == seal.checksum())
    }

    pub(crate) fn markers(&self) -> impl ExactSizeIterator<Item = IndexedMarker> {
        self.entries.as_chunks().0.iter().map(IndexedMarker::decode)
    }

    fn first_from(&self, key: (ProducerId, Offset)) -> Option<IndexedMarker> {
        let (entries, _) = self.entries.as_chunks();
        let at = entries.partition_point(|entry| {
            let marker = IndexedMarker::decode(entry);
            (marker.producer, marker.offset) < key
        });
        entries.get(at).map(IndexedMarker::decode)
    }
}

#[derive(Debug)]
pub(super) enum MarkerIndex {
    /// The segment has no transactional batches, and gets no file.
    Unused,
    InMemory(BTreeMap<(ProducerId, Offset), Decision>),
    Mapped(MarkerFile),
}

impl MarkerIndex {
    /// Records the next batch of the segment, which starts at `offset`.
    pub(super) fn record(&mut self, header: &BatchHeader, marker: Option<Marker>, offset: Offset) {
        if header.is_transactional() && matches!(self, Self::Unused) {
            *self = Self::InMemory(BTreeMap::new());
        }
        let (Self::InMemory(entries), Some(marker)) = (self, marker) else {
            return;
        };
        let producer = marker.producer.id;
        let mut earlier = entries.range((producer, Offset::ZERO)..(producer, offset));
        if marker.decision == Decision::Commit
            && let Some((&previous, Decision::Commit)) = earlier.next_back()
        {
            entries.remove(&previous);
        }
        entries.insert((producer, offset), marker.decision);
    }

    /// Returns the first entry of a producer from `offset` on. Its decision applies to all
    /// transactional batches of the producer between the two offsets.
    pub(super) fn next(&self, producer: ProducerId, offset: Offset) -> Option<IndexedMarker> {
        let found = match self {
            Self::Unused => return None,
            Self::InMemory(entries) => {
                let (&(producer, offset), &decision) =
                    entries.range((producer, offset)..).next()?;
                IndexedMarker {
                    producer,
                    offset,
                    decision,
                }
            }
            Self::Mapped(file) => file.first_from((producer, offset))?,
        };
        (found.producer == producer).then_some(found)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Unused => 0,
            Self::InMemory(entries) => entries.len(),
            Self::Mapped(file) => file.markers().len(),
        }
    }

    /// Returns the contents of the file, or `None` if there is no file to write.
    pub(super) fn encode(&self, seal: &Seal) -> Option<Vec<u8>> {
        let Self::InMemory(entries) = self else {
            return None;
        };
        let mut out = MAGIC.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u32_le(seal.checksum());
        for ((producer, offset), decision) in entries {
            out.put_i64_le(producer.get());
            out.put_u64_le(offset.get());
            out.put_u8(u8::from(*decision == Decision::Commit));
        }
        out.put_u32_le(crc32fast::hash(&out));
        Some(out)
    }
}
