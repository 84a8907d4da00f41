//! The redriven offsets of a partition, in a form that fits into the metadata of a committed
//! offset.

use std::ops::Range;

/// The maximum size of the metadata of a committed offset, in bytes.
const MAX_METADATA_BYTES: usize = 4096;

/// The set of redriven offsets: all offsets before `next`, and some later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedrivenOffsets {
    next: u64,
    /// Sorted ranges after `next`, with gaps between them.
    later_ranges: Vec<Range<u64>>,
}

impl RedrivenOffsets {
    /// The name of a dead-letter topic and this suffix form the group that stores the offsets.
    pub const GROUP_SUFFIX: &str = ".redrive";

    /// Decodes a committed offset and its metadata. Invalid ranges are ignored, so their dead
    /// letters are redriven again.
    pub fn decode(next: u64, text: &str) -> Self {
        let mut offsets = Self {
            next,
            later_ranges: Vec::new(),
        };
        let ranges = text.split(',').filter_map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last) = (first.parse::<u64>().ok()?, last.parse::<u64>().ok()?);
            Some(first..last.checked_add(1)?)
        });
        for range in ranges {
            let is_after_last = offsets
                .later_ranges
                .last()
                .map_or(range.start > next, |last| range.start > last.end);
            if is_after_last && range.start < range.end {
                offsets.later_ranges.push(range);
            }
        }
        offsets
    }

    /// The first offset that was not redriven.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Encodes the ranges after `next`, or returns `None` if the result is too large to be stored.
    pub fn encode(&self) -> Option<String> {
        let ranges = self
            .later_ranges
            .iter()
            .map(|range| match range.end - range.start {
                1 => range.start.to_string(),
                _ => format!("{}-{}", range.start, range.end - 1),
            });
        let text = ranges.collect::<Vec<_>>().join(",");
        (text.len() <= MAX_METADATA_BYTES).then_some(text)
    }

    /// Encodes as many ranges as can be stored. The dead letters of the others are redriven again.
    pub fn encode_fitting(&self) -> String {
        let mut fitting = self.clone();
        loop {
            match fitting.encode() {
                Some(text) => return text,
                None => fitting.later_ranges.pop(),
            };
        }
    }

    /// Returns whether the dead letter at this offset was redriven.
    pub fn contains(&self, offset: u64) -> bool {
        offset < self.next
            || self
                .later_ranges
                .iter()
                .any(|range| range.contains(&offset))
    }

    /// Adds all offsets before `earliest`, the first one that the partition retains.
    pub fn advance_to(&mut self, earliest: u64) {
        self.next = self.next.max(earliest);
        self.merge_ranges();
    }

    /// Adds a range of offsets.
    pub fn insert(&mut self, new: Range<u64>) {
        let ranges = &mut self.later_ranges;
        let first = ranges.partition_point(|range| range.end < new.start);
        let end = ranges.partition_point(|range| range.start <= new.end);
        let touching = ranges.drain(first..end);
        let merged = touching.fold(new, |a, b| a.start.min(b.start)..a.end.max(b.end));
        ranges.insert(first, merged);
        self.merge_ranges();
    }

    fn merge_ranges(&mut self) {
        while let Some(first) = self.later_ranges.first()
            && first.start <= self.next
        {
            self.next = self.next.max(first.end);
            self.later_ranges.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::RedrivenOffsets;

    #[test]
    fn redriven_offsets_merge_into_ranges() {
        let mut offsets = RedrivenOffsets::default();
        for offset in [3, 5, 4, 9, 1] {
            offsets.insert(offset..offset + 1);
        }
        assert_eq!(offsets.encode().as_deref(), Some("1,3-5,9"));
        assert_eq!(offsets.next(), 0);
        offsets.insert(0..1);
        offsets.insert(2..3);
        assert_eq!(
            (offsets.next(), offsets.encode().as_deref()),
            (6, Some("9"))
        );
        offsets.advance_to(9);
        assert_eq!(
            (offsets.next(), offsets.encode().as_deref()),
            (10, Some(""))
        );
    }

    #[test]
    fn encoded_offsets_survive_round_trip() {
        for seed in 0..100 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut offsets, mut all) = (RedrivenOffsets::default(), BTreeSet::new());
            for _ in 0..100 {
                let offset = random.random_range(0..150);
                let range = offset..offset + random.random_range(1..4);
                offsets.insert(range.clone());
                all.extend(range);
                offsets = RedrivenOffsets::decode(offsets.next(), &offsets.encode().unwrap());
                for offset in 0..152 {
                    assert_eq!(
                        offsets.contains(offset),
                        all.contains(&offset),
                        "seed {seed}"
                    );
                }
            }
        }
    }

    #[test]
    fn invalid_ranges_are_ignored_and_too_many_rejected() {
        let offsets = RedrivenOffsets::decode(5, "x,3,7-6,8,8-9,18446744073709551615,20-");
        assert_eq!(offsets.encode().as_deref(), Some("8"));
        let mut offsets = RedrivenOffsets::default();
        for offset in 0..2000 {
            offsets.insert(offset * 2 + 1..offset * 2 + 2);
        }
        assert_eq!(offsets.encode(), None);
        let stored = RedrivenOffsets::decode(0, &offsets.encode_fitting());
        assert!(stored.contains(1) && !stored.contains(3999));
    }
}
