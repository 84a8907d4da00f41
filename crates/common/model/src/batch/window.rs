//! Passes over the records of a compressed batch with a buffer of a fixed size.

use super::{
    BatchError, BatchHeader, MAX_UNCOMPRESSED_BYTES, RecordBatch, RecordProblem,
    compression::Decompressor, record::RawRecord, varint,
};

const WINDOW_BYTES: usize = 64 << 10;
/// What remains of a shortened key or value. It contains the id of a schema.
const SHORTENED_BYTES: usize = 64;
/// More than the length, the attributes, the timestamp and the offset of a record take.
const MAX_HEAD_BYTES: usize = 32;

/// A window of the decompressed records.
pub(super) struct Window<'a> {
    source: Decompressor<'a>,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// The index of the current record, for errors.
    index: u32,
    /// The bytes of the current record's body that are not taken yet.
    left: usize,
    shortened: Vec<u8>,
}

impl<'a> Window<'a> {
    pub(super) fn of(batch: &'a RecordBatch) -> Result<Self, BatchError> {
        let (codec, records) = (
            batch.header().compression(),
            &batch.bytes()[BatchHeader::LEN..],
        );
        Ok(Self {
            source: Decompressor::new(codec, records, MAX_UNCOMPRESSED_BYTES)?,
            buffer: vec![0; WINDOW_BYTES],
            start: 0,
            end: 0,
            index: 0,
            left: 0,
            shortened: Vec::new(),
        })
    }

    pub(super) fn is_at_end(&mut self) -> Result<bool, BatchError> {
        self.fill(1)?;
        Ok(self.start == self.end)
    }

    /// Begins the next record, and returns the length of its body.
    #[inline]
    pub(super) fn begin(&mut self, index: u32) -> Result<usize, BatchError> {
        (self.index, self.left) = (index, MAX_HEAD_BYTES);
        let found = self.take(varint::take_i32)?;
        let field = "length";
        self.left = usize::try_from(found)
            .map_err(|_| self.error(RecordProblem::Negative { field, found }))?;
        if self.left > MAX_UNCOMPRESSED_BYTES {
            let limit = MAX_UNCOMPRESSED_BYTES;
            return Err(BatchError::TooLarge { limit });
        }
        Ok(self.left)
    }

