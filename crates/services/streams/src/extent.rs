//! The offsets of a stream that are neither trimmed nor deleted.

use std::{collections::BTreeMap, ops::Range};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    start: u64,
    /// The ends of the deleted ranges by their first offsets. No range touches another one or the
    /// start.
    gaps: BTreeMap<u64, u64>,
}

/// The markers and aborted records that a leader has found. It inspects each record once.
#[derive(Debug, Default)]
pub(crate) struct Hidden {
    /// Its gaps are the hidden offsets below `end`.
    pub(crate) visible: Extent,
    pub(crate) end: u64,
}

impl Extent {
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    pub(crate) fn gaps(&self) -> impl ExactSizeIterator<Item = Range<u64>> {
        self.gaps.iter().map(|(first, end)| *first..*end)
    }

    fn gap_at(&self, offset: u64) -> Option<Range<u64>> {
        let (first, end) = self.gaps.range(..=offset).next_back()?;
        (offset < *end).then_some(*first..*end)
    }

    pub(crate) fn contains(&self, offset: u64) -> bool {
        self.first_from(offset) == offset
    }

    /// Returns the first offset of the extent that is not below `offset`.
    pub(crate) fn first_from(&self, offset: u64) -> u64 {
        self.gap_at(offset)
            .map_or(offset, |it| it.end)
            .max(self.start)
    }

    /// Moves the end of a range down past a gap.
    pub(crate) fn end_before(&self, end: u64) -> u64 {
        let gap = end.checked_sub(1).and_then(|last| self.gap_at(last));
        gap.map_or(end, |it| it.start)
    }

    pub(crate) fn count(&self, from: u64, end: u64) -> u64 {
        let from = self.first_from(from);
        if from >= end {
            return 0;
        }
        let gaps = self.gaps.range(from..end);
        end - from
            - gaps
                .map(|(first, last)| end.min(*last) - first)
                .sum::<u64>()
    }

    /// Returns the offset after the first `count` ones.
    pub(crate) fn after(&self, count: u64) -> u64 {
        let mut offset = self.start.saturating_add(count);
        for gap in self.gaps() {
            if gap.start > offset {
                break;
            }
            offset = offset.saturating_add(gap.end - gap.start);
        }
        offset
    }

    pub(crate) fn trim(&mut self, start: u64) {
        self.start = self.first_from(start);
        self.gaps = self.gaps.split_off(&self.start);
    }

    pub(crate) fn delete(&mut self, range: Range<u64>) {
        let (first, end) = (self.end_before(range.start), self.first_from(range.end));
        if first <= self.start {
            return self.trim(end);
        }
        while let Some((inside, _)) = self.gaps.range(first..end).next() {
            self.gaps.remove(&{ *inside });
        }
        self.gaps.insert(first, end);
    }

    /// Makes the offsets from `end` on available for new entries.
    pub(crate) fn rewind(&mut self, end: u64) {
        self.start = self.start.min(end);
        self.gaps.retain(|first, last| {
            *last = end.min(*last);
            *first < end
        });
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    #[test]
    fn extent_agrees_with_a_list_of_offsets() {
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut extent, mut live) = (Extent::default(), Vec::from_iter(0..100));
            for _ in 0..30 {
                let at = random.random_range(0..40);
                match random.random_range(0..12) {
                    0 => {
                        extent.trim(at / 4);
                        live.retain(|it| *it >= at / 4);
                    }
                    1 => {
                        extent.rewind(at);
                        live.retain(|it| *it < at);
                        live.extend(at..100);
                    }
                    length => {
                        let range = at..at + 1 + length % 3;
                        extent.delete(range.clone());
                        live.retain(|it| !range.contains(it));
                    }
                }
                let contained = Vec::from_iter((0..100).filter(|it| extent.contains(*it)));
                assert_eq!(contained, live, "seed {seed}");
                assert_eq!(extent.after(at), live[at as usize], "seed {seed}");
                let count = live.iter().filter(|it| (at / 2..at).contains(it)).count();
                assert_eq!(extent.count(at / 2, at), count as u64, "seed {seed}");
            }
        }
    }
}
