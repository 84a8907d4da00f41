//! The oldest and the newest timestamp of a batch. Its header has only the newest one.

use super::{BatchError, RecordBatch};
use crate::TimestampMs;

/// The bounds of the timestamps of some records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamps {
    /// No record is older.
    pub oldest: TimestampMs,
    /// No record is newer.
    pub newest: TimestampMs,
}

impl Timestamps {
    /// The bounds of no records.
    pub const EMPTY: Self = Self {
        oldest: TimestampMs::new(i64::MAX),
        newest: TimestampMs::new(i64::MIN),
    };

    /// Returns the bounds of one record.
    pub fn of(time: TimestampMs) -> Self {
        Self {
            oldest: time,
            newest: time,
        }
    }

    /// Returns the bounds of these records and the other ones.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self {
            oldest: self.oldest.min(other.oldest),
            newest: self.newest.max(other.newest),
        }
    }
}

impl RecordBatch {
    /// Returns the timestamps of the records if they are known without reading them. A marker
    /// counts as no record.
    pub fn known_timestamps(&self) -> Option<Timestamps> {
        let newest = self.header.max_timestamp;
        if self.header.is_control() || self.header.record_count == 0 {
            return Some(Timestamps::EMPTY);
        }
        if self.header.timestamp_is_log_append() {
            return Some(Timestamps::of(newest));
        }
        self.oldest.map(|oldest| Timestamps { oldest, newest })
    }

    /// Like [`Self::known_timestamps`], but reads the records if it must.
    ///
    /// # Errors
    /// Returns the errors of [`Self::records`], and an error if a record is invalid.
    pub fn read_timestamps(&self) -> Result<Timestamps, BatchError> {
        match self.known_timestamps() {
            Some(known) => Ok(known),
            None => self.records()?.try_fold(Timestamps::EMPTY, |all, record| {
                Ok(all.with(Timestamps::of(record?.timestamp)))
            }),
        }
    }
}
