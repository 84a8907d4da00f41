//! Reading and validating the records of a batch.

use bytes::{Buf, Bytes};

use super::{
    BatchError, BatchHeader, MAX_UNCOMPRESSED_BYTES, Record, RecordBatch, RecordHeader,
    RecordProblem,
    record::{RawRecord, take_body},
    timestamps::Timestamps,
    varint,
    window::Window,
};
use crate::{Offset, SchemaUses, TimestampMs};

/// An iterator over the records of a batch. It ends after the first error.
#[derive(Clone, Debug)]
pub struct RecordIter {
    header: BatchHeader,
    /// The decompressed records that have not been read yet.
    rest: Bytes,
    next: u32,
    /// The index of the first record that `rest` lacks.
    end: u32,
    /// The minimum offset delta of the next record.
    expected_delta: u32,
    failed: bool,
}

impl RecordIter {
    /// Creates an iterator over the decompressed records of a batch with this header.
    pub(super) fn new(header: BatchHeader, records: Bytes) -> Self {
        Self {
            header,
            rest: records,
            next: 0,
            end: header.record_count,
            expected_delta: 0,
            failed: false,
        }
    }

    /// Decompresses the records from an offset on, until they have `max_bytes` or the next one
    /// exceeds `max_record_bytes`. The piece has at least one record, if the batch has such a one.
    pub(super) fn piece_of(
        batch: &RecordBatch,
        from: Offset,
        max_bytes: usize,
        max_record_bytes: Option<usize>,
    ) -> Result<Self, BatchError> {
        let (header, mut window, mut kept) = (*batch.header(), Window::of(batch)?, Vec::new());
        let (last, has_gaps) = (header.last_offset_delta, header.has_offset_gaps());
        let mut piece = Self::new(header, Bytes::new());
        piece.end = 0;
        while piece.end < header.record_count && (kept.is_empty() || kept.len() < max_bytes) {
            let bytes = window.begin(piece.end)?;
            if kept.is_empty() {
                let delta = window
                    .head()?
                    .check_offset_delta(piece.expected_delta, last, has_gaps);
                let delta = delta.map_err(|it| window.error(it))?;
                if header.base_offset.plus(delta.into()) < from {
                    window.pass(bytes, None)?;
                    piece.end += 1;
                    (piece.next, piece.expected_delta) = (piece.end, delta + 1);
                    continue;
                }
            }
            match max_record_bytes {
                // The caller has this memory, so the length can be trusted.
                Some(max) if bytes <= max => kept.reserve(varint::MAX_LEN_32 + bytes),
                Some(_) if kept.is_empty() => return Err(BatchError::LargeRecord { bytes }),
                Some(_) => break,
                None => {}
            }
            varint::put(&mut kept, bytes as i64);
            window.pass(bytes, Some(&mut kept))?;
            piece.end += 1;
        }
        piece.rest = kept.into();
        Ok(piece)
    }

    /// Returns whether all records of this piece are read, and the batch has more.
    pub(super) fn needs_next_piece(&self) -> bool {
        self.next == self.end && self.end < self.header.record_count
    }

    /// Lets go of the buffer after its last record, which can be large.
    #[inline]
    pub(super) fn free_if_read(&mut self) {
        if self.rest.is_empty() {
            self.rest = Bytes::new();
        }
    }

    /// Passes over the records before an offset without decoding their headers. Stops at an
    /// invalid record, for which the iterator then returns its error.
    pub fn skip_to(&mut self, offset: Offset) {
        self.skip_while(|at, _| at < offset);
    }

    /// Like [`Self::skip_to`], for the records before the next one with a key. Returns the offset
    /// after the last record that is read or passed over.
    pub(super) fn skip_to_key(&mut self, key: &[u8]) -> Offset {
        self.skip_while(|_, it| it != Some(key));
        self.header.base_offset.plus(self.expected_delta.into())
    }

    #[inline]
    fn skip_while(&mut self, is_skipped: impl Fn(Offset, Option<&[u8]>) -> bool) {
        let (last, has_gaps) = (self.header.last_offset_delta, self.header.has_offset_gaps());
        let mut unread: &[u8] = &self.rest;
        while self.next < self.end {
            let mut rest = unread;
            let Ok(raw) = take_body(&mut rest).and_then(RawRecord::parse) else {
                break;
            };
            match raw.check_offset_delta(self.expected_delta, last, has_gaps) {
                Ok(delta) if is_skipped(self.header.base_offset.plus(delta.into()), raw.key) => {
                    (unread, self.expected_delta) = (rest, delta + 1);
                    self.next += 1;
                }
                _ => break,
            }
        }
        let read = self.rest.len() - unread.len();
        self.rest.advance(read);
    }

