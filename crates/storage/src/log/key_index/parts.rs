//! Which run answers for which offsets.

use std::{ops::Range, sync::Arc};

use quipu_model::Offset;

use super::{
    query::overlap,
    run::{PAGE_ENTRIES, Run},
    source::Source,
};

/// A merge that no searches have paid for must multiply the size of its largest run by this, which
/// bounds how often an entry is written.
const MIN_GROWTH: usize = 4;
/// The same for a merge that reaches half of [`MAX_MERGED_ENTRIES`], which can be the last one.
const MIN_LAST_GROWTH: usize = 3;
/// To merge so many entries costs about as much as to search one run.
const ENTRIES_PER_VISIT: u64 = 64;
const MAX_MERGED_RUNS: usize = 256;
/// The deletion of a record makes the store rewrite its run, so the size of a run is limited.
const MAX_MERGED_ENTRIES: usize = 32 << 20;

/// Offsets for which a run has each record of the log.
#[derive(Clone, Debug)]
pub(in crate::log) struct Part {
    pub(in crate::log) offsets: Range<Offset>,
    pub(in crate::log) run: Arc<Run>,
    /// Whether the segments were rewritten, so that the run also has removed records.
    is_stale: bool,
}

impl Part {
    /// Returns whether the file has entries that are no longer used.
    fn is_cut(&self) -> bool {
        self.offsets != self.run.offsets()
    }

    pub(in crate::log) fn sources(&self) -> impl Iterator<Item = Source> {
        let sources = self.run.sources.iter().map(|source| Source {
            offsets: overlap(&source.offsets, &self.offsets),
            segment: source.segment,
        });
        sources.filter(|it| !it.offsets.is_empty())
    }
}

/// The sums of consecutive runs, which decide whether they are merged.
///
/// A merge only makes searches cheaper. So a replica that nobody searches merges just enough to
/// keep its first searches cheap, and any other one spends on merges what its searches have lost
/// without them.
#[derive(Clone, Copy, Debug, Default)]
struct Candidate {
    runs: usize,
    entries: usize,
    most_entries: usize,
    visits: u64,
    most_visits: u64,
}

impl Candidate {
    fn with(self, entries: usize, visits: u64) -> Self {
        let entries = entries.max(PAGE_ENTRIES);
        Self {
            runs: self.runs + 1,
            entries: self.entries + entries,
            most_entries: self.most_entries.max(entries),
            visits: self.visits + visits,
            most_visits: self.most_visits.max(visits),
        }
    }

    fn is_due(self) -> bool {
        let growth = match self.entries >= MAX_MERGED_ENTRIES / 2 {
            true => MIN_LAST_GROWTH,
            false => MIN_GROWTH,
        };
        // The merged run would have had about as many visits as the busiest one.
        let lost_visits = self.visits - self.most_visits;
        let is_paid = lost_visits * ENTRIES_PER_VISIT >= self.entries as u64;
        self.entries <= MAX_MERGED_ENTRIES
            && (is_paid || self.entries >= self.most_entries * growth)
    }
}

/// Disjoint parts, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct Parts(Vec<Part>);

impl Parts {
    pub(in crate::log) fn end(&self) -> Offset {
        self.0.last().map_or(Offset::ZERO, |it| it.offsets.end)
    }

    /// Returns the part with an offset, or else the gap around it.
    pub(in crate::log) fn at(&self, offset: Offset) -> Result<&Part, Range<Offset>> {
        let (earlier, later) = self.0.split_at(self.count_before(offset));
        match later.first() {
            Some(part) if part.offsets.start <= offset => Ok(part),
            next => {
                let start = earlier.last().map_or(Offset::ZERO, |it| it.offsets.end);
                Err(start..next.map_or(Offset::new(u64::MAX), |it| it.offsets.start))
            }
        }
    }

    pub(in crate::log) fn uses(&self, run: &Arc<Run>) -> bool {
        self.0.iter().any(|it| Arc::ptr_eq(&it.run, run))
    }

    /// Lets a run answer for some offsets, in the place of other runs.
    pub(in crate::log) fn insert(&mut self, offsets: Range<Offset>, run: &Arc<Run>) {
        if offsets.is_empty() {
            return;
        }
        let places = self.isolate(&offsets);
        self.0.drain(places.clone());
        let continues = |it: &&mut Part| {
            it.offsets.end == offsets.start && !it.is_stale && Arc::ptr_eq(&it.run, run)
        };
        if let Some(earlier) = self.0[..places.start].last_mut().filter(continues) {
            earlier.offsets.end = offsets.end;
            return;
        }
        let part = Part {
            offsets,
            run: Arc::clone(run),
            is_stale: false,
        };
        self.0.insert(places.start, part);
    }

