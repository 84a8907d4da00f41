//! The handled dead letters of a partition, in a form that fits into the metadata of a committed
//! offset.
//!
//! The text is a list with commas. An entry is an offset `7`, a range `7-9`, or a *selection*
//! `~CLASS.FIRST.LENGTH` in hexadecimal: all letters of one [`LetterClass`] in a range. A selection
//! has the same size however many other letters lie between its own.
//!
//! An entry `#N` names a *page*: further entries in the metadata of the same partition in another
//! group. Page 0 is the one with the committed offset, and only it names others.

use std::{collections::BTreeMap, ops::Range};

use crate::{batch::Record, headers};

/// A hash of all that a redrive or a discard selects a dead letter by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LetterClass(u64);

impl LetterClass {
    /// The letters of one class are from one queue, and all have a value or none. With `by_key`,
    /// they also have one key.
    pub fn of(letter: &Record, by_key: bool) -> Self {
        let header = |name| headers::value(&letter.headers, name);
        let of_queue = [
            headers::ORIGIN_TOPIC,
            headers::GROUP,
            headers::VALUE_OMITTED,
        ]
        .map(header);
        let parts = of_queue
            .into_iter()
            .chain(by_key.then_some(letter.key.as_deref()));
        // FNV-1a. The hash is stored, so it must never change.
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for part in parts {
            let length = part.map_or(u64::MAX, |it| it.len() as u64).to_le_bytes();
            for byte in length.iter().chain(part.unwrap_or_default()) {
                hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            }
        }
        Self(hash)
    }
}

/// The set of redriven dead letters: all before the offset `next`, and some later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedrivenOffsets {
    next: u64,
    /// Sorted ranges after `next`, with gaps between them.
    later_ranges: Vec<Range<u64>>,
    /// The end of each selection, by its class and its first offset. Those of a class are disjoint.
    selections: BTreeMap<(LetterClass, u64), u64>,
}

impl RedrivenOffsets {
    /// The name of a dead-letter topic and this suffix form the group that stores the offsets.
    const GROUP_SUFFIX: &str = ".redrive";
    /// The maximum size of the text. Kafka's protocol has strings of at most 32,767 bytes.
    pub const MAX_BYTES: usize = 32_000;
    /// The maximum size that brokers up to 0.5.0 store.
    pub const SMALL_BYTES: usize = 4096;

    /// Returns the group that stores a page for a dead-letter topic.
    pub fn group_of(topic: &str, page: u32) -> String {
        match page {
            0 => format!("{topic}{}", Self::GROUP_SUFFIX),
            _ => format!("{topic}{}.{page}", Self::GROUP_SUFFIX),
        }
    }

    /// Returns the dead-letter topic if a group has the name of a page.
    pub fn topic_of(group: &str) -> Option<&str> {
        let (topic, rest) = group.rsplit_once(Self::GROUP_SUFFIX)?;
        let page = rest.strip_prefix('.').and_then(|it| it.parse::<u32>().ok());
        (rest.is_empty() || page.is_some()).then_some(topic)
    }

    /// Returns the pages that the text of page 0 names.
    pub fn pages_in(text: &str) -> impl Iterator<Item = u32> {
        let numbers = text.split(',').filter_map(|it| it.strip_prefix('#'));
        numbers.filter_map(|it| it.parse().ok().filter(|page| *page > 0))
    }

    /// Adds the letters of a further page.
    pub fn add_page(&mut self, text: &str) {
        let page = Self::decode(0, text);
        for range in page.later_ranges {
            self.insert(range);
        }
        for ((class, first), end) in page.selections {
            self.select(class, first..end);
        }
    }

