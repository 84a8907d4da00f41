//! The records that wait for a retry.

use std::collections::BTreeSet;

use quipu_model::{Offset, TimestampMs};

use super::{
    locks::Counts,
    range::{OffsetRange, sort_ranges},
    runs::Runs,
};

/// Records with the time of day at which they can be delivered again.
#[derive(Debug, Default)]
pub(super) struct Delays {
    runs: Runs<(Counts, TimestampMs)>,
    /// The first offset of each run, by its time.
    by_time: BTreeSet<(TimestampMs, Offset)>,
}

impl Delays {
    pub(super) fn runs(&self) -> &Runs<(Counts, TimestampMs)> {
        &self.runs
    }

    pub(super) fn memory_bytes(&self) -> usize {
        96 * self.runs.len()
    }

    pub(super) fn next_time(&self) -> Option<TimestampMs> {
        self.by_time.first().map(|(time, _)| *time)
    }

    pub(super) fn insert(&mut self, range: OffsetRange, counts: Counts, until: TimestampMs) {
        if self.runs.insert(range, (counts, until)) {
            self.by_time.insert((until, range.first));
        }
    }

    /// Removes the records of a range and returns them.
    pub(super) fn remove(&mut self, range: OffsetRange) -> Vec<(OffsetRange, Counts)> {
        for edge in [range.first, range.end] {
            if let Some((_, until)) = self.runs.split(edge) {
                self.by_time.insert((until, edge));
            }
        }
        let mut removed = Vec::new();
        for (run, (counts, until)) in self.runs.remove(range) {
            self.by_time.remove(&(until, run.first));
            removed.push((run, counts));
        }
        removed
    }

    /// Returns the records whose delay is over, in ascending order, from at most `max_runs` runs.
    pub(super) fn due(&self, now: TimestampMs, max_runs: usize) -> Vec<OffsetRange> {
        let due = self
            .by_time
            .range(..=(now, OffsetRange::MAX_END))
            .take(max_runs);
        let runs = due.filter_map(|(_, first)| {
            self.runs
                .overlapping(OffsetRange::ALL.starting_at(*first))
                .next()
        });
        sort_ranges(runs.map(|(run, _)| run).collect())
    }
}
