//! An entry of the key index, which stands for one record.

use bytes::{Buf, BufMut};
use quipu_model::{
    Offset, Position, RecordBatch,
    batch::{BatchHeader, Compression},
};
use twox_hash::XxHash3_64;

const DECOMPRESSED_PIECE_BYTES: usize = 4 << 20;
/// To read a record apart from its batch costs about as much as to read a batch of this size.
pub(in crate::log) const RECORD_COST_BYTES: usize = 2 << 10;

/// Entries are ordered by the hash of the key, and then by the offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::log) struct Entry {
    pub(in crate::log) hash: u32,
    pub(in crate::log) offset: Offset,
    /// The position of the batch in its segment, which is a hint that readers check.
    position: u32,
    /// The position of the record in its batch, or 0 if only the whole batch can be read.
    start: u32,
    check: u32,
}

/// What a reader needs to take a record out of its batch.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct RecordPlace {
    /// The position in the batch.
    pub(in crate::log) start: usize,
    /// See [`HeaderDigest::check_of`].
    pub(in crate::log) check: u32,
}

impl Entry {
    pub(in crate::log) const LEN: usize = 24;

    /// Returns the least entry with this hash and offset.
    pub(in crate::log) fn bound(hash: u32, offset: Offset) -> Self {
        Self {
            hash,
            offset,
            ..Self::default()
        }
    }

    pub(in crate::log) fn decode(bytes: &[u8; Self::LEN]) -> Self {
        let mut fields = &bytes[..];
        Self {
            position: fields.get_u32_le(),
            offset: Offset::new(fields.get_u64_le()),
            hash: fields.get_u32_le(),
            start: fields.get_u32_le(),
            check: fields.get_u32_le(),
        }
    }

    pub(in crate::log) fn encode(&self, bytes: &mut [u8; Self::LEN]) {
        let mut fields = &mut bytes[..];
        fields.put_u32_le(self.position);
        fields.put_u64_le(self.offset.get());
        fields.put_u32_le(self.hash);
        fields.put_u32_le(self.start);
        fields.put_u32_le(self.check);
    }

    pub(in crate::log) fn position(&self) -> Position {
        Position::new(self.position.into())
    }

    pub(in crate::log) fn record_place(&self) -> Option<RecordPlace> {
        (self.start > 0).then_some(RecordPlace {
            start: self.start as usize,
            check: self.check,
        })
    }
}

/// Covers the fields of a batch's header that give its records their meaning.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct HeaderDigest(u64);

impl HeaderDigest {
    /// The base offset is given apart, because a batch is indexed before it has one.
    pub(in crate::log) fn of(batch: &[u8], base: Offset) -> Self {
        Self(XxHash3_64::oneshot(&batch[BatchHeader::STAMPED_LEN..BatchHeader::LEN]) ^ base.get())
    }

    /// Returns the checksum of a stored record and this header.
    pub(in crate::log) fn check_of(self, record: &[u8]) -> u32 {
        let both = XxHash3_64::oneshot(record) ^ self.0;
        (both ^ both >> 32) as u32
    }
}

/// The keys of a partition have similar values of the partitioner's hash, so this is another one.
pub(in crate::log) fn hash_of(key: &[u8]) -> u32 {
    (XxHash3_64::oneshot(key) >> 32) as u32
}

pub(in crate::log) fn is_compressed(batch: &RecordBatch) -> bool {
    batch.header().compression() != Compression::None
}

/// Calls `visit` with the entries of a batch that the log has at the offset `base` and at
/// `position`. The leader has validated the records, and no reader gets those behind an invalid
/// one, so errors are ignored.
pub(in crate::log) fn visit_entries(
    batch: &RecordBatch,
    base: Offset,
    position: Position,
    mut visit: impl FnMut(Entry),
) {
    let (header, bytes) = (batch.header(), &batch.bytes()[..]);
    if header.is_control() || header.record_count == 0 {
        return;
    }
    let entry_of = |key: &[u8], offset: Offset| Entry {
        position: u32::try_from(position.get()).unwrap_or(u32::MAX),
        ..Entry::bound(hash_of(key), base.plus(offset.since(header.base_offset)))
    };
    if is_compressed(batch) {
        let records = batch.clone().into_pieces(DECOMPRESSED_PIECE_BYTES);
        let valid = records.map_while(Result::ok);
        let entries = valid.filter_map(|it| Some(entry_of(&it.key?, it.offset)));
        return entries.for_each(visit);
    }
    let is_divided = header.record_count > 1 && bytes.len() > RECORD_COST_BYTES;
    let digest = is_divided.then(|| HeaderDigest::of(bytes, base));
    let _ = batch.visit_stored(|record, range| {
        let Some(key) = record.key else { return };
        let mut entry = entry_of(key, record.offset);
        if let Some((digest, range)) = digest.zip(range) {
            entry.start = range.start as u32;
            entry.check = digest.check_of(&bytes[range]);
        }
        visit(entry);
    });
}

/// Sorts entries of which those with one hash are in order already. Hashes are uniform, so a radix
/// sort does so with few branches.
pub(in crate::log) fn sort(entries: &mut Vec<Entry>) {
    const DIGIT_BITS: usize = 11;
    const DIGITS: usize = 1 << DIGIT_BITS;
    let mut sorted = vec![Entry::default(); entries.len()];
    for shift in (0..u32::BITS).step_by(DIGIT_BITS) {
        let digit = |entry: &Entry| (entry.hash >> shift) as usize % DIGITS;
        let mut places = [0_u32; DIGITS];
        entries.iter().for_each(|it| places[digit(it)] += 1);
        let mut next = 0;
        for place in &mut places {
            next += std::mem::replace(place, next);
        }
        for entry in &*entries {
            let place = &mut places[digit(entry)];
            sorted[*place as usize] = *entry;
            *place += 1;
        }
        std::mem::swap(entries, &mut sorted);
    }
}
