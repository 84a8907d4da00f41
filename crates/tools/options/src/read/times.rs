//! Ranges of times in partitions whose timestamps need not ascend.
//!
//! A time becomes the offset of the first record with that timestamp or a later one. No record of a
//! range is before its start. Earlier records can follow the start, and records of the range can
//! follow its end.

use std::{ops::Range, sync::Once};

use anyhow::{Result, ensure};
use quipu_client::{Offset, StartOffset, StoredRecord, TimestampMs};

/// Most late records are right after the end of a range.
const FIRST_PROBE_OFFSETS: u64 = 5000;
const LATER_PROBE_OFFSETS: u64 = 100;
const LATER_PROBES: u64 = 3;
/// The bytes that one probe reads in all partitions together.
const PROBE_BYTES: usize = 16 << 20;
const MAX_PROBE_BYTES_PER_PARTITION: usize = 1 << 20;

/// The times in `--from` and `--to`.
#[derive(Clone, Copy, Debug)]
pub struct TimeRange {
    pub from: Option<TimestampMs>,
    pub to: Option<TimestampMs>,
    /// Whether the timestamp of each record decides, and not its offset.
    pub is_exact: bool,
}

impl TimeRange {
    pub(crate) fn new(from: StartOffset, to: StartOffset, is_exact: bool) -> Self {
        let time = |position| match position {
            StartOffset::Timestamp(time) => Some(time),
            _ => None,
        };
        Self {
            from: time(from),
            to: time(to),
            is_exact,
        }
    }

    /// Fails if `--exact-times` would have no effect, or if its range ends before it begins.
    pub fn check(self) -> Result<()> {
        ensure!(
            !self.is_exact || self.from.or(self.to).is_some(),
            "--exact-times needs a time: use --from @TIME or --to @TIME"
        );
        ensure!(
            !self.is_exact || self.to.is_none_or(|to| self.from <= Some(to)),
            "--from is later than --to, so no record can be in the range: swap the times"
        );
        Ok(())
    }

    /// Returns the position at which reading stops, if the user has asked for `to`.
    pub fn end(self, to: StartOffset) -> StartOffset {
        match self.is_exact && self.to.is_some() {
            true => StartOffset::Latest,
            false => to,
        }
    }

    fn contains(self, record: &StoredRecord) -> bool {
        Some(record.timestamp) >= self.from && self.to.is_none_or(|to| record.timestamp < to)
    }

    /// Removes the records outside of an exact range.
    pub fn filter(self, records: &mut Vec<StoredRecord>) {
        if self.is_exact {
            records.retain(|record| self.contains(record));
        }
    }

    /// Warns once if a record after the start of the range is older than `--from`.
    pub fn warn_of_surplus(self, partition: u32, records: &[StoredRecord]) {
        static WARNING: Once = Once::new();
        if let Some(from) = self.from.filter(|_| !WARNING.is_completed())
            && let Some(record) = records.iter().find(|it| it.timestamp < from)
        {
            WARNING.call_once(|| {
                eprintln!(
                    "warning: the timestamps of partition {partition} are out of order, so the result has records from before --from, such as offset {}: add --exact-times",
                    record.offset
                );
            });
        }
    }

    /// Returns whether records of the range can be after the offset at which reading stops.
    pub fn may_miss(self) -> bool {
        self.to.is_some() && !self.is_exact
    }

    /// Returns the offsets in which to look for missing records, among the `rest` of a partition
    /// after the range. Reading all of it could cost many times as much as the range.
    pub fn probes(self, rest: Range<Offset>) -> Vec<Range<Offset>> {
        let (start, end) = (rest.start.get(), rest.end.get());
        let mut probes = Vec::new();
        if end <= start + FIRST_PROBE_OFFSETS + LATER_PROBES * LATER_PROBE_OFFSETS {
            probes.extend((start < end).then_some(rest));
            return probes;
        }
        probes.push(rest.start..rest.start.plus(FIRST_PROBE_OFFSETS));
        let step = (end - start - FIRST_PROBE_OFFSETS) / LATER_PROBES;
        for number in 0..LATER_PROBES {
            let end = end - number * step;
            probes.push(Offset::new(end - LATER_PROBE_OFFSETS)..Offset::new(end));
        }
        probes
    }

    /// Returns the bytes after which a probe stops in each of these partitions.
    pub fn probe_bytes(self, partitions: usize) -> usize {
        (PROBE_BYTES / partitions.max(1)).min(MAX_PROBE_BYTES_PER_PARTITION)
    }

    /// Examines records after the end of the range. Returns `true`, and warns once, if the result
    /// may be incomplete. One record from before `--to` makes others likely.
    pub fn warn_of_missing(self, partition: u32, records: &[StoredRecord]) -> bool {
        static WARNING: Once = Once::new();
        let missing = records.iter().find(|it| self.contains(it));
        let early = || records.iter().find(|it| Some(it.timestamp) < self.to);
        let Some(record) = missing.or_else(early) else {
            return false;
        };
        let lacks = if missing.is_some() {
            "lacks"
        } else {
            "may lack"
        };
        WARNING.call_once(|| {
            eprintln!(
                "warning: the timestamps of partition {partition} are out of order, so the result {lacks} records of the range (offset {} is from before --to, but follows the end): add --exact-times",
                record.offset
            );
        });
        true
    }
}