    pub(in crate::log) fn mark_stale(&mut self, offsets: &Range<Offset>) {
        let places = self.isolate(offsets);
        self.0[places].iter_mut().for_each(|it| it.is_stale = true);
    }

    /// Removes deleted offsets, damaged runs, and stale parts that no segment can replace.
    pub(in crate::log) fn prune(&mut self, log_start: Offset, local_start: Offset) {
        let deleted = self.isolate(&(Offset::ZERO..log_start));
        self.0.drain(deleted);
        let is_evicted = |it: &Part| it.offsets.start < local_start;
        self.0
            .retain(|it| !(it.run.is_damaged() || it.is_stale && is_evicted(it)));
    }

    /// Returns the newest stretch of `offsets` that has no part, or a stale one.
    pub(in crate::log) fn newest_missing(&self, offsets: Range<Offset>) -> Option<Range<Offset>> {
        let mut end = offsets.end;
        for part in self.0.iter().rev().filter(|it| !it.is_stale) {
            if part.offsets.end < end {
                let gap = part.offsets.end.max(offsets.start)..end;
                return Some(gap).filter(|it| !it.is_empty());
            }
            end = end.min(part.offsets.start);
        }
        Some(offsets.start..end).filter(|it| !it.is_empty())
    }

    /// Returns the parts that need a file of their own, so that the unused entries are erased.
    pub(in crate::log) fn cut(&self) -> impl Iterator<Item = &Part> {
        self.0.iter().filter(|it| it.is_cut() && !it.is_stale)
    }

    /// Returns the most consecutive parts whose merge is due.
    pub(in crate::log) fn next_merge(&self) -> Option<&[Part]> {
        let is_whole = |part: &Part| !part.is_stale && !part.is_cut();
        let can_join =
            |a: &Part, b: &Part| a.offsets.end == b.offsets.start && is_whole(a) && is_whole(b);
        let mut longest: &[Part] = &[];
        for parts in self.0.chunk_by(can_join) {
            // The newest parts suffice if the upkeep has fallen behind: they merge first.
            for first in parts.len().saturating_sub(MAX_MERGED_RUNS)..parts.len() {
                let mut candidate = Candidate::default();
                for Part { run, .. } in &parts[first..] {
                    candidate = candidate.with(run.entries, run.visits());
                    if candidate.runs > longest.len() && candidate.is_due() {
                        longest = &parts[first..first + candidate.runs];
                    }
                }
            }
        }
        Some(longest).filter(|it| !it.is_empty())
    }

    /// Splits parts at both ends of `offsets`, and returns the places of those in between.
    fn isolate(&mut self, offsets: &Range<Offset>) -> Range<usize> {
        self.split_at(offsets.start)..self.split_at(offsets.end)
    }

    fn split_at(&mut self, offset: Offset) -> usize {
        let place = self.count_before(offset);
        let Some(part) = self.0.get_mut(place).filter(|it| it.offsets.start < offset) else {
            return place;
        };
        let mut later = part.clone();
        (part.offsets.end, later.offsets.start) = (offset, offset);
        self.0.insert(place + 1, later);
        place + 1
    }

    fn count_before(&self, offset: Offset) -> usize {
        self.0.partition_point(|it| it.offsets.end <= offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_is_due_if_it_multiplies_the_size_or_searches_have_paid_for_it() {
        const MI: usize = 1 << 20;
        // Each run has its entries and its visits.
        let cases: [(&[(usize, u64)], bool); 9] = [
            (&[(640, 0); 3], false),
            (&[(640, 0); 4], true),
            (&[(6 * MI, 0); 3], true),
            (&[(9 * MI, 0); 2], false),
            (&[(640, 1000)], false),
            (&[(640, 1000), (640, 19)], false),
            (&[(640, 1000), (640, 20)], true),
            (&[(16 * MI, 1 << 30); 2], true),
            (&[(17 * MI, 1 << 30); 2], false),
        ];
        for (runs, is_due) in cases {
            let add = |sums: Candidate, run: &(usize, u64)| sums.with(run.0, run.1);
            let candidate = runs.iter().fold(Candidate::default(), add);
            assert_eq!(candidate.is_due(), is_due, "{runs:?}");
        }
    }
}
