//! Ranges of times in partitions whose timestamps need not ascend.

use anyhow::{Result, ensure};
use quipu_client::{StartOffset, StoredRecord, TimestampMs};

/// The times in `--from` and `--to`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeRange {
    pub from: Option<TimestampMs>,
    pub to: Option<TimestampMs>,
}

impl TimeRange {
    pub(crate) fn new(from: StartOffset, to: StartOffset) -> Self {
        let time = |position| match position {
            StartOffset::Timestamp(time) => Some(time),
            _ => None,
        };
        Self {
            from: time(from),
            to: time(to),
        }
    }

    /// Fails if the range ends before it begins.
    pub fn check(self) -> Result<()> {
        ensure!(
            self.to.is_none_or(|to| self.from <= Some(to)),
            "--from is later than --to, so no record can be in the range: swap the times"
        );
        Ok(())
    }

    /// Removes the records outside of the range.
    pub fn filter(self, records: &mut Vec<StoredRecord>) {
        let is_before_end = |time| self.to.is_none_or(|to| time < to);
        records.retain(|it| Some(it.timestamp) >= self.from && is_before_end(it.timestamp));
    }
}
