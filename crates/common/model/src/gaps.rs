//! The offsets that forced recoveries have skipped, and those that salvages have given up.
//!
//! Nobody knows how many records the lost nodes had beyond those of the survivors. A recovered
//! partition therefore continues far behind its end, so that no offset names a second record.

use std::{
    fmt,
    ops::{Deref, Range},
    sync::Arc,
};

use crate::{Baseline, Offset, TimestampMs};

/// The offsets from `start` up to `end`, which have no records. Lost records can have had them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetGap {
    /// The end of the records before the gap.
    pub start: Offset,
    /// The offset of the first record after the gap.
    pub end: Offset,
    /// The time of the recovery or the salvage.
    pub at: TimestampMs,
    /// The operation that has left the gap.
    pub cause: GapCause,
}

/// The operation that has left a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapCause {
    /// A forced recovery has skipped the offsets at the end of the log.
    Recovery,
    /// An operator has given up damaged batches.
    Salvage {
        /// The lowest [`Baseline::recovered_before`] that accepts the gap. Its end would not do,
        /// because a reader can have accepted a later gap before the salvage.
        mark: Offset,
    },
}

impl GapCause {
    /// Decodes the result of [`Self::salvage_mark`].
    pub fn from_salvage_mark(mark: u64) -> Self {
        match Offset::new(mark) {
            Offset::ZERO => Self::Recovery,
            mark => Self::Salvage { mark },
        }
    }

    /// Returns the mark of a salvage, or else 0.
    pub fn salvage_mark(self) -> u64 {
        match self {
            Self::Recovery => 0,
            Self::Salvage { mark } => mark.get(),
        }
    }
}

impl fmt::Display for GapCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Recovery => "forced recovery",
            Self::Salvage { .. } => "salvage",
        })
    }
}

impl OffsetGap {
    fn accepted_from(&self) -> Offset {
        match self.cause {
            GapCause::Recovery => self.end,
            GapCause::Salvage { mark } => mark,
        }
    }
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

    /// Returns the gap of the last forced recovery.
    pub fn last_recovery(&self) -> Option<OffsetGap> {
        let mut gaps = self.iter().copied();
        gaps.rfind(|it| it.cause == GapCause::Recovery)
    }

    /// Returns the lowest [`Baseline::recovered_before`] that accepts all of these gaps.
    pub fn recovered_before(&self) -> Offset {
        let each = self.iter().map(OffsetGap::accepted_from);
        each.max().unwrap_or(Offset::ZERO)
    }

    /// Returns the first gap at which a reader from an offset must stop.
    pub fn first_unaccepted(&self, from: Offset, baseline: Baseline) -> Option<OffsetGap> {
        let mut gaps = self.iter().copied();
        gaps.find(|it| it.end > from && it.accepted_from() > baseline.recovered_before)
    }

    /// Adds gaps for the offsets of `lost` that are in none yet. No earlier baseline accepts them.
    #[must_use]
    pub fn with_salvaged(&self, lost: Range<Offset>, at: TimestampMs) -> Self {
        let mark = lost.end.max(self.recovered_before().plus(1));
        let starts = self.iter().map(|it| it.end);
        let ends = self.iter().map(|it| it.start).chain([lost.end]);
        let between = [lost.start].into_iter().chain(starts).zip(ends);
        let new = between.map(|(start, end)| OffsetGap {
            start: start.max(lost.start),
            end: end.min(lost.end),
            at,
            cause: GapCause::Salvage { mark },
        });
        let mut all = Vec::from_iter(new.chain(self.iter().copied()));
        all.sort_by_key(|it| it.start);
        all.into_iter().collect()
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
            cause: GapCause::Recovery,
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

    fn salvaged(gaps: &OffsetGaps, lost: Range<u64>) -> OffsetGaps {
        let lost = Offset::new(lost.start)..Offset::new(lost.end);
        gaps.with_salvaged(lost, TimestampMs::NONE)
    }

    #[test]
    fn a_salvage_adds_only_the_offsets_that_are_in_no_gap() {
        let known = gaps(&[(3, 6), (10, 14)]);
        for (lost, expected) in [
            (0..2, &[(0, 2), (3, 6), (10, 14)][..]),
            (4..6, &[(3, 6), (10, 14)]),
            (7..7, &[(3, 6), (10, 14)]),
            (2..12, &[(2, 3), (3, 6), (6, 10), (10, 14)]),
            (13..20, &[(3, 6), (10, 14), (14, 20)]),
        ] {
            let all = salvaged(&known, lost.clone());
            let bounds = all.iter().map(|it| (it.start.get(), it.end.get()));
            assert_eq!(Vec::from_iter(bounds), expected);
            assert_eq!(all.last_recovery(), Some(known[1]));
            assert_eq!(salvaged(&all, lost), all);
        }
    }

    #[test]
    fn a_reader_that_has_accepted_a_later_gap_stops_at_a_new_one() {
        let accepting = |gaps: &OffsetGaps| Baseline {
            recovered_before: gaps.recovered_before(),
            ..Baseline::default()
        };
        let mut known = gaps(&[(100, 200)]);
        for lost in [50..60, 20..30, 300..310, 70..80] {
            let all = salvaged(&known, lost.clone());
            let stop = |from, baseline| {
                let gap = all.first_unaccepted(Offset::new(from), baseline);
                gap.map(|it| it.start.get())
            };
            assert_eq!(stop(1, accepting(&known)), Some(lost.start));
            assert_eq!(stop(lost.end, accepting(&known)), None);
            assert_eq!(stop(1, accepting(&all)), None);
            known = all;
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
