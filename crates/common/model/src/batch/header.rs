//! The header of a record batch.

use bytes::{Buf, BufMut};

use super::{BatchError, Compression};
use crate::{
    LeaderEpoch, Offset, ProducerEpoch, ProducerId, ProducerIdentity, Sequence, TimestampMs,
};

/// The position of the magic byte. It is the same in all versions of the format.
const MAGIC_OFFSET: usize = 16;
const MAGIC: u8 = 2;
/// The length of the base offset and the batch length. `batch_length` does not count these bytes.
pub(super) const LOG_OVERHEAD_LEN: usize = 12;
/// The size of the smallest record: length, attributes, two deltas, two lengths of absent fields,
/// and a header count, each of them one byte.
const MIN_RECORD_LEN: usize = 7;

pub(super) const TIMESTAMP_IS_LOG_APPEND: u16 = 1 << 3;
pub(super) const TRANSACTIONAL: u16 = 1 << 4;
pub(super) const CONTROL: u16 = 1 << 5;

/// The parsed header of a record batch. It has 61 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The offset of the first record. It is 0 until a log sets it.
    pub base_offset: Offset,
    /// The number of bytes after this field, which is the size of the batch minus 12. At most
    /// `i32::MAX`.
    pub batch_length: u32,
    /// The term of the leader that appended the batch. The CRC covers neither this field nor the
    /// base offset and the length.
    pub leader_epoch: LeaderEpoch,
    /// The CRC-32C of all bytes from the attributes on.
    pub crc: u32,
    /// Bits 0 to 2: compression. Bit 3: the log has set the timestamps. Bit 4: transactional. Bit
    /// 5: control batch.
    pub attributes: u16,
    /// The last offset of the batch relative to the base offset. Compaction does not change it, so
    /// it is the original number of records minus 1.
    pub last_offset_delta: u32,
    /// The timestamp of the first record. The timestamps of all records are relative to it.
    pub base_timestamp: TimestampMs,
    /// The greatest timestamp of the records, according to the producer.
    pub max_timestamp: TimestampMs,
    /// The id of the idempotent producer, or [`ProducerId::NONE`].
    pub producer_id: ProducerId,
    /// The epoch of the producer. -1 if there is no producer id.
    pub producer_epoch: ProducerEpoch,
    /// The sequence number of the first record. -1 if there is no producer id.
    pub base_sequence: Sequence,
    /// The number of records, from 0 to `i32::MAX`. After compaction, it can be smaller than the
    /// number of offsets.
    pub record_count: u32,
}

impl BatchHeader {
    /// The length of the header in bytes.
    pub const LEN: usize = 61;
    /// The number of bytes at the start of a batch that the log rewrites: base offset (8), batch
    /// length (4) and leader epoch (4).
    pub const STAMPED_LEN: usize = 16;
    /// The position of the attributes, the first field that the CRC covers.
    pub(super) const CRC_DATA_OFFSET: usize = 21;

