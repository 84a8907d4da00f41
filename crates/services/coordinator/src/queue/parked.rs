//! The waiting records whose attributes are only in the log, in about three bits each.

use std::collections::BTreeMap;

use quipu_model::Offset;

use super::range::OffsetRange;

/// The records of one level leave the log in the order of their offsets. A higher level is more
/// urgent.
pub(super) type Level = u8;

const WORD_OFFSETS: u64 = u128::BITS as u64;

/// One bit for each offset, by the number of its word. No word is zero.
type Words = BTreeMap<u64, u128>;

#[derive(Debug, Default)]
pub(super) struct Parked {
    /// No level is empty.
    levels: BTreeMap<Level, Words>,
    records: u64,
}

impl Parked {
    const WORD_BYTES: usize = 44;

    pub(super) fn records(&self) -> u64 {
        self.records
    }

    pub(super) fn memory_bytes(&self) -> usize {
        Self::WORD_BYTES * self.levels.values().map(Words::len).sum::<usize>()
    }

    /// Returns the levels that have records, the most urgent first.
    pub(super) fn levels(&self) -> impl ExactSizeIterator<Item = Level> + '_ {
        self.levels.keys().rev().copied()
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        let firsts = self.levels();
        let firsts = firsts.filter_map(|level| self.of_level(level, OffsetRange::ALL).next());
        firsts.map(|run| run.first).min()
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        let (number, bit) = (offset.get() / WORD_OFFSETS, offset.get() % WORD_OFFSETS);
        let mut words = self.levels.values().filter_map(|it| it.get(&number));
        words.any(|word| word >> bit & 1 == 1)
    }

    /// Returns the records of a level in ascending order. Two runs can touch.
    pub(super) fn of_level(
        &self,
        level: Level,
        within: OffsetRange,
    ) -> impl Iterator<Item = OffsetRange> + '_ {
        let words = self.levels.get(&level).into_iter();
        let words = words.flat_map(move |it| it.range(numbers(within)));
        words.flat_map(move |(number, word)| runs(*number, word & mask(*number, within)))
    }

    /// Returns the records of all levels in ascending order.
    pub(super) fn within(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (OffsetRange, Level)> + '_ {
        let levels = self.levels();
        let levels = levels.map(|level| (level, self.of_level(level, range).peekable()));
        let mut levels: Vec<_> = levels.collect();
        std::iter::from_fn(move || {
            let heads = levels.iter_mut();
            let heads = heads.filter_map(|(level, runs)| Some((runs.peek()?.first, *level, runs)));
            let (_, level, runs) = heads.min_by_key(|(first, ..)| *first)?;
            Some((runs.next()?, level))
        })
    }

    /// Adds records that are not parked.
    pub(super) fn insert(&mut self, range: OffsetRange, level: Level) {
        for number in numbers(range) {
            let word = self.levels.entry(level).or_default().entry(number);
            *word.or_default() |= mask(number, range);
        }
        self.records += range.len();
    }

    /// Removes the records of a range, and returns their number.
    pub(super) fn remove(&mut self, range: OffsetRange) -> u64 {
        let mut removed = 0;
        self.levels.retain(|_, words| {
            let emptied = words.extract_if(numbers(range), |number, word| {
                let bits = *word & mask(*number, range);
                removed += u64::from(bits.count_ones());
                *word &= !bits;
                *word == 0
            });
            emptied.for_each(drop);
            !words.is_empty()
        });
        assert!(
            removed <= self.records,
            "{removed} of {} parked records are removed",
            self.records
        );
        self.records -= removed;
        removed
    }
}

/// Returns the numbers of the words that have offsets of a range.
fn numbers(range: OffsetRange) -> std::ops::Range<u64> {
    match range.is_empty() {
        true => 0..0,
        false => range.first.get() / WORD_OFFSETS..range.end.get().div_ceil(WORD_OFFSETS),
    }
}

/// Returns the bits of a word that belong to a range.
fn mask(number: u64, range: OffsetRange) -> u128 {
    let from = |offset: Offset| {
        let bit = offset.get().saturating_sub(number * WORD_OFFSETS);
        u128::MAX.unbounded_shl(bit.min(WORD_OFFSETS) as u32)
    };
    from(range.first) & !from(range.end)
}

fn runs(number: u64, mut word: u128) -> impl Iterator<Item = OffsetRange> {
    let offset = move |bit: u32| Offset::new(number * WORD_OFFSETS + u64::from(bit));
    std::iter::from_fn(move || {
        let first = (word != 0).then(|| word.trailing_zeros())?;
        let end = first + (word >> first).trailing_ones();
        word &= u128::MAX.unbounded_shl(end);
        Some(OffsetRange::new(offset(first), offset(end)))
    })
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    #[test]
    fn parked_records_match_a_map() {
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut parked, mut model) = (Parked::default(), BTreeMap::new());
            for _ in 0..100 {
                let first = Offset::new(random.random_range(0..600));
                let range = OffsetRange::new(first, first.plus(random.random_range(0..200)));
                let removed = range.offsets().filter_map(|it| model.remove(&it)).count();
                assert_eq!(parked.remove(range), removed as u64, "seed {seed}");
                if let level @ 0..3 = random.random_range(0..4) {
                    parked.insert(range, level);
                    model.extend(range.offsets().map(|it| (it, level)));
                }
                let runs = parked.within(OffsetRange::ALL);
                let all = runs.flat_map(|(run, level)| run.offsets().map(move |it| (it, level)));
                assert!(all.eq(model.clone()), "seed {seed}");
                assert_eq!(parked.first_offset(), model.keys().next().copied());
                assert_eq!(parked.contains(first), model.contains_key(&first));
                assert_eq!(parked.records(), model.len() as u64);
            }
        }
    }
}