    /// Returns the timestamp and the offset of the record that has begun, and takes nothing.
    pub(super) fn head(&mut self) -> Result<RawRecord<'static>, BatchError> {
        self.take(|bytes| RawRecord::take_head(&mut &**bytes))
    }

    /// Takes the body of the next record. In one that exceeds the window, only the start of the key
    /// and of the value remain.
    #[inline]
    pub(super) fn next_shortened(&mut self, index: u32) -> Result<&[u8], BatchError> {
        let length = self.begin(index)?;
        if length > WINDOW_BYTES {
            self.shortened = self.shorten()?;
            return Ok(&self.shortened);
        }
        self.fill(length)?;
        if self.end - self.start < length {
            return Err(self.error(RecordProblem::Truncated));
        }
        self.start += length;
        Ok(&self.buffer[self.start - length..self.start])
    }

    #[cold]
    fn shorten(&mut self) -> Result<Vec<u8>, BatchError> {
        let (head, mut body) = (self.take(RawRecord::take_head)?, vec![0]);
        varint::put(&mut body, head.timestamp_delta);
        varint::put(&mut body, head.offset_delta.into());
        for _key_and_value in 0..2 {
            let declared = self.take(varint::take_i32)?;
            varint::put(&mut body, declared.min(SHORTENED_BYTES as i32).into());
            let length = usize::try_from(declared).unwrap_or(0);
            let kept = length.min(SHORTENED_BYTES);
            self.pass(kept, Some(&mut body))?;
            self.pass(length - kept, None)?;
        }
        self.pass(self.left, Some(&mut body))?;
        Ok(body)
    }

    /// Takes bytes of the current record, and appends them to `out` if there is one.
    #[inline]
    pub(super) fn pass(
        &mut self,
        mut count: usize,
        mut out: Option<&mut Vec<u8>>,
    ) -> Result<(), BatchError> {
        while count > 0 {
            if count > self.left || self.is_at_end()? {
                return Err(self.error(RecordProblem::Truncated));
            }
            let step = count.min(self.end - self.start);
            if let Some(out) = &mut out {
                out.extend_from_slice(&self.buffer[self.start..self.start + step]);
            }
            (self.start, self.left, count) = (self.start + step, self.left - step, count - step);
        }
        Ok(())
    }

    /// Takes the numbers of the current record that `parse` reads.
    #[inline]
    fn take<T>(
        &mut self,
        parse: impl FnOnce(&mut &[u8]) -> Result<T, RecordProblem>,
    ) -> Result<T, BatchError> {
        self.fill(MAX_HEAD_BYTES)?;
        let available = self.left.min(self.end - self.start);
        let mut rest = &self.buffer[self.start..self.start + available];
        let parsed = parse(&mut rest).map_err(|it| self.error(it))?;
        let taken = available - rest.len();
        (self.start, self.left) = (self.start + taken, self.left - taken);
        Ok(parsed)
    }

    pub(super) fn error(&self, problem: RecordProblem) -> BatchError {
        let index = self.index;
        BatchError::BadRecord { index, problem }
    }

    /// Reads until the window contains `count` bytes or the stream ends.
    #[inline]
    fn fill(&mut self, count: usize) -> Result<(), BatchError> {
        if self.end - self.start < count {
            self.read_up_to(count)?;
        }
        Ok(())
    }

    fn read_up_to(&mut self, count: usize) -> Result<(), BatchError> {
        self.buffer.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        while self.end < count {
            let read = self.source.read(&mut self.buffer[self.end..])?;
            if read == 0 {
                break;
            }
            self.end += read;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        TimestampMs,
        batch::{BatchBuilder, Compression},
    };

    fn large(codec: Compression) -> RecordBatch {
        let (mut builder, bytes) = (BatchBuilder::new(codec), vec![7; 3 * WINDOW_BYTES]);
        builder.append(
            TimestampMs::new(5),
            Some(&bytes),
            Some(&bytes),
            &[("a", None)],
        );
        builder.append(TimestampMs::new(9), None, Some(&bytes), &[]);
        builder.append(TimestampMs::new(2), Some(b"small"), None, &[]);
        builder.build().unwrap()
    }

    #[test]
    fn large_records_are_checked_without_their_keys_and_values_in_memory() {
        let plain = large(Compression::None);
        for batch in Compression::ALL.map(large) {
            let mut window = Window::of(&batch).unwrap();
            for index in 0..3 {
                assert!(window.next_shortened(index).unwrap().len() < 3 * SHORTENED_BYTES);
            }
            assert!(window.is_at_end().unwrap());
            assert_eq!(batch.validate_records(), plain.validate_records());
            assert_eq!(
                batch.validate_keyed_records(),
                plain.validate_keyed_records()
            );
        }
    }

    #[test]
    fn a_damaged_large_record_is_refused_with_and_without_compression() {
        let plain = large(Compression::None);
        let second = 6 * WINDOW_BYTES;
        let near_numbers = (0..12).chain(3 * WINDOW_BYTES..3 * WINDOW_BYTES + 20);
        for at in near_numbers.chain(second..second + 40) {
            for change in [1, 2, 0x80] {
                let mut bytes = plain.bytes().to_vec();
                bytes[BatchHeader::LEN + at] ^= change;
                let damaged = RecordBatch::with_computed_crc(*plain.header(), bytes);
                let compressed = damaged
                    .clone()
                    .with_compression(Compression::Lz4, usize::MAX);
                let checked = compressed.unwrap().validate_records();
                assert_eq!(
                    checked.ok(),
                    damaged.validate_records().ok(),
                    "{at} {change}"
                );
            }
        }
    }

    #[test]
    fn a_conversion_keeps_the_records_or_the_codec_if_the_result_is_too_large() {
        for batch in Compression::ALL.map(large) {
            let records = Vec::from_iter(batch.records().unwrap());
            for codec in Compression::ALL {
                let converted = batch.clone().with_compression(codec, usize::MAX).unwrap();
                assert_eq!(converted.header().compression(), codec);
                assert_eq!(Vec::from_iter(converted.records().unwrap()), records);
                let too_small = converted.bytes().len() - 1;
                assert_eq!(
                    batch.clone().with_compression(codec, too_small).unwrap(),
                    batch
                );
            }
        }
    }
}