    /// Parses a header and checks its structure, but not the CRC. `bytes` can be longer or shorter
    /// than the batch.
    ///
    /// # Errors
    /// Returns [`BatchError::Truncated`] if there are fewer than [`Self::LEN`] bytes, and
    /// [`BatchError::BadMagic`] or [`BatchError::BadHeader`] if the header is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        if let Some(&found) = bytes.get(MAGIC_OFFSET)
            && found != MAGIC
        {
            return Err(BatchError::BadMagic { found });
        }
        let Some(mut field) = bytes.get(..Self::LEN) else {
            return Err(BatchError::Truncated {
                needed: Self::LEN,
                found: bytes.len(),
            });
        };
        let base_offset = Offset::new(at_least(0, "base offset", field.get_i64())? as u64);
        let batch_length = at_least(49, "batch length", field.get_i32().into())? as u32;
        let leader_epoch =
            LeaderEpoch::new(at_least(-1, "leader epoch", field.get_i32().into())? as i32);
        field.advance(1);
        let header = Self {
            base_offset,
            batch_length,
            leader_epoch,
            crc: field.get_u32(),
            attributes: field.get_u16(),
            last_offset_delta: at_least(0, "last offset delta", field.get_i32().into())? as u32,
            base_timestamp: TimestampMs::new(field.get_i64()),
            max_timestamp: TimestampMs::new(field.get_i64()),
            producer_id: ProducerId::new(at_least(-1, "producer id", field.get_i64())?),
            producer_epoch: ProducerEpoch::new(at_least(
                -1,
                "producer epoch",
                field.get_i16().into(),
            )? as i16),
            base_sequence: Sequence::new(
                at_least(-1, "base sequence", field.get_i32().into())? as i32
            ),
            record_count: at_least(0, "record count", field.get_i32().into())? as u32,
        };
        header.check_consistent()?;
        Ok(header)
    }

    /// Checks the rules that involve several fields.
    fn check_consistent(&self) -> Result<(), BatchError> {
        let bad = |field, found, expected| {
            Err(BatchError::BadHeader {
                field,
                found,
                expected,
            })
        };
        if self.record_count > self.last_offset_delta + 1 {
            let found = self.record_count.into();
            return bad(
                "record count",
                found,
                "at most the number of offsets in the batch",
            );
        }
        if self.next_offset().get() > i64::MAX as u64 {
            let found = self.base_offset.get() as i64;
            return bad(
                "base offset",
                found,
                "an offset that keeps the offsets of all records below 2^63",
            );
        }
        let Some(compression) = Compression::from_bits(self.attributes) else {
            let found = (self.attributes & Compression::BITS).into();
            return bad("compression", found, "0 (none) to 4 (zstd)");
        };
        let max_records = (self.total_len() - Self::LEN) / MIN_RECORD_LEN;
        if compression == Compression::None && self.record_count as usize > max_records {
            let found = self.record_count.into();
            return bad(
                "record count",
                found,
                "at most the number of records that fit into the batch",
            );
        }
        Ok(())
    }

    /// Writes the header to the first [`Self::LEN`] bytes of `batch`.
    pub(super) fn write(&self, mut batch: &mut [u8]) {
        batch.put_u64(self.base_offset.get());
        batch.put_u32(self.batch_length);
        batch.put_i32(self.leader_epoch.get());
        batch.put_u8(MAGIC);
        batch.put_u32(self.crc);
        batch.put_u16(self.attributes);
        batch.put_u32(self.last_offset_delta);
        batch.put_i64(self.base_timestamp.get());
        batch.put_i64(self.max_timestamp.get());
        batch.put_i64(self.producer_id.get());
        batch.put_i16(self.producer_epoch.get());
        batch.put_i32(self.base_sequence.get());
        batch.put_u32(self.record_count);
    }

    /// Returns the value of `batch_length` for a batch of `total` bytes, or `None` if it exceeds
    /// the limit of the format.
    pub(super) fn length_field(total: usize) -> Option<u32> {
        let length = i32::try_from(total.checked_sub(LOG_OVERHEAD_LEN)?).ok()?;
        u32::try_from(length).ok()
    }

    /// Rejects batches that producers cannot send, although a log can contain them.
    ///
    /// # Errors
    /// Returns [`BatchError::Unsupported`] for control batches and unknown
    /// attributes, and [`BatchError::BadHeader`] if the batch has no records, or a producer id
    /// without an epoch or a sequence.
    pub(super) fn check_producible(&self) -> Result<(), BatchError> {
        let known = Compression::BITS | TIMESTAMP_IS_LOG_APPEND | TRANSACTIONAL;
        let refused = if self.is_control() {
            Some("control batches from producers")
        } else if self.is_transactional() && !self.producer_id.is_some() {
            Some("transactional batches without a producer id")
        } else if self.attributes & !known != 0 {
            Some("batches with unknown attributes")
        } else {
            None
        };
        if let Some(feature) = refused {
            return Err(BatchError::Unsupported {
                feature,
                attributes: self.attributes,
            });
        }
        if self.has_offset_gaps() {
            return Err(BatchError::BadHeader {
                field: "last offset delta",
                found: self.last_offset_delta.into(),
                expected: "one less than the record count",
            });
        }
        if self.producer_id.is_some() {
            at_least(
                0,
                "producer epoch of an idempotent batch",
                self.producer_epoch.get().into(),
            )?;
            at_least(
                0,
                "base sequence of an idempotent batch",
                self.base_sequence.get().into(),
            )?;
        }
        Ok(())
    }

    /// Returns the codec of the records.
    pub fn compression(&self) -> Compression {
        // `parse` rejects unknown codecs. In a header that was created by hand, they count as no
        // compression.
        Compression::from_bits(self.attributes).unwrap_or_default()
    }

    /// Returns the producer id and its epoch.
    pub fn producer(&self) -> ProducerIdentity {
        ProducerIdentity {
            id: self.producer_id,
            epoch: self.producer_epoch,
        }
    }

    /// Returns whether the batch belongs to a transaction.
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Returns whether the batch contains control records, such as transaction markers.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Returns whether the log has set the timestamps. All records then have the timestamp
    /// [`Self::max_timestamp`].
    pub fn timestamp_is_log_append(&self) -> bool {
        self.attributes & TIMESTAMP_IS_LOG_APPEND != 0
    }

    /// Returns whether compaction has removed records from the batch.
    pub fn has_offset_gaps(&self) -> bool {
        self.record_count != self.last_offset_delta + 1
    }

    /// Returns the size of the complete batch in bytes.
    pub fn total_len(&self) -> usize {
        self.batch_length as usize + LOG_OVERHEAD_LEN
    }

    /// Returns the last offset of the batch. Compaction can have removed the record with this
    /// offset.
    pub fn last_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.last_offset_delta))
    }

    /// Returns the offset after the batch.
    pub fn next_offset(&self) -> Offset {
        self.last_offset().plus(1)
    }

    /// Returns the sequence number of the last record, or -1 if the batch has no sequence numbers.
    pub fn last_sequence(&self) -> Sequence {
        if self.base_sequence.get() < 0 {
            return self.base_sequence;
        }
        self.base_sequence.plus(self.last_offset_delta)
    }
}

fn at_least(min: i64, field: &'static str, found: i64) -> Result<i64, BatchError> {
    if found >= min {
        return Ok(found);
    }
    Err(BatchError::BadHeader {
        field,
        found,
        expected: match min {
            -1 => "-1 (none) or more",
            0 => "0 or more",
            _ => "at least the rest of the header, 49 bytes",
        },
    })
}
