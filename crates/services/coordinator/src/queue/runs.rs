//! An ordered map from offsets to values that stores neighbours with equal values once.

use std::collections::BTreeMap;

use quipu_model::Offset;

use super::range::OffsetRange;

/// Disjoint runs of offsets. All offsets of a run have the same value.
#[derive(Debug)]
pub(super) struct Runs<T> {
    /// The runs by their first offset.
    runs: BTreeMap<Offset, Run<T>>,
    records: u64,
}

/// Consecutive offsets with the same value. The length is a `u32` to save memory, because a group
/// can have a million runs.
#[derive(Debug)]
struct Run<T> {
    length: u32,
    value: T,
}

impl<T> Run<T> {
    fn range(&self, first: Offset) -> OffsetRange {
        OffsetRange::new(first, first.plus(self.length.into()))
    }
}

impl<T> Default for Runs<T> {
    fn default() -> Self {
        Self {
            runs: BTreeMap::new(),
            records: 0,
        }
    }
}

impl<T: Clone + PartialEq> Runs<T> {
    /// Returns the number of offsets in all runs.
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Returns the number of runs.
    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.runs.first_key_value().map(|(first, _)| *first)
    }

    pub(super) fn get(&self, offset: Offset) -> Option<T> {
        self.overlapping(offset.into())
            .next()
            .map(|(_, value)| value)
    }

    /// Adds offsets that are in no run. Returns whether they form a new run. Otherwise, they extend
    /// the one before them.
    pub(super) fn insert(&mut self, range: OffsetRange, value: T) -> bool {
        debug_assert!(
            self.overlapping(range).next().is_none(),
            "{range:?} has a value"
        );
        let length = u32::try_from(range.len()).unwrap_or(u32::MAX);
        self.records += u64::from(length);
        if let Some((first, run)) = self.runs.range_mut(..range.first).next_back()
            && run.value == value
            && run.range(*first).end == range.first
            && let Some(joined) = run.length.checked_add(length)
        {
            run.length = joined;
            return false;
        }
        self.runs.insert(range.first, Run { length, value });
        true
    }

    /// Splits the run that contains both `offset` and the offset before it. Returns the value of
    /// the run, or `None` if no run had to be split.
    pub(super) fn split(&mut self, offset: Offset) -> Option<T> {
        let (first, run) = self.runs.range_mut(..offset).next_back()?;
        let before = u32::try_from(offset.since(*first)).ok()?;
        let after = run.length.checked_sub(before).filter(|after| *after > 0)?;
        let value = run.value.clone();
        run.length = before;
        self.runs.insert(
            offset,
            Run {
                length: after,
                value: value.clone(),
            },
        );
        Some(value)
    }

    /// Removes all offsets of a range. Returns the removed runs in order.
    pub(super) fn remove(&mut self, range: OffsetRange) -> Vec<(OffsetRange, T)> {
        if range.is_empty() || self.runs.is_empty() {
            return Vec::new();
        }
        self.split(range.first);
        self.split(range.end);
        let removed: Vec<_> = self
            .runs
            .extract_if(range.first..range.end, |_, _| true)
            .map(|(first, run)| (run.range(first), run.value))
            .collect();
        let records = removed.iter().map(|(range, _)| range.len()).sum::<u64>();
        assert!(
            records <= self.records,
            "{records} of {} records are removed",
            self.records
        );
        self.records -= records;
        removed
    }

    /// Changes the values of the runs that begin in a range.
    pub(super) fn values_mut(
        &mut self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (Offset, &mut T)> {
        let end = range.end.max(range.first);
        let runs = self.runs.range_mut(range.first..end);
        runs.map(|(first, run)| (*first, &mut run.value))
    }

    /// Returns the runs in a range in order, without the offsets outside the range.
    pub(super) fn overlapping(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (OffsetRange, T)> + '_ {
        // The first of these runs may begin before the range.
        let before = self.runs.range(..=range.first).next_back();
        let first = before.map_or(range.first, |(first, _)| *first);
        self.runs
            .range(first..range.end.max(first))
            .map(move |(first, run)| (run.range(*first).intersection(range), run.value.clone()))
            .filter(|(part, _)| !part.is_empty())
    }
}
