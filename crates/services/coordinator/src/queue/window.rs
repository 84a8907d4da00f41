//! The *window* of a group: the waiting records whose attributes are in memory.
//!
//! A group scans its whole backlog, but *parks* the records for which the window has no room. It
//! keeps only their offsets and levels, and scans them again when the window has run low. The
//! window has the first records of each level, so priorities hold at any backlog. All records with
//! keys have one level, so none of them overtakes a parked one.

use std::collections::BTreeMap;

use quipu_model::Offset;

use super::{
    change::Change,
    group::Group,
    locks::Counts,
    order::Attributes,
    parked::Level,
    range::{OffsetRange, covers, first_offsets, push_range},
};

/// The maximum number of records in one scan.
pub(super) const MAX_SCAN_RECORDS: u64 = 4096;
const MIN_STEP: u64 = 8;
/// The approximate memory of a run of waiting records, and of the attributes of one record.
const RUN_BYTES: usize = 64;
const ATTRIBUTE_BYTES: usize = 108;

impl Attributes {
    fn level(&self) -> Level {
        match self.key {
            Some(_) => 0,
            None => self.priority,
        }
    }
}

/// A group with the size that its window may have.
#[derive(Clone, Copy)]
pub(super) struct Window<'a> {
    pub(super) group: &'a Group,
    pub(super) max_bytes: usize,
}

impl<'a> Window<'a> {
    fn free_bytes(self) -> usize {
        self.max_bytes
            .saturating_sub(self.group.account.window.bytes())
    }

    /// Returns the number of records that each level has at least, unless none are parked.
    fn step(self) -> u64 {
        let levels = self.group.parked.levels().len();
        let levels = levels.max(self.group.order.levels()).max(1);
        let records = self.max_bytes / (RUN_BYTES + ATTRIBUTE_BYTES) / levels;
        (records as u64 / 4).clamp(MIN_STEP, MAX_SCAN_RECORDS)
    }

    /// Returns the number of records that certainly fit, or 0 if they are not worth a scan.
    fn room(self) -> u64 {
        let records = (self.free_bytes() / (RUN_BYTES + ATTRIBUTE_BYTES)) as u64;
        match records >= self.step() {
            true => records.min(MAX_SCAN_RECORDS),
            false => 0,
        }
    }

    /// Returns the parked records to scan next, in ascending order.
    pub(super) fn refill(self) -> Vec<OffsetRange> {
        let Group { parked, order, .. } = self.group;
        let Some(highest) = parked.levels().next() else {
            return Vec::new();
        };
        let step = self.step();
        let short = parked.levels().filter(|it| order.waiting_at(*it) < step);
        let mut wanted: Vec<_> = short.map(|level| (level, step)).collect();
        if wanted.is_empty() {
            wanted.push((highest, self.room()));
        }
        let mut ranges = Vec::new();
        for (level, mut left) in wanted {
            for run in parked.of_level(level, OffsetRange::ALL) {
                if left == 0 {
                    break;
                }
                ranges.push(run.take(left));
                left = left.saturating_sub(run.len());
            }
        }
        first_offsets(ranges, MAX_SCAN_RECORDS as usize)
    }

