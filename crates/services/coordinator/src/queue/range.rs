//! Ranges of offsets.

use std::ops::Range;

use quipu_model::Offset;

/// The state of many records is packed into blocks of this many consecutive offsets.
pub(super) const BLOCK_OFFSETS: u64 = 512;

/// The offsets from `first` up to `end`, which is not included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OffsetRange {
    pub first: Offset,
    pub end: Offset,
}

impl OffsetRange {
    /// An offset after all records.
    pub(super) const MAX_END: Offset = Offset::new(u64::MAX);
    pub const ALL: Self = Self::new(Offset::ZERO, Self::MAX_END);

    pub const fn new(first: Offset, end: Offset) -> Self {
        Self { first, end }
    }

    /// Returns the number of offsets.
    pub const fn len(self) -> u64 {
        self.end.since(self.first)
    }

    pub const fn is_empty(self) -> bool {
        self.len() == 0
    }

    pub fn contains(self, offset: Offset) -> bool {
        self.first <= offset && offset < self.end
    }

    pub fn offsets(self) -> impl Iterator<Item = Offset> {
        (self.first.get()..self.end.get()).map(Offset::new)
    }

    pub(super) fn bounds(self) -> Range<Offset> {
        self.first..self.end.max(self.first)
    }

    /// Returns the numbers of the blocks that have offsets of the range.
    pub(super) fn blocks(self) -> Range<u64> {
        match self.is_empty() {
            true => 0..0,
            false => self.first.get() / BLOCK_OFFSETS..self.end.get().div_ceil(BLOCK_OFFSETS),
        }
    }

    /// Returns the part of the range that begins at `offset` or later.
    pub(super) fn starting_at(self, offset: Offset) -> Self {
        Self::new(self.first.max(offset), self.end)
    }

    /// Returns the offsets that are in both ranges.
    pub fn intersection(self, other: Self) -> Self {
        Self::new(self.first.max(other.first), self.end.min(other.end))
    }

    /// Returns the first `count` offsets of the range, or all if there are fewer.
    pub(super) fn take(self, count: u64) -> Self {
        Self::new(self.first, self.end.min(self.first.plus(count)))
    }
}

impl From<Offset> for OffsetRange {
    fn from(offset: Offset) -> Self {
        Self::new(offset, offset.plus(1))
    }
}

/// Sorts ranges, and joins those that touch or overlap.
pub fn sort_ranges(mut ranges: Vec<OffsetRange>) -> Vec<OffsetRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.first);
    ranges.dedup_by(|next, last| {
        let touches = next.first <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Returns the lowest `count` offsets of disjoint ranges.
pub(super) fn first_offsets(ranges: Vec<OffsetRange>, count: usize) -> Vec<OffsetRange> {
    let (mut first, mut left) = (Vec::new(), count as u64);
    for range in sort_ranges(ranges) {
        push_range(&mut first, range.take(left));
        left = left.saturating_sub(range.len());
    }
    first
}

/// Returns whether an ascending list of ranges contains an offset.
pub(super) fn covers(ranges: &[OffsetRange], offset: Offset) -> bool {
    let index = ranges.partition_point(|range| range.end <= offset);
    ranges
        .get(index)
        .is_some_and(|range| range.contains(offset))
}

/// Adds a range to an ascending list. Joins it with the last one if they touch.
pub fn push_range(ranges: &mut Vec<OffsetRange>, range: OffsetRange) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end == range.first => last.end = range.end,
        _ => ranges.push(range),
    }
}