    /// Decodes a committed offset and its metadata. Invalid ranges are ignored, so their dead
    /// letters are redriven again.
    pub fn decode(next: u64, text: &str) -> Self {
        let mut offsets = Self {
            next,
            ..Self::default()
        };
        let selections = text.split(',').filter_map(|entry| {
            let numbers = entry.strip_prefix('~')?.split('.');
            let mut numbers = numbers.map(|it| u64::from_str_radix(it, 16).ok());
            let (class, first) = (numbers.next()??, numbers.next()??);
            Some((
                LetterClass(class),
                first..first.checked_add(numbers.next()??)?,
            ))
        });
        selections.for_each(|(class, range)| offsets.select(class, range));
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

    /// The number of ranges and selections.
    pub fn entries(&self) -> usize {
        self.later_ranges.len() + self.selections.len()
    }

    /// Encodes all that is after `next`. The text can exceed [`Self::MAX_BYTES`].
    pub fn encode(&self) -> String {
        let ranges = self
            .later_ranges
            .iter()
            .map(|range| match range.end - range.start {
                1 => range.start.to_string(),
                _ => format!("{}-{}", range.start, range.end - 1),
            });
        let selections = self
            .selections
            .iter()
            .filter_map(|(&(class, first), &end)| {
                let first = first.max(self.next);
                let is_needed = first < end && self.end_of_range_with(first) < end;
                is_needed.then(|| format!("~{:x}.{first:x}.{:x}", class.0, end - first))
            });
        selections.chain(ranges).collect::<Vec<_>>().join(",")
    }

    /// Returns ranges outside of which both sets have the same letters.
    pub fn differences(&self, other: &Self) -> Vec<Range<u64>> {
        let mut found = Vec::new();
        for (one, other) in [(self, other), (other, self)] {
            found.extend((one.next < other.next).then_some(one.next..other.next));
            let ranges = one.later_ranges.iter();
            let lacking = ranges.filter(|it| other.end_of_range_with(it.start) < it.end);
            found.extend(lacking.map(|it| other.end_of_range_with(it.start)..it.end));
            let selections = one.selections.iter();
            let changed = selections.filter(|(key, end)| other.selections.get(key) != Some(end));
            found.extend(changed.map(|((_, first), end)| *first..*end));
        }
        found
    }

    /// Returns the end of the redriven range with an offset, or the offset itself without one.
    pub fn end_of_range_with(&self, offset: u64) -> u64 {
        let index = self.later_ranges.partition_point(|it| it.end <= offset);
        let range = self.later_ranges.get(index).filter(|it| it.start <= offset);
        range.map_or(offset.max(self.next), |it| it.end)
    }

    fn contains(&self, offset: u64) -> bool {
        self.end_of_range_with(offset) > offset
    }

    /// Returns whether a dead letter was redriven.
    pub fn has(&self, letter: &Record) -> bool {
        let offset = letter.offset.get();
        let is_selected = |by_key| self.has_in(LetterClass::of(letter, by_key), offset);
        self.contains(offset)
            || !self.selections.is_empty() && (is_selected(false) || is_selected(true))
    }

    /// Returns whether a range or a selection of this class has an offset.
    pub fn has_in(&self, class: LetterClass, offset: u64) -> bool {
        let mut earlier = self.selections.range((class, 0)..=(class, offset));
        earlier.next_back().is_some_and(|(_, end)| offset < *end) || self.contains(offset)
    }

    /// Adds the letters of a class in a range of offsets.
    pub fn select(&mut self, class: LetterClass, mut new: Range<u64>) {
        let (start, places) = (new.start, (class, 0)..=(class, new.end));
        for ((_, first), end) in self.selections.extract_if(places, |_, end| *end >= start) {
            new = new.start.min(first)..new.end.max(end);
        }
        self.selections.insert((class, new.start), new.end);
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
        let mut merged = 0;
        while let Some(first) = self.later_ranges.get(merged)
            && first.start <= self.next
        {
            (self.next, merged) = (self.next.max(first.end), merged + 1);
        }
        self.later_ranges.drain(..merged);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;
    use crate::{Offset, TimestampMs};

    #[test]
    fn redriven_offsets_merge_into_ranges() {
        let mut offsets = RedrivenOffsets::default();
        for offset in [3, 5, 4, 9, 1] {
            offsets.insert(offset..offset + 1);
        }
        assert_eq!(offsets.encode(), "1,3-5,9");
        assert_eq!(offsets.next(), 0);
        offsets.insert(0..1);
        offsets.insert(2..3);
        assert_eq!((offsets.next(), offsets.encode().as_str()), (6, "9"));
        offsets.advance_to(9);
        assert_eq!((offsets.next(), offsets.encode().as_str()), (10, ""));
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
                offsets = RedrivenOffsets::decode(offsets.next(), &offsets.encode());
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
    fn a_group_names_its_dead_letter_topic() {
        for (topic, page) in [
            ("a.dead", 0),
            ("a.dead", 12),
            ("a.redrive", 0),
            ("a.redrive.1", 1),
        ] {
            let group = RedrivenOffsets::group_of(topic, page);
            assert_eq!(RedrivenOffsets::topic_of(&group), Some(topic));
        }
        for group in ["a", "a.redriver", "a.redrive.", "a.redrive.b"] {
            assert_eq!(RedrivenOffsets::topic_of(group), None);
        }
    }

    #[test]
    fn invalid_entries_are_ignored() {
        let text = "x,3,7-6,8,8-9,18446744073709551615,20-,~1.2,~1.9.ffffffffffffffff,~z.9.1";
        assert_eq!(RedrivenOffsets::decode(5, text).encode(), "8");
    }

    #[test]
    fn a_selection_has_only_the_letters_of_its_class() {
        let letter = |offset, key: &'static str| Record {
            offset: Offset::new(offset),
            timestamp: TimestampMs::NONE,
            key: Some(key.into()),
            value: None,
            headers: Vec::new(),
        };
        let (mut offsets, class) = (
            RedrivenOffsets::default(),
            LetterClass::of(&letter(0, "a"), true),
        );
        for range in [16..20, 30..40, 18..32] {
            offsets.select(class, range);
        }
        assert_eq!(offsets.encode(), "~361382f422745197.10.18");
        let mut offsets = RedrivenOffsets::decode(0, &offsets.encode());
        let letters = [(15, "a"), (16, "a"), (17, "b"), (39, "a"), (40, "a")];
        let found = letters.map(|(offset, key)| offsets.has(&letter(offset, key)));
        assert_eq!(found, [false, true, false, true, false]);
        offsets.insert(10..45);
        assert_eq!(offsets.encode(), "10-44");
    }
}
