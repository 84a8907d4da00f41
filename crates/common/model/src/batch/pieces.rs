//! Reads the records of a batch with bounded memory.
//!
//! A batch of a few kilobytes can have 64 MiB of records, and a reader may keep its place for long.

use bytes::Bytes;

use super::{BatchError, Compression, Record, RecordBatch, RecordIter};
use crate::Offset;

/// An iterator over the records of a batch that holds only a piece of them decompressed. It ends
/// after the first error.
#[derive(Clone, Debug)]
pub struct RecordPieces {
    batch: RecordBatch,
    piece: Option<RecordIter>,
    piece_bytes: usize,
    max_record_bytes: Option<usize>,
    /// No record before this offset is returned.
    next: Offset,
    /// If there is one, only its records are returned.
    key: Option<Bytes>,
    has_failed: bool,
}

impl RecordBatch {
    /// Returns the memory that the codec needs for this batch, which is 0 without compression.
    pub fn window_bytes(&self) -> usize {
        self.header.compression().window_bytes(self.bytes.len())
    }

    /// Like [`Self::records`], but decompresses only about `piece_bytes` at a time, or one record.
    /// Each piece costs the decompression of all records before it.
    pub fn into_pieces(self, piece_bytes: usize) -> RecordPieces {
        RecordPieces {
            next: self.header().base_offset,
            batch: self,
            piece: None,
            piece_bytes,
            max_record_bytes: None,
            key: None,
            has_failed: false,
        }
    }
}

impl RecordPieces {
    /// The limit with which a reader should first try [`Self::with_max_record`].
    pub const USUAL_RECORD_BYTES: usize = 1 << 20;

    /// Returns only the records of a key, and does not decode the others.
    #[must_use]
    pub fn of_key(self, key: Bytes) -> Self {
        let key = Some(key);
        Self { key, ..self }
    }

    /// Fails with [`BatchError::LargeRecord`] instead of decompressing a larger record. Records
    /// before the offset of [`Self::skip_to`] can have any size.
    #[must_use]
    pub fn with_max_record(self, bytes: usize) -> Self {
        let max_record_bytes = Some(bytes);
        Self {
            max_record_bytes,
            ..self
        }
    }

    /// Passes over the records before an offset.
    pub fn skip_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset);
        if let Some(piece) = &mut self.piece {
            piece.skip_to(offset);
        }
    }

    /// Returns the memory for the codec and a piece if the next record must be decompressed first.
    /// The last record of the piece comes on top.
    #[inline]
    pub fn bytes_to_load(&self) -> Option<usize> {
        let is_compressed = self.batch.header().compression() != Compression::None;
        let needs_piece = self.piece.as_ref().is_none_or(RecordIter::needs_next_piece);
        // The buffer of a piece grows by doubling.
        (is_compressed && needs_piece).then(|| self.batch.window_bytes() + 2 * self.piece_bytes)
    }

    /// Returns an iterator at the same place that has decompressed the piece of its next record.
    ///
    /// # Errors
    /// Returns the error that the next record would be.
    pub fn loaded(self) -> Result<Self, BatchError> {
        let piece = Some(self.next_piece()?);
        Ok(Self { piece, ..self })
    }

    fn read(&mut self) -> Result<Option<Record>, BatchError> {
        loop {
            // An old piece is freed first.
            let current = self.piece.take().filter(|it| !it.needs_next_piece());
            let piece = current.map_or_else(|| self.next_piece(), Ok)?;
            let piece = self.piece.insert(piece);
            if let Some(key) = &self.key {
                self.next = self.next.max(piece.skip_to_key(key));
            }
            if !piece.needs_next_piece() {
                let record = piece.next().transpose()?;
                piece.free_if_read();
                return Ok(record.inspect(|it| self.next = it.offset.plus(1)));
            }
        }
    }

    fn next_piece(&self) -> Result<RecordIter, BatchError> {
        let mut piece = match self.batch.header().compression() {
            Compression::None => self.batch.records()?,
            _ => RecordIter::piece_of(
                &self.batch,
                self.next,
                self.piece_bytes,
                self.max_record_bytes,
            )?,
        };
        piece.skip_to(self.next);
        Ok(piece)
    }
}

