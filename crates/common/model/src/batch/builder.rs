//! Building record batches.

use super::{
    BatchError, BatchHeader, Compression, RecordBatch, header::TRANSACTIONAL, record, varint,
};
use crate::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs};

/// Collects records and builds a batch. Without compression, the bytes of each record are copied
/// only once, into the buffer that becomes the batch.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    compression: Compression,
    /// Space for the header, followed by the uncompressed records.
    buffer: Vec<u8>,
    count: u32,
    base_timestamp: TimestampMs,
    min_timestamp: TimestampMs,
    max_timestamp: TimestampMs,
    producer_id: ProducerId,
    producer_epoch: ProducerEpoch,
    base_sequence: Sequence,
    attributes: u16,
}

impl BatchBuilder {
    /// Creates an empty builder.
    pub fn new(compression: Compression) -> Self {
        Self::with_capacity(compression, BatchHeader::LEN)
    }

    /// Creates an empty builder with capacity for a batch of `bytes` bytes.
    pub fn with_capacity(compression: Compression, bytes: usize) -> Self {
        let mut buffer = Vec::with_capacity(bytes.max(BatchHeader::LEN));
        buffer.resize(BatchHeader::LEN, 0);
        Self {
            compression,
            buffer,
            count: 0,
            base_timestamp: TimestampMs::NONE,
            min_timestamp: TimestampMs::new(i64::MAX),
            max_timestamp: TimestampMs::NONE,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::new(-1),
            base_sequence: Sequence::new(-1),
            attributes: compression.bits(),
        }
    }

    /// Returns an upper bound for the number of bytes that a record adds to [`Self::len_bytes`].
    pub fn record_size(
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&str, Option<&[u8]>)],
    ) -> usize {
        let body = record::body_len(i64::MIN, u32::MAX, key, value, headers);
        varint::len(body as i64) + body
    }

    /// Appends a record and returns its index in the batch, which is its offset relative to the
    /// base offset.
    pub fn append(
        &mut self,
        timestamp: TimestampMs,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&str, Option<&[u8]>)],
    ) -> u32 {
        let index = self.count;
        if index == 0 {
            self.base_timestamp = timestamp;
            self.max_timestamp = timestamp;
        }
        self.min_timestamp = self.min_timestamp.min(timestamp);
        self.max_timestamp = self.max_timestamp.max(timestamp);
        let delta = timestamp.get().wrapping_sub(self.base_timestamp.get());
        record::put(&mut self.buffer, delta, index, key, value, headers);
        self.count += 1;
        index
    }

    /// Returns the current size of the batch in bytes, including the header, before compression.
    pub fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the number of records.
    pub fn len_records(&self) -> u32 {
        self.count
    }

    /// Returns whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Makes the batch idempotent. `sequence` is the sequence number of the first record.
    pub fn set_producer(&mut self, id: ProducerId, epoch: ProducerEpoch, sequence: Sequence) {
        self.producer_id = id;
        self.producer_epoch = epoch;
        self.base_sequence = sequence;
    }

    /// Makes the batch a part of its producer's transaction.
    pub fn set_transactional(&mut self) {
        self.attributes |= TRANSACTIONAL;
    }

    /// Builds the batch with base offset 0 and leader epoch -1. The log sets both when it appends
    /// the batch.
    ///
    /// # Errors
    /// Returns [`BatchError::Empty`] if there are no records, [`BatchError::TooLarge`] if the batch
    /// exceeds 2 GiB (the limit of the format), and [`BatchError::Codec`] if the compression fails.
    pub fn build(self) -> Result<RecordBatch, BatchError> {
        let Some(last_offset_delta) = self.count.checked_sub(1) else {
            return Err(BatchError::Empty);
        };
        let mut batch = match self.compression {
            Compression::None => self.buffer,
            codec => {
                let mut compressed = vec![0; BatchHeader::LEN];
                codec.compress(&self.buffer[BatchHeader::LEN..], &mut compressed)?;
                compressed
            }
        };
        let limit = i32::MAX as usize;
        let mut header = BatchHeader {
            base_offset: Offset::ZERO,
            batch_length: BatchHeader::length_field(batch.len())
                .ok_or(BatchError::TooLarge { limit })?,
            leader_epoch: LeaderEpoch::new(-1),
            crc: 0,
            attributes: self.attributes,
            last_offset_delta,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: self.producer_id,
            producer_epoch: self.producer_epoch,
            base_sequence: self.base_sequence,
            record_count: self.count,
        };
        header.write(&mut batch);
        header.crc = crc_fast::crc32_iscsi(&batch[BatchHeader::CRC_DATA_OFFSET..]);
        header.write(&mut batch);
        Ok(RecordBatch {
            header,
            bytes: batch.into(),
            oldest: Some(self.min_timestamp),
        })
    }
}
