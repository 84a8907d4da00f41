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

use bytes::{Buf, BufMut};
use quipu_model::{
    Decision, Offset, ProducerId,
    batch::{BatchHeader, Marker},
};

use super::{
    entry_file::{EntryFile, UncheckedFile},
    seal::Seal,
};
use crate::io::Disk;

const MAGIC: &[u8; 8] = b"QUIPUMRK";
const FORMAT: u32 = 1;
const HEADER_LEN: usize = 16;
pub(super) const ENTRY_LEN: usize = 17;

/// The number of entries at which a segment is closed. Its index is in memory until it is sealed.
pub(super) const MAX_INDEXED_MARKERS: usize = 100_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexedMarker {
    pub(crate) producer: ProducerId,
    pub(crate) offset: Offset,
    pub(crate) decision: Decision,
}

impl IndexedMarker {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.producer.get());
        out.put_u64_le(self.offset.get());
        out.put_u8(u8::from(self.decision == Decision::Commit));
    }

    pub(super) fn decode(entry: &[u8; ENTRY_LEN]) -> Self {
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
pub(crate) struct MarkerFile<'a> {
    segment_checksum: u32,
    entries: &'a [u8],
}

impl<'a> MarkerFile<'a> {
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        let mut rest = body.strip_prefix(MAGIC.as_slice())?;
        let format = rest.try_get_u32_le().ok()?;
        let segment_checksum = rest.try_get_u32_le().ok()?;
        let is_valid = format == FORMAT
            && rest.len() % ENTRY_LEN == 0
            && crc32fast::hash(body) == u32::from_le_bytes(*crc);
        is_valid.then_some(Self {
            segment_checksum,
            entries: rest,
        })
    }

    /// Opens the file beside the segment `log`. Returns `None` if it is missing or invalid, or was
    /// written for other data.
    pub(crate) fn load(disk: &dyn Disk, log: &Path, seal: &Seal) -> Option<EntryFile<ENTRY_LEN>> {
        let file = UncheckedFile::read(disk, &log.with_extension("markers")).ok()?;
        let decoded = MarkerFile::decode(&file.bytes)?;
        let (count, checksum) = (decoded.markers().len(), decoded.segment_checksum);
        (checksum == seal.checksum()).then(|| file.into_entries(HEADER_LEN, count))
    }

    pub(crate) fn markers(&self) -> impl ExactSizeIterator<Item = IndexedMarker> {
        self.entries.as_chunks().0.iter().map(IndexedMarker::decode)
    }
}

type Markers = BTreeMap<(ProducerId, Offset), Decision>;

fn indexed((&(producer, offset), &decision): (&(ProducerId, Offset), &Decision)) -> IndexedMarker {
    IndexedMarker {
        producer,
        offset,
        decision,
    }
}

/// The error of a search in a file that has become unreadable or corrupt.
#[derive(Debug)]
pub(super) struct MustRebuild;

#[derive(Debug)]
pub(super) enum MarkerIndex {
    /// The segment has no transactional batches, and gets no file.
    Unused,
    InMemory(Markers),
    Stored(Box<EntryFile<ENTRY_LEN>>),
}

impl MarkerIndex {
    /// Records the next batch of the segment, which starts at `offset`.
    pub(super) fn record(&mut self, header: &BatchHeader, marker: Option<Marker>, offset: Offset) {
        if header.is_transactional() {
            self.extend(marker.map(|marker| IndexedMarker {
                producer: marker.producer.id,
                offset,
                decision: marker.decision,
            }));
        }
    }

    /// Records transactional batches with these markers. Those of each producer must ascend.
    pub(super) fn extend(&mut self, markers: impl IntoIterator<Item = IndexedMarker>) {
        if matches!(self, Self::Unused) {
            *self = Self::InMemory(Markers::new());
        }
        let Self::InMemory(entries) = self else {
            return;
        };
        for marker in markers {
            let key = (marker.producer, marker.offset);
            let mut earlier = entries.range((marker.producer, Offset::ZERO)..key);
            if marker.decision == Decision::Commit
                && let Some((&previous, Decision::Commit)) = earlier.next_back()
            {
                entries.remove(&previous);
            }
            entries.insert(key, marker.decision);
        }
    }

    /// Returns the first entry of a producer from `offset` on. Its decision applies to all
    /// transactional batches of the producer between the two offsets.
    pub(super) fn next(
        &self,
        producer: ProducerId,
        offset: Offset,
    ) -> Result<Option<IndexedMarker>, MustRebuild> {
        let found = match self {
            Self::Unused => None,
            Self::InMemory(entries) => entries.range((producer, offset)..).next().map(indexed),
            Self::Stored(file) => {
                let found = file.search(|entry| {
                    let marker = IndexedMarker::decode(entry);
                    (marker.producer, marker.offset) < (producer, offset)
                });
                if !found.are_adjacent {
                    return Err(MustRebuild);
                }
                found.after.as_ref().map(IndexedMarker::decode)
            }
        };
        Ok(found.filter(|marker| marker.producer == producer))
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Unused => 0,
            Self::InMemory(entries) => entries.len(),
            Self::Stored(file) => file.len(),
        }
    }

    /// Returns all entries, or `None` unless the index is in memory.
    pub(super) fn in_memory(&self) -> Option<impl Iterator<Item = IndexedMarker>> {
        match self {
            Self::InMemory(entries) => Some(entries.iter().map(indexed)),
            Self::Unused | Self::Stored(_) => None,
        }
    }

    /// Returns the contents of the file, or `None` if there is no file to write.
    pub(super) fn encode(&self, seal: &Seal) -> Option<Vec<u8>> {
        let markers = self.in_memory()?;
        let mut out = MAGIC.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u32_le(seal.checksum());
        markers.for_each(|marker| marker.encode(&mut out));
        out.put_u32_le(crc32fast::hash(&out));
        Some(out)
    }
}