impl Iterator for RecordPieces {
    type Item = Result<Record, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let read = self.read();
        self.has_failed = read.is_err();
        read.transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LeaderEpoch, TimestampMs, batch::BatchBuilder};

    fn batch(codec: Compression) -> RecordBatch {
        let mut builder = BatchBuilder::new(codec);
        for number in 0..100_u8 {
            let value = vec![number; 100 * usize::from(number)];
            builder.append(TimestampMs::new(1), Some(&[number]), Some(&value), &[]);
        }
        let batch = builder.build().unwrap();
        batch.stamped(Offset::new(1000), LeaderEpoch::new(1))
    }

    #[test]
    fn pieces_of_a_key_have_only_its_records() {
        for batch in Compression::ALL.map(batch) {
            let all: Vec<_> = batch.records().unwrap().collect();
            for piece_bytes in [0, 30_000, usize::MAX] {
                for number in [0, 57, 99, 200] {
                    let pieces = batch.clone().into_pieces(piece_bytes);
                    let found = Vec::from_iter(pieces.of_key(vec![number].into()));
                    let expected = Vec::from_iter(all.get(usize::from(number)).cloned());
                    assert_eq!(found, expected);
                }
            }
        }
    }

    #[test]
    fn pieces_of_any_size_have_the_records_of_the_batch() {
        for batch in Compression::ALL.map(batch) {
            let all: Vec<_> = batch.records().unwrap().collect();
            for piece_bytes in [0, 30_000, usize::MAX] {
                let mut pieces = batch.clone().into_pieces(piece_bytes);
                assert_eq!(Vec::from_iter(pieces.clone()), all);
                pieces.skip_to(Offset::new(1010));
                assert_eq!(pieces.next().as_ref(), all.get(10));
                pieces.skip_to(Offset::new(1090));
                assert_eq!(Vec::from_iter(pieces.clone()), all[90..]);
                pieces.skip_to(Offset::new(2000));
                assert_eq!(pieces.next(), None);
            }
        }
    }

    #[test]
    fn a_record_keeps_only_its_piece_in_memory() {
        let mut pieces = batch(Compression::Zstd).into_pieces(1000);
        pieces.skip_to(Offset::new(1050));
        let value = pieces.next().unwrap().unwrap().value.unwrap();
        drop(pieces);
        assert!(value.try_into_mut().unwrap().capacity() < 3 * 5000);
    }

    #[test]
    fn a_reader_learns_when_it_decompresses_and_keeps_no_piece_that_it_has_read() {
        assert_eq!(
            batch(Compression::None).into_pieces(0).bytes_to_load(),
            None
        );
        let mut pieces = batch(Compression::Zstd).into_pieces(1000);
        pieces.skip_to(Offset::new(1050));
        assert!(pieces.bytes_to_load().is_some());
        let mut pieces = pieces.loaded().unwrap();
        assert_eq!(pieces.bytes_to_load(), None);
        let value = pieces.next().unwrap().unwrap().value.unwrap();
        assert!(value.is_unique() && pieces.bytes_to_load().is_some());
    }

    #[test]
    fn a_reader_learns_the_size_of_a_record_before_it_needs_the_memory() {
        let pieces = |max| {
            batch(Compression::Zstd)
                .into_pieces(30_000)
                .with_max_record(max)
        };
        let mut read = Vec::from_iter(pieces(5050));
        let Some(Err(BatchError::LargeRecord { bytes })) = read.pop() else {
            panic!("record 51 has 5,100 bytes");
        };
        assert_eq!(read.len(), 51);
        let mut again = pieces(bytes);
        again.skip_to(Offset::new(1051));
        assert_eq!(again.next().unwrap().unwrap().offset, Offset::new(1051));
        let mut past_all = pieces(0);
        past_all.skip_to(Offset::new(1100));
        assert_eq!(past_all.next(), None);
    }
}
