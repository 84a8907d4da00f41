//! The oldest and the newest timestamp of a batch. Its header has only the newest one.

use super::{BatchError, BatchHeader, Compression, RecordBatch, window::Window};
use crate::{Offset, TimestampMs};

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
    /// Returns the errors of [`Self::visit_times`].
    pub fn read_timestamps(&self) -> Result<Timestamps, BatchError> {
        if let Some(known) = self.known_timestamps() {
            return Ok(known);
        }
        let mut all = Timestamps::EMPTY;
        self.visit_times(|_, time| all = all.with(Timestamps::of(time)))?;
        Ok(all)
    }

    /// Calls `visit` with the offset of each record and the timestamp that consumers see. It keeps
    /// no record in memory.
    ///
    /// # Errors
    /// Returns an error if the records cannot be decompressed, or do not match the header.
    pub fn visit_times(
        &self,
        mut visit: impl FnMut(Offset, TimestampMs),
    ) -> Result<(), BatchError> {
        let header = &self.header;
        if header.compression() == Compression::None {
            let records = &self.bytes[BatchHeader::LEN..];
            return self.for_each_record(records, |record, time, _| visit(record.offset, time));
        }
        let (last, has_gaps) = (header.last_offset_delta, header.has_offset_gaps());
        let (mut window, mut expected_delta) = (Window::of(self)?, 0);
        for index in 0..header.record_count {
            let bytes = window.begin(index)?;
            let head = window.head()?;
            let delta = head.check_offset_delta(expected_delta, last, has_gaps);
            let delta = delta.map_err(|it| window.error(it))?;
            let created = header
                .base_timestamp
                .get()
                .wrapping_add(head.timestamp_delta);
            let time = match header.timestamp_is_log_append() {
                true => header.max_timestamp,
                false => TimestampMs::new(created),
            };
            window.pass(bytes, None)?;
            visit(header.base_offset.plus(delta.into()), time);
            expected_delta = delta + 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, RetainResult};

    #[test]
    fn visited_times_are_those_of_the_records() {
        for codec in Compression::ALL {
            let mut builder = BatchBuilder::new(codec);
            for time in [5, 9, 2, 7] {
                builder.append(TimestampMs::new(time), None, Some(&vec![1; 200_000]), &[]);
            }
            let whole = builder.build().unwrap();
            let Ok(RetainResult::Some(compacted, _)) = whole.retain(|it| it.offset.get() != 1)
            else {
                panic!("three records remain");
            };
            for batch in [
                whole.with_append_time(TimestampMs::new(30)),
                compacted,
                whole,
            ] {
                let mut visited = Vec::new();
                batch
                    .visit_times(|at, time| visited.push((at, time)))
                    .unwrap();
                let records = batch.records().unwrap().map(Result::unwrap);
                assert_eq!(
                    visited,
                    Vec::from_iter(records.map(|it| (it.offset, it.timestamp)))
                );
            }
        }
    }
}
