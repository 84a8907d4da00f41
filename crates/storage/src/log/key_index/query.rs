//! The question, the progress and the answer of a search by key.

use std::ops::Range;

use bytes::Bytes;
use quipu_model::{Offset, RecordBatch};

use super::entry::is_compressed;

/// The number of index entries that a search takes at a time.
const MAX_HITS: usize = 256;

/// The order of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The oldest batch comes first.
    Forward,
    /// The newest batch comes first.
    Backward,
}

/// Where a search may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum Reach {
    /// The table, the tail and the page cache. The search does not block.
    Memory,
    Disk,
}

/// Asks for the batches that can contain a key.
#[derive(Clone, Debug)]
pub struct KeyQuery {
    /// The key. An empty one differs from none.
    pub key: Bytes,
    /// The offsets to search.
    pub offsets: Range<Offset>,
    /// The end of the offsets at which the search begins.
    pub direction: Direction,
    /// The limit of the size of all returned batches. The first one can exceed it.
    pub max_bytes: usize,
}

/// A batch that can contain a key.
#[derive(Clone, Debug)]
pub struct KeyBatch {
    /// The stored batch, or an [excerpt](RecordBatch::excerpt) of it.
    pub batch: RecordBatch,
    /// The offsets that count. The batch has each record of the key among them. Its other records
    /// are not searched, or come with another result.
    pub offsets: Range<Offset>,
}

/// The result of one step of a search.
#[derive(Clone, Debug)]
pub struct KeyBatches {
    /// The batches, in the order of the search. They need not contain the key.
    pub batches: Vec<KeyBatch>,
    /// The offsets that are not searched yet. The search is complete if this is empty.
    pub rest: Range<Offset>,
}

/// A block of an object in the bucket.
#[derive(Debug)]
pub struct EvictedBlock {
    /// The offsets that the block covers.
    pub offsets: Range<Offset>,
    /// Its checked batches.
    pub bytes: Bytes,
}

/// A search that goes from the memory to the disk and to the bucket, as far as it must.
#[derive(Debug)]
pub struct KeySearch {
    /// Its offsets are those that are not searched yet.
    pub(in crate::log) query: KeyQuery,
    asked: Range<Offset>,
    batches: Vec<KeyBatch>,
    found_bytes: usize,
    /// The bytes that the search has read, or their equivalent.
    pub(in crate::log) work_bytes: usize,
    /// The log start offset. A search does not pass deleted offsets.
    pub(in crate::log) floor: Offset,
    pub(in crate::log) is_stopped: bool,
    /// The next offsets to search, if they are only in the bucket.
    pub(in crate::log) evicted: Option<Range<Offset>>,
}

impl KeySearch {
    /// Begins a search.
    pub fn new(query: KeyQuery) -> Self {
        Self {
            asked: query.offsets.clone(),
            query,
            batches: Vec::new(),
            found_bytes: 0,
            work_bytes: 0,
            floor: Offset::ZERO,
            is_stopped: false,
            evicted: None,
        }
    }

    /// Returns whether the search has a result, so that it need not go on to a slower medium.
    pub fn is_over(&self) -> bool {
        !self.can_continue() || !self.batches.is_empty()
    }

    /// Returns an offset of the block in the bucket that the search needs next.
    pub fn evicted_offset(&self) -> Option<Offset> {
        let evicted = self.evicted.as_ref().filter(|_| !self.is_over());
        evicted.map(|_| self.edge())
    }

    /// Returns what the search has found so far.
    pub fn finish(self) -> KeyBatches {
        KeyBatches {
            batches: self.batches,
            rest: self.query.offsets,
        }
    }

    pub(in crate::log) fn can_continue(&self) -> bool {
        !self.is_stopped && !self.query.offsets.is_empty()
    }

    pub(in crate::log) fn has_moved(&self) -> bool {
        self.query.offsets != self.asked
    }

    /// Returns the next offset to search. There must be one.
    pub(in crate::log) fn edge(&self) -> Offset {
        match self.query.direction {
            Direction::Forward => self.query.offsets.start,
            Direction::Backward => Offset::new(self.query.offsets.end.get() - 1),
        }
    }

    pub(in crate::log) fn max_hits(&self) -> usize {
        (self.query.max_bytes / 64).clamp(1, MAX_HITS)
    }

    /// Notes that the key has no further record up to the far end of these offsets.
    pub(in crate::log) fn pass(&mut self, offsets: Range<Offset>) {
        let rest = &mut self.query.offsets;
        match self.query.direction {
            Direction::Forward => rest.start = offsets.end.clamp(rest.start, rest.end),
            Direction::Backward => {
                rest.end = offsets.start.max(self.floor).clamp(rest.start, rest.end);
            }
        }
    }

    /// Notes that the key has no further record before the search reaches this offset.
    pub(in crate::log) fn skip_to(&mut self, offset: Offset) {
        self.pass(offset.plus(1)..offset);
    }

    /// Returns whether a scan must return a batch. It leaves decompression to the caller, who would
    /// otherwise repeat it.
    pub(in crate::log) fn may_match(&self, batch: &RecordBatch) -> bool {
        if is_compressed(batch) {
            return batch.header().record_count > 0;
        }
        let mut has_key = false;
        let _ = batch.visit(|record| has_key |= record.key == Some(&self.query.key[..]));
        has_key && !batch.header().is_control()
    }

    /// Adds the next stored batch, or stops the search before it.
    pub(in crate::log) fn add(&mut self, batch: RecordBatch) {
        self.add_for(offsets_of(&batch), batch);
    }

    /// Like [`Self::add`], for a batch that has only the records of some offsets.
    pub(in crate::log) fn add_for(&mut self, offsets: Range<Offset>, batch: RecordBatch) {
        self.found_bytes += batch.bytes().len();
        self.is_stopped = self.found_bytes >= self.query.max_bytes;
        if self.found_bytes <= self.query.max_bytes || self.batches.is_empty() {
            let offsets = overlap(&offsets, &self.query.offsets);
            self.pass(offsets.clone());
            self.batches.push(KeyBatch { batch, offsets });
        }
    }

    /// Adds all candidates among the next offsets. They are in the order of the log.
    pub(in crate::log) fn add_all(
        &mut self,
        offsets: Range<Offset>,
        mut batches: Vec<RecordBatch>,
    ) {
        if self.query.direction == Direction::Backward {
            batches.reverse();
        }
        for batch in batches {
            self.add(batch);
            if self.is_stopped {
                return;
            }
        }
        self.pass(offsets);
    }
}

pub(in crate::log) fn offsets_of(batch: &RecordBatch) -> Range<Offset> {
    batch.header().base_offset..batch.header().next_offset()
}

/// Returns the offsets that both ranges have. The result can end before its start.
pub(in crate::log) fn overlap(a: &Range<Offset>, b: &Range<Offset>) -> Range<Offset> {
    a.start.max(b.start)..a.end.min(b.end)
}
