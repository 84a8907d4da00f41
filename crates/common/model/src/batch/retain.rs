//! Removal of records from a batch for compaction. The remaining records keep their bytes, offsets
//! and timestamps.

use bytes::Bytes;

use super::{
    BatchError, BatchHeader, Compression, MAX_UNCOMPRESSED_BYTES, RecordBatch,
    record::{RawRecord, take_body},
};
use crate::{Offset, TimestampMs};

/// The part of a record that compaction needs to decide whether to retain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// The offset of the record in its partition.
    pub offset: Offset,
    /// The key of the record.
    pub key: Option<&'a [u8]>,
    /// Whether the record is a tombstone: it has a key but no value.
    pub is_tombstone: bool,
}

/// The number of retained records in a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedCounts {
    /// All retained records.
    pub records: u32,
    /// The tombstones among them.
    pub tombstones: u32,
}

/// The result of [`RecordBatch::retain`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetainResult {
    /// All records are retained. The batch is unchanged.
    All(RetainedCounts),
    /// Some records are retained. The new batch has the same range of offsets.
    Some(RecordBatch, RetainedCounts),
    /// No record is retained.
    None,
}

impl RecordBatch {
    /// Calls `visit` for every record, in order. Records are copied only if they must be
    /// decompressed.
    ///
    /// # Errors
    /// Returns the errors of [`RecordBatch::records`], and an error if the records do not match the
    /// header.
    pub fn visit(&self, mut visit: impl FnMut(RecordView<'_>)) -> Result<(), BatchError> {
        let uncompressed = self.uncompressed()?;
        self.for_each_record(&uncompressed, |view, _, _| visit(view))
    }

    /// Removes all records for which `keep` returns `false`. If all records remain, the batch keeps
    /// its bytes. Otherwise, compressed records are compressed again with the same codec. Control
    /// batches are never changed.
    ///
    /// # Errors
    /// Returns the errors of [`Self::visit`], and an error if the compression fails.
    pub fn retain(
        &self,
        mut keep: impl FnMut(RecordView<'_>) -> bool,
    ) -> Result<RetainResult, BatchError> {
        if self.header.is_control() {
            let records = self.header.record_count;
            return Ok(RetainResult::All(RetainedCounts {
                records,
                tombstones: 0,
            }));
        }
        let uncompressed = self.uncompressed()?;
        let mut kept = RetainedCounts::default();
        let mut max_timestamp = TimestampMs::NONE;
        // Consecutive retained records are merged into one range, so that few large pieces are
        // copied.
        let mut runs: Vec<std::ops::Range<usize>> = Vec::new();
        self.for_each_record(&uncompressed, |view, timestamp, range| {
            if !keep(view) {
                return;
            }
            kept.records += 1;
            kept.tombstones += u32::from(view.is_tombstone);
            max_timestamp = max_timestamp.max(timestamp);
            match runs.last_mut() {
                Some(run) if run.end == range.start => run.end = range.end,
                _ => runs.push(range),
            }
        })?;
        if kept.records == self.header.record_count {
            return Ok(RetainResult::All(kept));
        }
        if kept.records == 0 {
            return Ok(RetainResult::None);
        }
        let mut bytes = vec![0; BatchHeader::LEN];
        match self.header.compression() {
            Compression::None => {
                for run in runs {
                    bytes.extend_from_slice(&uncompressed[run]);
                }
            }
            codec => {
                let slices: Vec<&[u8]> = runs.into_iter().map(|run| &uncompressed[run]).collect();
                codec.compress(&slices.concat(), &mut bytes)?;
            }
        }
        let batch = self.with_records(bytes, kept.records, max_timestamp)?;
        Ok(RetainResult::Some(batch, kept))
    }

    /// Returns the batch without its records. It retains the range of offsets and the producer's
    /// sequence.
    ///
    /// # Errors
    /// Never returns an error for a batch that was parsed successfully.
    pub fn without_records(&self) -> Result<Self, BatchError> {
        let max_timestamp = self.header.max_timestamp;
        self.with_records(vec![0; BatchHeader::LEN], 0, max_timestamp)
    }

    fn with_records(
        &self,
        bytes: Vec<u8>,
        record_count: u32,
        max_timestamp: TimestampMs,
    ) -> Result<Self, BatchError> {
        let limit = i32::MAX as usize;
        let codec = match record_count {
            0 => self.header.attributes & !Compression::BITS,
            _ => self.header.attributes,
        };
        let header = BatchHeader {
            batch_length: BatchHeader::length_field(bytes.len())
                .ok_or(BatchError::TooLarge { limit })?,
            attributes: codec,
            max_timestamp,
            record_count,
            ..self.header
        };
        Ok(Self::with_computed_crc(header, bytes))
    }

    fn uncompressed(&self) -> Result<Bytes, BatchError> {
        // A batch without records is not compressed.
        if self.header.record_count == 0 {
            return Ok(self.bytes.slice(BatchHeader::LEN..));
        }
        let records = self.bytes.slice(BatchHeader::LEN..);
        let codec = self.header.compression();
        codec.decompress(&records, MAX_UNCOMPRESSED_BYTES)
    }

    /// Calls `visit` for every record, with its timestamp and the range of its bytes.
    #[inline(always)]
    pub(super) fn for_each_record(
        &self,
        uncompressed: &[u8],
        mut visit: impl FnMut(RecordView<'_>, TimestampMs, std::ops::Range<usize>),
    ) -> Result<(), BatchError> {
        let header = &self.header;
        let (count, last, has_gaps) = (
            header.record_count,
            header.last_offset_delta,
            header.has_offset_gaps(),
        );
        let mut rest = uncompressed;
        let mut expected_delta = 0;
        for index in 0..count {
            let start = uncompressed.len() - rest.len();
            let parsed = take_body(&mut rest).and_then(|body| {
                let raw = RawRecord::parse(body)?;
                let delta = raw.check_offset_delta(expected_delta, last, has_gaps)?;
                Ok((raw, delta))
            });
            let (raw, delta) =
                parsed.map_err(|problem| BatchError::BadRecord { index, problem })?;
            expected_delta = delta + 1;
            let timestamp = if header.timestamp_is_log_append() {
                header.max_timestamp
            } else {
                let base = header.base_timestamp.get();
                TimestampMs::new(base.wrapping_add(raw.timestamp_delta))
            };
            let view = RecordView {
                offset: header.base_offset.plus(delta.into()),
                key: raw.key,
                is_tombstone: raw.key.is_some() && raw.value.is_none(),
            };
            visit(view, timestamp, start..uncompressed.len() - rest.len());
        }
        if rest.is_empty() {
            Ok(())
        } else {
            Err(BatchError::BytesAfterRecords { count })
        }
    }
}
