//! Reads the records of a batch with bounded memory.
//!
//! A batch of a few kilobytes can have 64 MiB of records, and a reader may keep its place for long.

use super::{BatchError, Compression, Record, RecordBatch, RecordIter};
use crate::Offset;

/// An iterator over the records of a batch that holds only a piece of them decompressed. It ends
/// after the first error.
#[derive(Clone, Debug)]
pub struct RecordPieces {
    batch: RecordBatch,
    piece: Option<RecordIter>,
    piece_bytes: usize,
    /// No record before this offset is returned.
    next: Offset,
    has_failed: bool,
}

impl RecordBatch {
    /// Like [`Self::records`], but decompresses only about `piece_bytes` at a time, or one record.
    /// Each piece costs the decompression of all records before it.
    pub fn into_pieces(self, piece_bytes: usize) -> RecordPieces {
        RecordPieces {
            next: self.header().base_offset,
            batch: self,
            piece: None,
            piece_bytes,
            has_failed: false,
        }
    }
}

impl RecordPieces {
    /// Passes over the records before an offset.
    pub fn skip_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset);
        if let Some(piece) = &mut self.piece {
            piece.skip_to(offset);
        }
    }

    fn read(&mut self) -> Result<Option<Record>, BatchError> {
        if self.piece.as_ref().is_none_or(RecordIter::needs_next_piece) {
            // The old piece is freed first.
            self.piece = None;
            let mut piece = match self.batch.header().compression() {
                Compression::None => self.batch.records()?,
                _ => RecordIter::piece_of(&self.batch, self.next, self.piece_bytes)?,
            };
            piece.skip_to(self.next);
            self.piece = Some(piece);
        }
        let record = self.piece.as_mut().and_then(Iterator::next).transpose()?;
        Ok(record.inspect(|it| self.next = it.offset.plus(1)))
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
}