    /// Begins to sort the records of a scan.
    pub(super) fn intake(self, scanned: &'a [OffsetRange]) -> Intake<'a> {
        Intake {
            group: self.group,
            scanned,
            first_parked: BTreeMap::new(),
            sorted: Sorted::within(self.free_bytes()),
        }
    }

    /// Parks the last records of a window that is clearly too large.
    pub(super) fn shrink(self) -> Option<Change> {
        if self.group.account.window.bytes() <= self.max_bytes / 4 * 5 {
            return None;
        }
        let (mut sorted, min) = (Sorted::within(self.max_bytes), 2 * self.step());
        // The number of kept records of each level, or `None` once one is parked.
        let mut kept = BTreeMap::new();
        let mut sort = |run: OffsetRange, attributes: Attributes| {
            let count = kept.entry(attributes.level()).or_insert(Some(0));
            let stays = count.filter(|it| *it < min || sorted.fits(run, attributes));
            *count = stays.map(|it| it + run.len());
            sorted.add(run, attributes, stays.is_some());
        };
        // The log does not have the counts of a record that was delivered, nor a redriven record.
        let waiting = self.group.waiting.overlapping(OffsetRange::ALL);
        let undelivered = waiting.filter(|(_, counts)| *counts == Counts::default());
        for mut rest in undelivered.flat_map(|(run, _)| self.group.redriven.outside(run)) {
            for (offset, attributes) in self.group.order.attributes(rest) {
                if rest.first < offset {
                    sort(OffsetRange::new(rest.first, offset), Attributes::default());
                }
                sort(offset.into(), attributes);
                rest.first = offset.plus(1);
            }
            if !rest.is_empty() {
                sort(rest, Attributes::default());
            }
        }
        Some(Change::Park(sorted.parked))
    }
}

impl Group {
    /// Returns how many records a request can take without overtaking a more urgent parked one.
    pub(super) fn urgent_records(&self) -> u64 {
        match self.parked.levels().next() {
            Some(level @ 1..) => self.order.eligible_from(level),
            _ => u64::MAX,
        }
    }
}

/// The records that are in the window and those that are parked, each in ascending order.
#[derive(Debug)]
pub(super) struct Sorted {
    free_bytes: usize,
    pub(super) waiting: Vec<OffsetRange>,
    pub(super) parked: Vec<(OffsetRange, Level)>,
}

impl Sorted {
    fn within(free_bytes: usize) -> Self {
        Self {
            free_bytes,
            waiting: Vec::new(),
            parked: Vec::new(),
        }
    }

    fn bytes(&self, run: OffsetRange, attributes: Attributes) -> usize {
        let touches = self.waiting.last().is_some_and(|it| it.end == run.first);
        usize::from(!touches) * RUN_BYTES
            + usize::from(attributes != Attributes::default()) * ATTRIBUTE_BYTES
    }

    fn fits(&self, run: OffsetRange, attributes: Attributes) -> bool {
        self.bytes(run, attributes) <= self.free_bytes
    }

    fn add(&mut self, run: OffsetRange, attributes: Attributes, is_kept: bool) {
        if is_kept {
            self.free_bytes = self.free_bytes.saturating_sub(self.bytes(run, attributes));
            return push_range(&mut self.waiting, run);
        }
        match self.parked.last_mut() {
            Some((last, level)) if last.end == run.first && *level == attributes.level() => {
                last.end = run.end;
            }
            _ => self.parked.push((run, attributes.level())),
        }
    }
}

/// Decides which records of a scan enter the window.
pub(super) struct Intake<'a> {
    group: &'a Group,
    scanned: &'a [OffsetRange],
    /// For each level so far, its first record that is parked after this scan.
    first_parked: BTreeMap<Level, Offset>,
    pub(super) sorted: Sorted,
}

impl Intake<'_> {
    /// Adds a record after all earlier ones. Returns whether it is in the window.
    pub(super) fn add(&mut self, offset: Offset, attributes: Attributes) -> bool {
        let (parked, level) = (&self.group.parked, attributes.level());
        let first = self.first_parked.entry(level).or_insert_with(|| {
            let runs = parked.of_level(level, OffsetRange::ALL);
            let mut offsets = runs.flat_map(OffsetRange::offsets);
            let first = offsets.find(|it| !covers(self.scanned, *it));
            first.unwrap_or(OffsetRange::MAX_END)
        });
        // The plan has already decided that the window needs a parked record.
        let is_kept = offset < *first
            && (self.sorted.fits(offset.into(), attributes) || parked.contains(offset));
        if !is_kept {
            *first = offset.min(*first);
        }
        self.sorted.add(offset.into(), attributes, is_kept);
        is_kept
    }
}
