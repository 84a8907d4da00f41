//! The sparse index of a segment. It maps an offset, a Raft index or a time to a position shortly
//! before it.
//!
//! An entry has 32 bytes, little-endian: the offset of a batch's first record, the batch's Raft
//! index, its position, and the greatest timestamp of all batches before it in the segment (-1 if
//! there is none). The index has no checksum of its own. It is checked against the seal, and
//! rebuilt from the segment if it does not match.

use std::{borrow::Cow, path::Path};

use bytes::BufMut;
use quipu_model::{Offset, Position, RaftIndex, TimestampMs};

use super::{
    entry_file::{EntryFile, UncheckedFile},
    seal::Seal,
};
use crate::io::Disk;

pub(crate) const ENTRY_LEN: usize = 32;

/// The Raft index of entries that were rebuilt from the segment alone, which does not contain Raft
/// indexes. A search by Raft index never starts at such an entry.
pub(super) const UNKNOWN_RAFT_INDEX: RaftIndex = RaftIndex::new(u64::MAX);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) offset: Offset,
    pub(crate) raft_index: RaftIndex,
    pub(crate) position: Position,
    pub(crate) max_timestamp_before: TimestampMs,
}

impl IndexEntry {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.offset.get());
        out.put_u64_le(self.raft_index.get());
        out.put_u64_le(self.position.get());
        out.put_i64_le(self.max_timestamp_before.get());
    }
}

/// Index entries in ascending order. They are in memory until their segment is sealed.
#[derive(Clone, Debug)]
pub(crate) enum SparseIndex {
    InMemory(Vec<IndexEntry>),
    /// A corrupt page of the file only makes the index more sparse.
    Stored(Box<EntryFile<ENTRY_LEN>>),
}

impl SparseIndex {
    /// Opens the file beside the segment `log`. Returns `None` unless it matches the seal.
    pub(crate) fn load(disk: &dyn Disk, log: &Path, seal: &Seal) -> Option<Self> {
        let file = UncheckedFile::read(disk, &log.with_extension("index")).ok()?;
        let count = file.bytes.len() / ENTRY_LEN;
        (crc32fast::hash(&file.bytes) == seal.index_crc)
            .then(|| Self::Stored(Box::new(file.into_entries(0, count))))
    }

    pub(super) fn push(&mut self, entry: IndexEntry) {
        if let Self::InMemory(entries) = self {
            entries.push(entry);
        }
    }

    pub(super) fn entries(&self) -> Cow<'_, [IndexEntry]> {
        match self {
            Self::InMemory(entries) => entries.into(),
            Self::Stored(file) => file.intact_entries().iter().map(|it| decode(it)).collect(),
        }
    }

    /// Returns the last entry for which `before` is true. `before` must be true for a prefix of the
    /// entries only.
    pub(super) fn last_where(&self, before: impl Fn(&IndexEntry) -> bool) -> Option<IndexEntry> {
        self.search(before)[0]
    }

    /// Returns the first entry for which `before` is false. `before` must be true for a prefix of
    /// the entries only.
    pub(super) fn first_where_not(
        &self,
        before: impl Fn(&IndexEntry) -> bool,
    ) -> Option<IndexEntry> {
        self.search(before)[1]
    }

    fn search(&self, before: impl Fn(&IndexEntry) -> bool) -> [Option<IndexEntry>; 2] {
        match self {
            Self::InMemory(entries) => {
                let (earlier, later) = entries.split_at(entries.partition_point(before));
                [earlier.last().copied(), later.first().copied()]
            }
            Self::Stored(file) => {
                let found = file.search(|entry| before(&decode(entry)));
                [found.before, found.after].map(|entry| entry.map(|it| decode(&it)))
            }
        }
    }

    /// Returns the index for the segment if it is truncated at `position`.
    pub(super) fn truncated_at(&self, position: Position) -> Self {
        let entries = self.entries();
        let kept = entries.partition_point(|entry| entry.position < position);
        Self::InMemory(entries[..kept].to_vec())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let entries = self.entries();
        let mut out = Vec::with_capacity(entries.len() * ENTRY_LEN);
        entries.iter().for_each(|entry| entry.encode(&mut out));
        out
    }
}

/// Decodes an entry of [`ENTRY_LEN`] bytes.
pub(crate) fn decode(bytes: &[u8]) -> IndexEntry {
    let number = |at: usize| {
        let mut eight = [0; 8];
        eight.copy_from_slice(&bytes[at..at + 8]);
        u64::from_le_bytes(eight)
    };
    IndexEntry {
        offset: Offset::new(number(0)),
        raft_index: RaftIndex::new(number(8)),
        position: Position::new(number(16)),
        max_timestamp_before: TimestampMs::new(number(24) as i64),
    }
}
