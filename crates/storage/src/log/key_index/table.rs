//! Entries in memory, in the order of their offsets.
//!
//! A search compares the tags of all entries in its range. This takes microseconds, and an append
//! needs neither a hash table nor a sort.

use std::ops::Range;

use quipu_model::{Offset, Position, RecordBatch};

use super::{
    entry::{Entry, visit_entries},
    query::Direction,
};

/// This many bytes of batches weigh as much as an entry. A start reads the batches that the table
/// had, so it must also fill if the records are large.
const BYTES_PER_WEIGHT: usize = 512;
/// The tags that are compared without a branch.
const CHUNK_TAGS: usize = 64;

#[derive(Debug)]
pub(in crate::log) struct Table {
    /// The table has an entry for each record with a key among these offsets.
    pub(in crate::log) offsets: Range<Offset>,
    entries: Vec<Entry>,
    /// The low half of each entry's hash, which lies in fewer lines of the processor's cache.
    tags: Vec<u16>,
    batch_bytes: usize,
}

impl Table {
    pub(in crate::log) fn new(start: Offset) -> Self {
        Self {
            offsets: start..start,
            entries: Vec::new(),
            tags: Vec::new(),
            batch_bytes: 0,
        }
    }

    /// Returns how full the table is, as a number of entries.
    pub(in crate::log) fn weight(&self) -> usize {
        self.entries.len().max(self.batch_bytes / BYTES_PER_WEIGHT)
    }

    /// Adds the next batch, which the log has at the offset `base` and at `position`.
    pub(in crate::log) fn push(&mut self, batch: &RecordBatch, base: Offset, position: Position) {
        visit_entries(batch, base, position, |entry| {
            if entry.offset >= self.offsets.end {
                self.entries.push(entry);
                self.tags.push(entry.hash as u16);
            }
        });
        self.offsets.end = base.plus(u64::from(batch.header().last_offset_delta) + 1);
        self.batch_bytes += batch.bytes().len();
    }

    /// Adds a table that begins at the end of this one.
    pub(in crate::log) fn extend(&mut self, next: &Self) {
        self.entries.extend_from_slice(&next.entries);
        self.tags.extend_from_slice(&next.tags);
        self.offsets.end = next.offsets.end;
        self.batch_bytes += next.batch_bytes;
    }

    pub(in crate::log) fn remove_from(&mut self, end: Offset) {
        let kept = self.count_before(end);
        self.entries.truncate(kept);
        self.tags.truncate(kept);
        self.offsets = self.offsets.start.min(end)..self.offsets.end.min(end);
    }

    pub(in crate::log) fn remove_before(&mut self, start: Offset) {
        if start <= self.offsets.start {
            return;
        }
        let removed = self.count_before(start);
        // The lists keep the room that they have needed, because they will need it again.
        let room = self.entries.len() + self.entries.len() / 2;
        self.entries.drain(..removed);
        self.entries.shrink_to(room);
        self.tags.drain(..removed);
        self.tags.shrink_to(room);
        self.offsets = start..self.offsets.end.max(start);
        self.batch_bytes = 0;
    }

    pub(in crate::log) fn entries_in(&self, offsets: &Range<Offset>) -> &[Entry] {
        &self.entries[self.places_of(offsets)]
    }

    /// Returns the first `limit` entries with a hash, in the order of the search.
    pub(in crate::log) fn find(
        &self,
        hash: u32,
        offsets: &Range<Offset>,
        direction: Direction,
        limit: usize,
    ) -> Vec<Entry> {
        let places = self.places_of(offsets);
        let tags = self.tags[places.clone()].chunks(CHUNK_TAGS);
        let found = tags
            .zip(self.entries[places].chunks(CHUNK_TAGS))
            .filter(|(tags, _)| tags.contains(&(hash as u16)))
            .flat_map(|(_, entries)| entries)
            .filter(|entry| entry.hash == hash)
            .copied();
        match direction {
            Direction::Forward => found.take(limit).collect(),
            Direction::Backward => found.rev().take(limit).collect(),
        }
    }

    fn places_of(&self, offsets: &Range<Offset>) -> Range<usize> {
        let first = self.count_before(offsets.start);
        first..self.count_before(offsets.end).max(first)
    }

    fn count_before(&self, offset: Offset) -> usize {
        self.entries.partition_point(|it| it.offset < offset)
    }
}
