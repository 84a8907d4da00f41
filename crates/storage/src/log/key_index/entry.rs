//! An entry of the key index, which stands for one record.

use quipu_model::{Offset, Position, RecordBatch, batch::Compression};
use twox_hash::XxHash3_64;

const DECOMPRESSED_PIECE_BYTES: usize = 4 << 20;

/// The hash of a key, the offset of a record, and the position of its batch in the segment. Entries
/// are ordered in this way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::log) struct Entry(u128);

impl Entry {
    pub(in crate::log) const LEN: usize = 16;

    pub(in crate::log) fn new(hash: u32, offset: Offset, position: Position) -> Self {
        // A position is a hint that readers check.
        let position = u32::try_from(position.get()).unwrap_or(u32::MAX);
        Self(u128::from(hash) << 96 | u128::from(offset.get()) << 32 | u128::from(position))
    }

    pub(in crate::log) fn decode(bytes: &[u8; Self::LEN]) -> Self {
        Self(u128::from_le_bytes(*bytes))
    }

    pub(in crate::log) fn encode(self) -> [u8; Self::LEN] {
        self.0.to_le_bytes()
    }

    pub(in crate::log) fn hash(self) -> u32 {
        (self.0 >> 96) as u32
    }

    pub(in crate::log) fn offset(self) -> Offset {
        Offset::new((self.0 >> 32) as u64)
    }

    pub(in crate::log) fn position(self) -> Position {
        Position::new((self.0 as u32).into())
    }
}

/// The keys of a partition have similar values of the partitioner's hash, so this is another one.
pub(in crate::log) fn hash_of(key: &[u8]) -> u32 {
    (XxHash3_64::oneshot(key) >> 32) as u32
}

pub(in crate::log) fn is_compressed(batch: &RecordBatch) -> bool {
    batch.header().compression() != Compression::None
}

/// Calls `visit` with each key and the distance of its record from the base offset. The leader has
/// validated the records, and no reader gets those behind an invalid one, so errors are ignored.
pub(in crate::log) fn visit_keys(batch: &RecordBatch, mut visit: impl FnMut(&[u8], u64)) {
    let header = batch.header();
    if header.is_control() || header.record_count == 0 {
        return;
    }
    let mut visit = |key: Option<&[u8]>, offset: Offset| {
        if let Some(key) = key {
            visit(key, offset.since(header.base_offset));
        }
    };
    if is_compressed(batch) {
        let records = batch.clone().into_pieces(DECOMPRESSED_PIECE_BYTES);
        let valid = records.map_while(Result::ok);
        valid.for_each(|record| visit(record.key.as_deref(), record.offset));
    } else {
        let _ = batch.visit(|record| visit(record.key, record.offset));
    }
}
