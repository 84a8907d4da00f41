//! An entry of the key index, which stands for one record.

use bytes::{Buf, BufMut};
use quipu_model::{
    Offset, Position, RecordBatch,
    batch::{BatchHeader, Compression},
};
use twox_hash::XxHash3_64;

const BUCKETS_PER_ENTRY: usize = 2;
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
    if is_compressed(batch) || header.record_count == 1 || bytes.len() <= RECORD_COST_BYTES {
        let _ = batch.visit_keys(|key, offset| visit(entry_of(key, offset)));
        return;
    }
    let digest = HeaderDigest::of(bytes, base);
    let _ = batch.visit_stored(|record, range| {
        let Some(key) = record.key else { return };
        let mut entry = entry_of(key, record.offset);
        if let Some(range) = range {
            entry.start = range.start as u32;
            entry.check = digest.check_of(&bytes[range]);
        }
        visit(entry);
    });
}

/// Sorts entries of which those with one hash are in order already. Hashes are uniform in their
/// range, so one pass into many buckets puts nearly each entry in its place.
pub(in crate::log) fn sorted(entries: &[Entry]) -> Vec<Entry> {
    let widen = |(least, most): (u32, u32), it: &Entry| (least.min(it.hash), most.max(it.hash));
    let (least, most) = entries.iter().fold((u32::MAX, 0), widen);
    let buckets = entries.len() * BUCKETS_PER_ENTRY;
    let scale = ((buckets as u64) << 32) / (u64::from(most.saturating_sub(least)) + 1);
    let bucket_of = |it: &Entry| ((u64::from(it.hash - least) * scale) >> 32) as usize;

    // Each bucket first has its size, then its end, and at last its start.
    let mut places = vec![0_u32; buckets + 1];
    entries.iter().for_each(|it| places[bucket_of(it)] += 1);
    let mut end = 0;
    for place in &mut places {
        end += *place;
        *place = end;
    }
    let mut sorted = vec![Entry::default(); entries.len()];
    for entry in entries.iter().rev() {
        let place = &mut places[bucket_of(entry)];
        *place -= 1;
        sorted[*place as usize] = *entry;
    }

    for at in 1..sorted.len() {
        if sorted[at - 1].hash > sorted[at].hash {
            let bucket = bucket_of(&sorted[at]);
            sorted[places[bucket] as usize..places[bucket + 1] as usize].sort_unstable();
        }
    }
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_any_range_and_frequency_are_sorted() {
        for (count, keys) in [(0, 1), (1, 1), (5000, 1), (5000, 7), (5000, 5000)] {
            for (least, bits) in [(0, 32), (1 << 31, 12), (u32::MAX - 1, 1)] {
                let hash = |key: u32| least + (hash_of(&key.to_le_bytes()) >> (32 - bits));
                let entry = |it: u32| Entry::bound(hash(it % keys), Offset::new(it.into()));
                let mut entries = Vec::from_iter((0..count).map(entry));
                let found = sorted(&entries);
                entries.sort();
                assert!(
                    found == entries,
                    "{count} entries, {keys} keys, {bits} bits"
                );
            }
        }
    }
}
