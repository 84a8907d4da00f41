//! The offsets and terms that a partition skips after a forced recovery.
//!
//! Clients and endpoints keep the offsets and epochs of lost records. The survivors know neither,
//! so they skip more than the lost nodes can have used. The lost history can also contain a
//! recovery that nobody remembers, for example if an operator recovers a second copy of the same
//! directory. Both distances therefore grow with the time.

use std::time::Duration;

use quipu_model::{GapCause, Offset, OffsetGap, OffsetGaps, Term, TimestampMs};
use quipu_proto::internal::v1::{self as stored, PartitionRecovered, PartitionSalvaged};

use super::Assignment;

/// The feature level from which a forced recovery skips offsets and terms.
pub(crate) const GAPS_LEVEL: u32 = 13;

/// The records of a month at 100,000 a second. The log needs a batch for each 2^30 offsets.
const MIN_SKIPPED_OFFSETS: u64 = 1 << 38;
/// A recovery skips a million offsets more than one a second earlier. This repeats after 18 hours.
const OFFSETS_PER_MILLISECOND: u64 = 1 << 10;
const CYCLE_MILLISECONDS: u64 = 1 << 26;

/// The elections of two years, if the leader wakes each minute.
const MIN_SKIPPED_TERMS: u64 = 1 << 20;
/// A recovery also skips a term for each second since the previous one, or else since 2026.
const ORIGIN: TimestampMs = TimestampMs::new(1_767_225_600_000);
/// A clock that is far ahead uses at most half of the epochs.
const MAX_COUNTED_TIME: Duration = Duration::from_secs(1 << 30);
/// Kafka's epochs have 31 bits, and elections need the rest.
const MAX_SKIPPED_TERM: u64 = (1 << 31) - (1 << 27);

/// Returns [`PartitionRecovered::skipped_offsets`].
pub(crate) fn offsets_to_skip(now: TimestampMs) -> u64 {
    MIN_SKIPPED_OFFSETS + now.get().unsigned_abs() % CYCLE_MILLISECONDS * OFFSETS_PER_MILLISECOND
}

impl Assignment {
    /// Returns [`PartitionRecovered::skipped_term`]. `known` is the last term of the survivors.
    pub(crate) fn term_to_skip(&self, known: Term, now: TimestampMs) -> u64 {
        let previous = self.recovered_end.filter(|_| self.skipped_term.get() > 0);
        let passed = now.since(previous.map_or(ORIGIN, |it| it.at));
        let skipped = MIN_SKIPPED_TERMS + passed.min(MAX_COUNTED_TIME).as_secs();
        MAX_SKIPPED_TERM.min(known.max(self.skipped_term).get() + skipped)
    }

    /// Adds the gap of a recovery to the earlier ones.
    pub(crate) fn skip(&mut self, recovered: &PartitionRecovered) {
        let kept = recovered.end.unwrap_or_default();
        let saved = recovered.refill.iter().flat_map(|it| &it.gaps);
        let saved = saved.flat_map(|it| &it.gaps).map(decode);
        let known = OffsetGaps::from_iter(self.gaps.iter().copied().chain(saved));
        let start = Offset::new(kept.offset);
        let new = (recovered.skipped_offsets > 0).then(|| OffsetGap {
            start,
            end: start.max(known.end()).plus(recovered.skipped_offsets),
            at: TimestampMs::new(kept.time_ms),
            cause: GapCause::Recovery,
        });
        self.gaps = known.below(start).iter().copied().chain(new).collect();
        self.skipped_term = self.skipped_term.max(Term::new(recovered.skipped_term));
    }

    /// Returns the gaps that the partition has after a salvage.
    pub(crate) fn gaps_after(&self, salvaged: &PartitionSalvaged) -> OffsetGaps {
        let at = TimestampMs::new(salvaged.time_ms);
        salvaged.lost.iter().fold(self.gaps.clone(), |gaps, lost| {
            gaps.with_salvaged(
                Offset::new(lost.first_offset)..Offset::new(lost.end_offset),
                at,
            )
        })
    }

    /// Lets a new partition begin after the recoveries of the others in its topic. The lost
    /// metadata can have had a partition with its number.
    pub(crate) fn begin_after(&mut self, others: &[Self]) {
        let last = others.iter().filter_map(|it| it.gaps.last_recovery());
        let start = Offset::ZERO;
        let last = last.max_by_key(|it| it.end);
        self.gaps = last.iter().map(|it| OffsetGap { start, ..*it }).collect();
        let terms = others.iter().map(|it| it.skipped_term);
        self.skipped_term = last.and(terms.max()).unwrap_or_default();
    }

