//! The counts of the dead letters in one partition, in blocks of offsets. A redrive or a deletion
//! therefore costs the blocks that it touches, and not all letters.

use std::{collections::BTreeMap, ops::Range};

use quipu_model::{RedrivenOffsets, batch::Record, headers};
use quipu_queues::QueueName;

/// The maximum number of queues in one block. Clients can write letters with any headers.
const MAX_QUEUES: usize = 1000;
/// A block grows to this share of the offsets, so the blocks of a billion letters are under 1,000.
const BLOCK_SHARE: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct LetterCounts {
    /// The letters that do not count, because they were redriven or deleted.
    skipped: RedrivenOffsets,
    /// Sorted and disjoint. The offsets between them are not counted yet.
    blocks: Vec<Block>,
}

#[derive(Debug)]
struct Block {
    offsets: Range<u64>,
    by_queue: BTreeMap<QueueName, u64>,
}

/// Offsets that no block has.
#[derive(Debug)]
pub(super) struct Uncounted {
    pub(super) offsets: Range<u64>,
    /// The first one whose letter can count.
    pub(super) first_needed: u64,
}

impl LetterCounts {
    /// Forgets the blocks in which other letters are redriven or deleted than before.
    pub(super) fn skip(&mut self, skipped: RedrivenOffsets) {
        for changed in self.skipped.differences(&skipped) {
            let is_apart = |it: &Range<u64>| it.end <= changed.start || changed.end <= it.start;
            self.blocks.retain(|it| is_apart(&it.offsets));
        }
        self.skipped = skipped;
    }

    /// Returns the first offsets before `end` that are not counted.
    pub(super) fn uncounted(&self, end: u64) -> Option<Uncounted> {
        let mut start = self.skipped.next();
        let blocks = self.blocks.iter().map(|it| it.offsets.clone());
        for block in blocks.chain(std::iter::once(end..end)) {
            let (first_needed, limit) =
                (self.skipped.end_of_range_with(start), block.start.min(end));
            if first_needed < limit {
                let offsets = start..limit;
                return Some(Uncounted {
                    offsets,
                    first_needed,
                });
            }
            start = start.max(block.end);
        }
        None
    }

    /// Counts the letters at the start of a result of [`Self::uncounted`]. The log ends at `end`.
    pub(super) fn add(
        &mut self,
        offsets: Range<u64>,
        letters: impl Iterator<Item = Record>,
        end: u64,
    ) {
        let max_length = end.saturating_sub(self.skipped.next()) / BLOCK_SHARE;
        let place = self
            .blocks
            .partition_point(|it| it.offsets.end <= offsets.start);
        let has_room = |it: &Range<u64>| it.end == offsets.start && it.end - it.start < max_length;
        let open = place
            .checked_sub(1)
            .filter(|it| has_room(&self.blocks[*it].offsets));
        if open.is_none() {
            let (offsets, by_queue) = (offsets.clone(), BTreeMap::new());
            self.blocks.insert(place, Block { offsets, by_queue });
        }
        let block = &mut self.blocks[open.unwrap_or(place)];
        block.offsets.end = offsets.end;
        for letter in letters {
            if offsets.contains(&letter.offset.get()) && !self.skipped.has(&letter) {
                block.count(&letter);
            }
        }
    }

    /// Returns lower bounds while offsets are uncounted.
    pub(super) fn by_queue(&self) -> BTreeMap<&QueueName, u64> {
        let mut sums = BTreeMap::new();
        for (queue, letters) in self.blocks.iter().flat_map(|it| &it.by_queue) {
            *sums.entry(queue).or_default() += letters;
        }
        sums
    }
}

impl Block {
    fn count(&mut self, letter: &Record) {
        let text = |name| headers::text(&letter.headers, name);
        if let (Some(topic), Some(group)) = (text(headers::ORIGIN_TOPIC), text(headers::GROUP))
            && let Ok(queue) = QueueName::new(topic, group)
            && (self.by_queue.len() < MAX_QUEUES || self.by_queue.contains_key(&queue))
        {
            *self.by_queue.entry(queue).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{LetterClass, Offset, TimestampMs, batch::RecordHeader};

    use super::*;

    const END: u64 = 3200;

    /// The letters belong to the queues `q0` and `q1` in turn.
    fn letter(offset: u64) -> Record {
        let header = |name: &'static str| RecordHeader {
            key: name.into(),
            value: Some(format!("q{}", offset % 2).into()),
        };
        Record {
            offset: Offset::new(offset),
            timestamp: TimestampMs::new(0),
            key: None,
            value: None,
            headers: vec![header(headers::ORIGIN_TOPIC), header(headers::GROUP)],
        }
    }

    /// Counts in batches of ten, checks the total, and returns the number of letters that it read.
    fn recount(counts: &mut LetterCounts, skipped: &RedrivenOffsets) -> u64 {
        let expected = (0..END).filter(|it| !skipped.has(&letter(*it))).count() as u64;
        let total = |counts: &LetterCounts| counts.by_queue().values().sum::<u64>();
        counts.skip(skipped.clone());
        let mut read = 0;
        while let Some(it) = counts.uncounted(END) {
            assert!(total(counts) <= expected);
            let batch = it.first_needed / 10 * 10..it.first_needed / 10 * 10 + 10;
            let offsets = it.offsets.start..it.offsets.end.min(batch.end);
            counts.add(offsets, batch.map(letter), END);
            read += 10;
        }
        assert_eq!(total(counts), expected);
        read
    }

    #[test]
    fn a_change_costs_only_the_blocks_that_it_touches() {
        let (mut counts, mut skipped) = (LetterCounts::default(), RedrivenOffsets::default());
        assert_eq!(recount(&mut counts, &skipped), END);
        assert_eq!(recount(&mut counts, &skipped), 0);
        for range in [0..1, 1505..1506, 1506..2500, 2500..2501] {
            skipped.insert(range);
            assert!(recount(&mut counts, &skipped) <= 200);
        }
        skipped.select(LetterClass::of(&letter(1), false), 300..400);
        assert!(recount(&mut counts, &skipped) <= 200);
        skipped.advance_to(750);
        assert!(recount(&mut counts, &skipped) <= 100);
        recount(&mut counts, &RedrivenOffsets::default());
    }
}