    fn read(&mut self) -> Result<Record, RecordProblem> {
        let mut rest: &[u8] = &self.rest;
        let body = take_body(&mut rest)?;
        let raw = RawRecord::parse(body)?;
        let (last, has_gaps) = (self.header.last_offset_delta, self.header.has_offset_gaps());
        let delta = raw.check_offset_delta(self.expected_delta, last, has_gaps)?;
        let slice = |bytes: &[u8]| self.rest.slice_ref(bytes);
        let timestamp = if self.header.timestamp_is_log_append() {
            self.header.max_timestamp
        } else {
            // The writer's subtraction wraps too, so every pair of timestamps is restored
            // correctly.
            let base = self.header.base_timestamp.get();
            TimestampMs::new(base.wrapping_add(raw.timestamp_delta))
        };
        let mut record = Record {
            offset: self.header.base_offset.plus(delta.into()),
            timestamp,
            key: raw.key.map(slice),
            value: raw.value.map(slice),
            headers: Vec::new(),
        };
        raw.visit_headers(|key, value| {
            record.headers.push(RecordHeader {
                key: slice(key),
                value: value.map(slice),
            });
        })?;
        let read = self.rest.len() - rest.len();
        self.rest.advance(read);
        self.next += 1;
        self.expected_delta = delta + 1;
        Ok(record)
    }
}

impl Iterator for RecordIter {
    type Item = Result<Record, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let count = self.header.record_count;
        let read = if self.next < self.end {
            let index = self.next;
            self.read()
                .map_err(|problem| BatchError::BadRecord { index, problem })
        } else if self.rest.is_empty() {
            return None;
        } else {
            Err(BatchError::BytesAfterRecords { count })
        };
        self.failed = read.is_err();
        Some(read)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        // Callers allocate memory for the lower bound, so it must not depend on a count in the
        // input.
        (0, Some((self.header.record_count - self.next) as usize + 1))
    }
}

/// Whether records must have a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyRequirement {
    /// Records can have a key.
    Optional,
    /// Records must have a key, because their topic is compacted.
    Required,
}

/// Validates the records of a batch and finds the bounds of their timestamps.
pub(super) struct RecordValidator<'a> {
    schemas: Option<&'a mut SchemaUses>,
    count: u32,
    keys: KeyRequirement,
    base: i64,
    timestamps: Timestamps,
}

impl<'a> RecordValidator<'a> {
    pub(super) fn new(
        header: &BatchHeader,
        keys: KeyRequirement,
        schemas: Option<&'a mut SchemaUses>,
    ) -> Self {
        Self {
            schemas,
            count: header.record_count,
            keys,
            base: header.base_timestamp.get(),
            timestamps: Timestamps::EMPTY,
        }
    }

    pub(super) fn timestamps(&self) -> Timestamps {
        self.timestamps
    }

    /// Validates uncompressed records. They must fill `records` exactly.
    pub(super) fn uncompressed(&mut self, mut records: &[u8]) -> Result<(), BatchError> {
        let (limit, count) = (MAX_UNCOMPRESSED_BYTES, self.count);
        if records.len() > limit {
            return Err(BatchError::TooLarge { limit });
        }
        for index in 0..count {
            take_body(&mut records)
                .and_then(|body| self.body(body, index))
                .map_err(|problem| BatchError::BadRecord { index, problem })?;
        }
        if records.is_empty() {
            Ok(())
        } else {
            Err(BatchError::BytesAfterRecords { count })
        }
    }

    /// Decompresses and validates records. It keeps only the window and the headers of a record.
    pub(super) fn compressed(&mut self, mut window: Window<'_>) -> Result<(), BatchError> {
        let count = self.count;
        for index in 0..count {
            self.body(window.next_shortened(index)?, index)
                .map_err(|problem| BatchError::BadRecord { index, problem })?;
        }
        if window.is_at_end()? {
            Ok(())
        } else {
            Err(BatchError::BytesAfterRecords { count })
        }
    }

    #[inline(always)]
    fn body(&mut self, body: &[u8], index: u32) -> Result<(), RecordProblem> {
        let raw = RawRecord::parse(body)?;
        raw.check_offset_delta(index, index, false)?;
        if self.keys == KeyRequirement::Required && raw.key.is_none() {
            return Err(RecordProblem::MissingKey);
        }
        let time = TimestampMs::new(self.base.wrapping_add(raw.timestamp_delta));
        self.timestamps = self.timestamps.with(Timestamps::of(time));
        let Some(schemas) = &mut self.schemas else {
            return raw.visit_headers(|_, _| ());
        };
        let (key, value) = (raw.key, raw.value);
        raw.visit_headers(|name, value| schemas.add_header(name, value))?;
        schemas.add_record(index, key, value);
        Ok(())
    }
}