    /// Returns the gaps as the metadata and restore points store them, if there are any.
    pub fn stored_gaps(&self) -> Option<stored::OffsetGaps> {
        let gaps = self.gaps.iter().map(|it| stored::OffsetGap {
            start: it.start.get(),
            end: it.end.get(),
            time_ms: it.at.get(),
            salvage_mark: it.cause.salvage_mark(),
        });
        let gaps: Vec<_> = gaps.collect();
        (!gaps.is_empty()).then_some(stored::OffsetGaps { gaps })
    }
}

pub(crate) fn decode_gaps(stored: Option<&stored::OffsetGaps>) -> OffsetGaps {
    stored.iter().flat_map(|it| &it.gaps).map(decode).collect()
}

fn decode(stored: &stored::OffsetGap) -> OffsetGap {
    OffsetGap {
        start: Offset::new(stored.start),
        end: Offset::new(stored.end),
        at: TimestampMs::new(stored.time_ms),
        cause: GapCause::from_salvage_mark(stored.salvage_mark),
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::NodeId;
    use quipu_proto::{
        internal::v1::{RecoveredEnd, Refill},
        v1::LostBatches,
    };

    use super::*;
    use crate::assignment::recovered_end;

    const NOW: TimestampMs = TimestampMs::new(1_800_000_000_000);
    const MINUTE: Duration = Duration::from_secs(60);

    fn new() -> Assignment {
        Assignment::new([NodeId::new(1)].into())
    }

    /// Recovers a partition whose survivor ends at `offset`, in the term 5.
    fn recovered(
        mut assignment: Assignment,
        offset: u64,
        now: TimestampMs,
        refill: Option<Refill>,
    ) -> Assignment {
        let time_ms = now.get();
        let record = PartitionRecovered {
            end: Some(RecoveredEnd { offset, time_ms }),
            skipped_offsets: offsets_to_skip(now),
            skipped_term: assignment.term_to_skip(Term::new(5), now),
            refill,
            ..PartitionRecovered::default()
        };
        assignment.skip(&record);
        assignment.recovered_end = record.end.map(recovered_end);
        assignment
    }

    #[test]
    fn a_second_recovery_passes_the_first_whatever_its_survivor_has() {
        let first = recovered(new(), 100, NOW, None);
        let resumed = first.gaps.end().get();
        for (kept, starts) in [
            (0, &[0][..]),
            (100, &[100]),
            (5000, &[100, 5000]),
            (resumed + 7, &[100, resumed + 7]),
        ] {
            let second = recovered(first.clone(), kept, NOW, None);
            assert_eq!(
                Vec::from_iter(second.gaps.iter().map(|it| it.start.get())),
                starts
            );
            assert!(second.gaps.end().get() >= kept.max(resumed) + MIN_SKIPPED_OFFSETS);
            assert!(second.skipped_term.get() >= first.skipped_term.get() + MIN_SKIPPED_TERMS);
        }
    }

    #[test]
    fn a_later_recovery_of_the_same_state_passes_the_first() {
        let first = recovered(new(), 100, NOW, None);
        let again = recovered(new(), 100, NOW.plus(MINUTE), None);
        assert!(again.gaps.end().since(first.gaps.end()) > 60_000_000);
        assert_eq!(again.skipped_term.get(), first.skipped_term.get() + 60);
    }

    #[test]
    fn a_restore_point_supplies_the_gap_of_a_missed_recovery() {
        let missed = recovered(new(), 100, NOW, None);
        let refill = Refill {
            gaps: missed.stored_gaps(),
            ..Refill::default()
        };
        let kept = missed.gaps.end().plus(7);
        let second = recovered(new(), kept.get(), NOW.plus(MINUTE), Some(refill));
        assert_eq!(second.gaps[0], missed.gaps[0]);
        assert_eq!(second.gaps.count(Offset::ZERO, second.gaps.end()), 107);
    }

    #[test]
    fn the_gap_of_a_salvage_is_stored_and_concerns_no_new_partition() {
        let mut salvaged = new();
        salvaged.gaps = salvaged.gaps_after(&PartitionSalvaged {
            lost: vec![LostBatches {
                first_offset: 10,
                end_offset: 15,
                bytes: 100,
            }],
            ..PartitionSalvaged::default()
        });
        assert_eq!(salvaged.gaps.count(Offset::ZERO, Offset::new(20)), 15);
        assert_eq!(decode_gaps(salvaged.stored_gaps().as_ref()), salvaged.gaps);
        let mut added = new();
        added.begin_after(&[salvaged]);
        assert_eq!(added, new());
    }

    #[test]
    fn epochs_last_for_many_recoveries_after_a_wrong_clock() {
        let mut assignment = recovered(new(), 0, TimestampMs::new(i64::MAX), None);
        for _ in 0..800 {
            let before = assignment.skipped_term.leader_epoch();
            assignment = recovered(assignment, 0, NOW, None);
            assert!(assignment.skipped_term.leader_epoch() > before);
        }
    }
}
