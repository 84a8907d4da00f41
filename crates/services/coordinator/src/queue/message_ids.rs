//! The ids of recent records, for deduplication.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use quipu_model::{Offset, TimestampMs};

use super::range::{BLOCK_OFFSETS, OffsetRange};

/// The hash of a message id, and the timestamp of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId {
    pub hash: [u8; 16],
    pub timestamp: TimestampMs,
}

fn half(hash: &[u8; 16]) -> u64 {
    u128::from_le_bytes(*hash) as u64
}

#[derive(Debug, Default)]
pub(super) struct MessageIds {
    /// The ids of each block in ascending order. No block is empty.
    blocks: BTreeMap<u64, Vec<(Offset, MessageId)>>,
    /// The newest record for each half of a hash.
    by_hash: HashMap<u64, Offset>,
    count: usize,
    /// When the ids became known. This is not stored.
    arrivals: VecDeque<Arrivals>,
}

/// The ids before `end` were known by the time `last`. Times are [`Now::elapsed`](crate::Now).
#[derive(Debug)]
struct Arrivals {
    first: Duration,
    last: Duration,
    end: Offset,
}

impl MessageIds {
    /// The approximate memory of an id.
    pub(super) const BYTES: usize = 60;
    const BLOCK_BYTES: usize = 160;

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn memory_bytes(&self) -> usize {
        Self::BYTES * self.count + Self::BLOCK_BYTES * self.blocks.len()
    }

    /// Returns the timestamp of the newest record with an id.
    pub(super) fn last_seen(&self, hash: &[u8; 16]) -> Option<TimestampMs> {
        let (_, id) = self
            .within((*self.by_hash.get(&half(hash))?).into())
            .next()?;
        (id.hash == *hash).then_some(id.timestamp)
    }

    pub(super) fn within(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (Offset, MessageId)> + '_ {
        let blocks = self.blocks.range(range.blocks());
        let ids = blocks.flat_map(move |(_, ids)| &ids[index(ids, range.first)..]);
        ids.copied().take_while(move |it| it.0 < range.end)
    }

    /// Adds the ids of records that have none.
    pub(super) fn insert(&mut self, ids: &[(Offset, MessageId)]) {
        for &(offset, id) in ids {
            let block = self.blocks.entry(offset.get() / BLOCK_OFFSETS).or_default();
            block.insert(index(block, offset), (offset, id));
            let newest = self.by_hash.entry(half(&id.hash)).or_insert(offset);
            *newest = offset.max(*newest);
        }
        self.count += ids.len();
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        let emptied = self.blocks.extract_if(range.blocks(), |_, ids| {
            for (offset, id) in ids.drain(index(ids, range.first)..index(ids, range.end)) {
                if self.by_hash.get(&half(&id.hash)) == Some(&offset) {
                    self.by_hash.remove(&half(&id.hash));
                }
                self.count -= 1;
            }
            ids.is_empty()
        });
        emptied.for_each(drop);
        self.by_hash.shrink_to(2 * self.by_hash.len());
    }

    /// Notes that the ids before `end` are known. The time is precise to a 16th of the window.
    pub(super) fn note_arrival(&mut self, end: Offset, now: Duration, window: Duration) {
        match self.arrivals.back_mut() {
            Some(it) if now <= it.first + window / 16 => (it.last, it.end) = (now, end),
            _ => self.arrivals.push_back(Arrivals {
                first: now,
                last: now,
                end,
            }),
        }
        while self
            .arrivals
            .get(1)
            .is_some_and(|it| it.last + window < now)
        {
            self.arrivals.pop_front();
        }
    }

    /// Returns the offset before which all ids have been known for a whole window.
    pub(super) fn known_for(&self, window: Duration, now: Duration) -> Offset {
        let old = self.arrivals.iter().take_while(|it| it.last + window < now);
        old.last().map_or(Offset::ZERO, |it| it.end)
    }
}

/// Returns the place of the first id at or after an offset.
fn index(ids: &[(Offset, MessageId)], offset: Offset) -> usize {
    ids.partition_point(|it| it.0 < offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorter_window_applies_to_the_known_ids() {
        let (mut ids, second) = (MessageIds::default(), Duration::from_secs(1));
        ids.note_arrival(Offset::new(7), 10 * second, 3600 * second);
        assert_eq!(ids.known_for(second, 11 * second), Offset::ZERO);
        assert_eq!(ids.known_for(second, 12 * second), Offset::new(7));
    }
}
