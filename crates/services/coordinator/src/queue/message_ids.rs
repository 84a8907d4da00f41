//! The ids of recent records, for deduplication.

use std::collections::{BTreeMap, HashMap};

use quipu_model::{Offset, TimestampMs};

use super::range::OffsetRange;

/// The hash of a message id, and the timestamp of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId {
    pub hash: [u8; 16],
    pub timestamp: TimestampMs,
}

#[derive(Debug, Default)]
pub(super) struct MessageIds {
    by_offset: BTreeMap<Offset, MessageId>,
    /// The newest record of each id.
    by_hash: HashMap<[u8; 16], Offset>,
}

impl MessageIds {
    pub(super) fn memory_bytes(&self) -> usize {
        104 * self.by_offset.len()
    }

    /// Returns the timestamp of the newest record with an id.
    pub(super) fn last_seen(&self, hash: &[u8; 16]) -> Option<TimestampMs> {
        Some(self.by_offset.get(self.by_hash.get(hash)?)?.timestamp)
    }

    pub(super) fn within(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (Offset, MessageId)> + '_ {
        self.by_offset
            .range(range.bounds())
            .map(|(offset, id)| (*offset, *id))
    }

    pub(super) fn insert(&mut self, ids: &[(Offset, MessageId)]) {
        for (offset, id) in ids {
            self.by_offset.insert(*offset, *id);
            let newest = self.by_hash.entry(id.hash).or_insert(*offset);
            *newest = (*newest).max(*offset);
        }
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        for (offset, id) in self.by_offset.extract_if(range.bounds(), |_, _| true) {
            if self.by_hash.get(&id.hash) == Some(&offset) {
                self.by_hash.remove(&id.hash);
            }
        }
        self.by_hash.shrink_to(4 * self.by_hash.len());
    }
}
