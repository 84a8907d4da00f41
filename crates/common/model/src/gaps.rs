//! The offsets that forced recoveries have skipped.
//!
//! Nobody knows how many records the lost nodes had beyond those of the survivors. A recovered
//! partition therefore continues far behind its end, so that no offset names a second record.

use std::{ops::Deref, sync::Arc};

use crate::{Offset, TimestampMs};

/// The offsets from `start` up to `end`, which have no records. Lost records can have had them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetGap {
    /// The end of the records that the recovery has kept.
    pub start: Offset,
    /// The offset of the first record after the recovery.
    pub end: Offset,
    /// The time of the recovery.
    pub at: TimestampMs,
}

/// The gaps of a partition, in ascending order. A difference of two offsets includes them, so a
/// number of records comes from [`Self::count`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OffsetGaps(Arc<[OffsetGap]>);

impl OffsetGaps {
    /// Returns the number of offsets from `from` up to `to` that are in no gap.
    pub fn count(&self, from: Offset, to: Offset) -> u64 {
        let skipped = self
            .iter()
            .map(|it| it.end.min(to).since(it.start.max(from)));
        to.since(from) - skipped.sum::<u64>()
    }

    /// Returns the lowest offset that is `count` offsets after `start`, without the gaps.
    pub fn after(&self, start: Offset, count: u64) -> Offset {
        let later = self.iter().filter(|it| it.end > start);
        later.fold(start.plus(count), |end, gap| {
            let first = gap.start.max(start);
            if first < end {
                end.plus(gap.end.since(first))
            } else {
                end
            }
        })
    }

    /// Returns the highest offset that is `count` offsets before `end`, without the gaps, or 0 if
    /// there are fewer.
    pub fn before(&self, end: Offset, count: u64) -> Offset {
        let minus = |offset: Offset, count| Offset::new(offset.get().saturating_sub(count));
        let earlier = self.iter().rev().filter(|it| it.start < end);
        earlier.fold(minus(end, count), |start, gap| {
            let last = gap.end.min(end);
            if last > start {
                minus(start, last.since(gap.start))
            } else {
                start
            }
        })
    }

    /// Returns the offset after the last gap, or 0 without gaps.
    pub fn end(&self) -> Offset {
        self.last().map_or(Offset::ZERO, |it| it.end)
    }

    /// Returns the gaps of a log that has lost everything from `end` on.
    #[must_use]
    pub fn below(&self, end: Offset) -> Self {
        let cut = |gap: &OffsetGap| OffsetGap {
            end: gap.end.min(end),
            ..*gap
        };
        self.iter().map(cut).collect()
    }
}

impl Deref for OffsetGaps {
    type Target = [OffsetGap];

    fn deref(&self) -> &[OffsetGap] {
        &self.0
    }
}

/// Leaves out each gap that is empty, or that does not follow the previous one.
impl FromIterator<OffsetGap> for OffsetGaps {
    fn from_iter<I: IntoIterator<Item = OffsetGap>>(gaps: I) -> Self {
        let mut end = Offset::ZERO;
        let follows = |gap: &OffsetGap| {
            let follows = end <= gap.start && gap.start < gap.end;
            if follows {
                end = gap.end;
            }
            follows
        };
        match Vec::from_iter(gaps.into_iter().filter(follows)) {
            // Nearly all partitions have none, and need no allocation.
            gaps if gaps.is_empty() => Self::default(),
            gaps => Self(gaps.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gaps(bounds: &[(u64, u64)]) -> OffsetGaps {
        let gap = |&(start, end)| OffsetGap {
            start: Offset::new(start),
            end: Offset::new(end),
            at: TimestampMs::NONE,
        };
        bounds.iter().map(gap).collect()
    }

    #[test]
    fn distances_agree_with_a_list_of_offsets() {
        for bounds in [&[][..], &[(0, 4)], &[(3, 6), (6, 9), (10, 14)]] {
            let gaps = gaps(bounds);
            let is_used = |offset: &u64| !bounds.iter().any(|it| (it.0..it.1).contains(offset));
            let count = |from, to| (from..to).filter(is_used).count() as u64;
            for (one, other) in (0..20).flat_map(|one| (0..20).map(move |other| (one, other))) {
                let (at, case) = (Offset::new(one), format!("{bounds:?}: {one}, {other}"));
                assert_eq!(
                    gaps.count(at, Offset::new(other)),
                    count(one, other),
                    "{case}"
                );
                let after = (one..).find(|it| count(one, *it) == other);
                assert_eq!(Some(gaps.after(at, other).get()), after, "{case}");
                let before = (0..=one).rfind(|it| count(*it, one) == other);
                assert_eq!(gaps.before(at, other).get(), before.unwrap_or(0), "{case}");
            }
        }
    }

    #[test]
    fn a_shorter_log_keeps_the_gaps_below_its_end() {
        let all = gaps(&[(3, 6), (4, 8), (10, 14)]);
        assert_eq!(all, gaps(&[(3, 6), (10, 14)]));
        assert_eq!(all.below(Offset::new(12)), gaps(&[(3, 6), (10, 12)]));
        assert_eq!(all.below(Offset::new(3)), OffsetGaps::default());
    }
}
