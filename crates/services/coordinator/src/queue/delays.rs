//! The records that wait for a retry, in about 20 bytes for each run.

use std::collections::{BTreeMap, BTreeSet};

use quipu_model::{Offset, TimestampMs};

use super::{
    locks::Counts,
    range::{BLOCK_OFFSETS, OffsetRange, sort_ranges},
};

/// Records of one block that return at the same time.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u16,
    end: u16,
    counts: Counts,
    until: TimestampMs,
}

impl Run {
    fn range(self, block: u64) -> OffsetRange {
        let base = Offset::new(block * BLOCK_OFFSETS);
        OffsetRange::new(base.plus(self.first.into()), base.plus(self.end.into()))
    }

    fn len(&self) -> u64 {
        (self.end - self.first).into()
    }
}

/// Returns the places of a range's offsets within a block.
fn places(block: u64, range: OffsetRange) -> (u16, u16) {
    let place = |it: Offset| {
        it.since(Offset::new(block * BLOCK_OFFSETS))
            .min(BLOCK_OFFSETS) as u16
    };
    (place(range.first), place(range.end))
}

/// Records with the time of day at which they can be delivered again.
#[derive(Debug, Default)]
pub(super) struct Delays {
    /// The runs of each block in ascending order. No block is empty.
    blocks: BTreeMap<u64, Vec<Run>>,
    /// The blocks by their earliest time.
    by_time: BTreeSet<(TimestampMs, u64)>,
    records: u64,
    capacity: usize,
}

impl Delays {
    const BLOCK_BYTES: usize = 96;

    pub(super) fn records(&self) -> u64 {
        self.records
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.len() * Self::BLOCK_BYTES + self.capacity * size_of::<Run>()
    }

    pub(super) fn next_time(&self) -> Option<TimestampMs> {
        self.by_time.first().map(|(time, _)| *time)
    }

    pub(super) fn get(&self, offset: Offset) -> Option<(Counts, TimestampMs)> {
        Some(self.overlapping(offset.into()).next()?.1)
    }

    /// Returns the runs in a range in order, without the offsets outside the range.
    pub(super) fn overlapping(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (OffsetRange, (Counts, TimestampMs))> + '_ {
        let blocks = self.blocks.range(range.blocks());
        blocks.flat_map(move |(&block, runs)| {
            let (first, end) = places(block, range);
            let runs = runs[runs.partition_point(|it| it.end <= first)..].iter();
            runs.take_while(move |it| it.first < end)
                .map(move |it| (it.range(block).intersection(range), (it.counts, it.until)))
        })
    }

    /// Adds records that are not delayed.
    pub(super) fn insert(&mut self, range: OffsetRange, counts: Counts, until: TimestampMs) {
        for block in range.blocks() {
            let (first, end) = places(block, range);
            self.change(block, |runs| {
                let index = runs.partition_point(|it| it.end <= first);
                match runs[..index].last_mut() {
                    Some(it) if (it.end, it.counts, it.until) == (first, counts, until) => {
                        it.end = end;
                    }
                    _ => {
                        let run = Run {
                            first,
                            end,
                            counts,
                            until,
                        };
                        runs.insert(index, run);
                    }
                }
            });
        }
    }

    /// Removes the records of a range and returns them.
    pub(super) fn remove(&mut self, range: OffsetRange) -> Vec<(OffsetRange, Counts)> {
        let removed = self.overlapping(range);
        let removed: Vec<_> = removed.map(|(run, (counts, _))| (run, counts)).collect();
        let block_of = |it: &(OffsetRange, Counts)| it.0.blocks().start;
        for part in removed.chunk_by(|a, b| block_of(a) == block_of(b)) {
            let block = block_of(&part[0]);
            let (first, end) = places(block, range);
            self.change(block, |runs| {
                let index = runs.partition_point(|it| it.end <= first);
                let (mut before, mut after) = (runs[index], runs[index + part.len() - 1]);
                (before.end, after.first) = (first, end);
                let rests = [before, after].into_iter().filter(|it| it.first < it.end);
                runs.splice(index..index + part.len(), rests);
            });
        }
        removed
    }

    fn change(&mut self, block: u64, change: impl FnOnce(&mut Vec<Run>)) {
        let earliest = |runs: &[Run]| Some((runs.iter().map(|it| it.until).min()?, block));
        let mut runs = self.blocks.remove(&block).unwrap_or_default();
        earliest(&runs).map(|it| self.by_time.remove(&it));
        self.records -= runs.iter().map(Run::len).sum::<u64>();
        self.capacity -= runs.capacity();
        change(&mut runs);
        if let Some(earliest) = earliest(&runs) {
            if runs.capacity() > 2 * runs.len() {
                runs.shrink_to_fit();
            }
            self.records += runs.iter().map(Run::len).sum::<u64>();
            self.capacity += runs.capacity();
            self.by_time.insert(earliest);
            self.blocks.insert(block, runs);
        }
    }

    /// Returns the records whose delay is over, in ascending order, from at most `max_runs` runs.
    pub(super) fn due(&self, now: TimestampMs, max_runs: usize) -> Vec<OffsetRange> {
        let blocks = self.by_time.range(..=(now, u64::MAX));
        let due = blocks.flat_map(|&(_, block)| {
            let runs = self.blocks.get(&block).into_iter().flatten();
            runs.filter(|it| it.until <= now)
                .map(move |it| it.range(block))
        });
        sort_ranges(due.take(max_runs).collect())
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    #[test]
    fn delays_match_a_map() {
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut delays, mut model) = (Delays::default(), BTreeMap::new());
            for _ in 0..100 {
                let first = Offset::new(random.random_range(0..1500));
                let length = random.random_range(0..25) * random.random_range(1..25);
                let range = OffsetRange::new(first, first.plus(length));
                let removed = delays.remove(range).into_iter();
                let expected = range.offsets().filter(|it| model.remove(it).is_some());
                assert!(
                    removed.flat_map(|it| it.0.offsets()).eq(expected),
                    "seed {seed}"
                );
                let time = TimestampMs::new(random.random_range(0..5));
                if random.random() {
                    delays.insert(range, Counts::default(), time);
                    model.extend(range.offsets().map(|it| (it, time)));
                }
                let due = delays.due(time, usize::MAX).into_iter();
                let expected = model.iter().filter(|it| *it.1 <= time).map(|it| *it.0);
                assert!(
                    due.flat_map(OffsetRange::offsets).eq(expected),
                    "seed {seed}"
                );
                assert_eq!(delays.next_time(), model.values().min().copied());
                assert_eq!(delays.records(), model.len() as u64);
            }
            delays.remove(OffsetRange::ALL);
            assert_eq!(delays.memory_bytes(), 0);
        }
    }
}
