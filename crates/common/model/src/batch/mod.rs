//! Kafka's record batch format, version 2.
//!
//! Format: <https://kafka.apache.org/documentation/#recordbatch>. Numbers are big-endian, and the
//! fields of records are zig-zag varints. A [`RecordBatch`] always has a valid header and CRC. Its
//! records are parsed only on request. A length or count in the input is never trusted as the size
//! of an allocation.

mod builder;
mod compression;
mod error;
mod excerpt;
mod header;
mod keys;
mod marker;
mod pieces;
mod reader;
mod record;
mod retain;
mod snappy;
mod timestamps;
mod varint;
mod window;

use bytes::Bytes;

use crate::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, SchemaUses, Sequence, TimestampMs};

pub use builder::BatchBuilder;
pub use compression::{Compression, UnknownCompression};
pub use error::{BatchError, RecordProblem};
pub use header::BatchHeader;
pub use marker::Marker;
pub use pieces::RecordPieces;
pub use reader::RecordIter;
use reader::{KeyRequirement, RecordValidator};
pub use record::{Record, RecordHeader};
pub use retain::{RecordView, RetainResult, RetainedCounts};
pub use timestamps::Timestamps;
use window::Window;

/// The maximum size of a batch's records after decompression, in bytes.
pub const MAX_UNCOMPRESSED_BYTES: usize = 64 << 20;

/// A record batch with a valid header and CRC.
#[derive(Clone, Debug)]
pub struct RecordBatch {
    header: BatchHeader,
    bytes: Bytes,
    /// The timestamp of the oldest record, if this process has seen the records.
    oldest: Option<TimestampMs>,
}

impl PartialEq for RecordBatch {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for RecordBatch {}

impl RecordBatch {
    /// Parses exactly one batch. Checks the header and the CRC-32C, but not the records.
    ///
    /// # Errors
    /// Returns the errors of [`BatchHeader::parse`]; [`BatchError::Truncated`] or
    /// [`BatchError::TrailingBytes`] if the number of bytes differs from the length in the header;
    /// and [`BatchError::CrcMismatch`] if the checksum is wrong.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::parse(&bytes)?;
        let needed = header.total_len();
        let found = bytes.len();
        if found < needed {
            return Err(BatchError::Truncated { needed, found });
        }
        if found > needed {
            let extra = found - needed;
            return Err(BatchError::TrailingBytes { extra });
        }
        let stored = header.crc;
        let computed = crc_fast::crc32_iscsi(&bytes[BatchHeader::CRC_DATA_OFFSET..]);
        if stored != computed {
            return Err(BatchError::CrcMismatch { stored, computed });
        }
        Ok(Self {
            header,
            bytes,
            oldest: None,
        })
    }

    /// Checks every record, as a broker does before it accepts a batch. Returns the timestamps
    /// of the records. The greatest one can differ from the one in the header (see
    /// [`Self::with_create_time`]). The base offset can have any value. No records are built, and
    /// compressed records are decompressed piece by piece.
    ///
    /// # Errors
    /// Returns [`BatchError::Unsupported`] for control batches and unknown
    /// attributes; [`BatchError::BadHeader`] for a producer id without an epoch or a sequence;
    /// [`BatchError::BadRecord`] or [`BatchError::BytesAfterRecords`] if the records do not match
    /// the header; [`BatchError::TooLarge`] if they exceed [`MAX_UNCOMPRESSED_BYTES`]; and
    /// [`BatchError::Codec`] if they cannot be decompressed.
    pub fn validate_records(&self) -> Result<Timestamps, BatchError> {
        self.validate(KeyRequirement::Optional, None)
    }

    /// Like [`Self::validate_records`], but also requires that every record has a key. Compacted
    /// topics need this.
    ///
    /// # Errors
    /// Returns the errors of [`Self::validate_records`], and [`RecordProblem::MissingKey`] for the
    /// first record without a key.
    pub fn validate_keyed_records(&self) -> Result<Timestamps, BatchError> {
        self.validate(KeyRequirement::Required, None)
    }

    /// Validates the records, and collects the schemas that they name in the same pass.
    ///
    /// # Errors
    /// Returns the errors of [`Self::validate_records`], or of [`Self::validate_keyed_records`].
    pub fn validate_with_schemas(
        &self,
        needs_keys: bool,
        schemas: &mut SchemaUses,
    ) -> Result<Timestamps, BatchError> {
        let keys = match needs_keys {
            true => KeyRequirement::Required,
            false => KeyRequirement::Optional,
        };
        self.validate(keys, Some(schemas))
    }

    fn validate(
        &self,
        keys: KeyRequirement,
        schemas: Option<&mut SchemaUses>,
    ) -> Result<Timestamps, BatchError> {
        self.header.check_producible()?;
        let records = &self.bytes[BatchHeader::LEN..];
        let mut check = RecordValidator::new(&self.header, keys, schemas);
        match self.header.compression() {
            Compression::None => check.uncompressed(records)?,
            _ => check.compressed(Window::of(self)?)?,
        }
        Ok(check.timestamps())
    }

    /// Calls `visit` with the index of each record and the timestamp that its producer has set. It
    /// keeps no record in memory.
    ///
    /// # Errors
    /// Returns the first error of `visit`, or an error if a record is malformed.
    pub fn visit_timestamps<E: From<BatchError>>(
        &self,
        mut visit: impl FnMut(u32, TimestampMs) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut window, base) = (Window::of(self)?, self.header.base_timestamp.get());
        for index in 0..self.header.record_count {
            let bytes = window.begin(index)?;
            let delta = window.head()?.timestamp_delta;
            visit(index, TimestampMs::new(base.wrapping_add(delta)))?;
            window.pass(bytes, None)?;
        }
        Ok(())
    }

    /// Decompresses the records and returns an iterator that parses them.
    ///
    /// # Errors
    /// Returns [`BatchError::TooLarge`] if the records exceed [`MAX_UNCOMPRESSED_BYTES`], and
    /// [`BatchError::Codec`] if they cannot be decompressed.
    pub fn records(&self) -> Result<RecordIter, BatchError> {
        let records = self.bytes.slice(BatchHeader::LEN..);
        let codec = self.header.compression();
        let uncompressed = codec.decompress(&records, MAX_UNCOMPRESSED_BYTES)?;
        Ok(RecordIter::new(self.header, uncompressed))
    }

    /// Returns the header.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Returns the complete batch, including the header.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the complete batch, including the header.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the first [`BatchHeader::STAMPED_LEN`] bytes of the batch with a different base
    /// offset and leader epoch. The CRC does not cover these bytes.
    pub fn stamped_prefix(
        &self,
        base_offset: Offset,
        epoch: LeaderEpoch,
    ) -> [u8; BatchHeader::STAMPED_LEN] {
        let mut prefix = [0; BatchHeader::STAMPED_LEN];
        prefix[..8].copy_from_slice(&base_offset.get().to_be_bytes());
        prefix[8..12].copy_from_slice(&self.header.batch_length.to_be_bytes());
        prefix[12..].copy_from_slice(&epoch.get().to_be_bytes());
        prefix
    }

    /// Copies the batch with a different producer id, epoch and sequence, and computes a new CRC.
    /// Clients use it for batches that were never stored, after the producer has started a new
    /// epoch.
    pub fn with_producer(&self, id: ProducerId, epoch: ProducerEpoch, sequence: Sequence) -> Self {
        let header = BatchHeader {
            producer_id: id,
            producer_epoch: epoch,
            base_sequence: sequence,
            ..self.header
        };
        self.with_header(header)
    }

    /// Copies the batch without its producer and its transaction.
    pub fn without_producer(&self) -> Self {
        let header = BatchHeader {
            attributes: self.header.attributes & !header::TRANSACTIONAL,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::new(-1),
            base_sequence: Sequence::new(-1),
            ..self.header
        };
        self.with_header(header)
    }

    /// Creates a batch without records that skips the offsets from `base` up to `next`, or as many
    /// of them as a batch can.
    pub fn gap(base: Offset, next: Offset) -> Self {
        let header = BatchHeader {
            base_offset: base,
            batch_length: (BatchHeader::LEN - header::LOG_OVERHEAD_LEN) as u32,
            leader_epoch: LeaderEpoch::new(-1),
            crc: 0,
            attributes: 0,
            last_offset_delta: next.since(base).clamp(1, 1 << 30) as u32 - 1,
            base_timestamp: TimestampMs::NONE,
            max_timestamp: TimestampMs::NONE,
            producer_id: ProducerId::NONE,
            producer_epoch: ProducerEpoch::new(-1),
            base_sequence: Sequence::new(-1),
            record_count: 0,
        };
        Self::with_computed_crc(header, vec![0; BatchHeader::LEN])
    }

    /// Copies the batch, sets the timestamp of all records to `now`, and computes a new CRC.
    pub fn with_append_time(&self, now: TimestampMs) -> Self {
        let header = BatchHeader {
            attributes: self.header.attributes | header::TIMESTAMP_IS_LOG_APPEND,
            max_timestamp: now,
            ..self.header
        };
        self.with_header(header)
    }

    /// Marks the timestamps as set by the producer, and writes the newest one to the header. Some
    /// producers omit this field, but indexes, lookups by time and retention depend on it. The
    /// batch is copied only if the header changes.
    pub fn with_create_time(self, times: Timestamps) -> Self {
        let header = BatchHeader {
            attributes: self.header.attributes & !header::TIMESTAMP_IS_LOG_APPEND,
            max_timestamp: times.newest,
            ..self.header
        };
        let batch = match header == self.header {
            true => self,
            false => self.with_header(header),
        };
        batch.with_oldest(Some(times.oldest))
    }

    /// Converts the records to another codec, without having all of them decompressed at once.
    /// Returns the batch unchanged if it has this codec, or would exceed `max_bytes` in it.
    ///
    /// # Errors
    /// Returns the errors of [`Self::records`], and an error if the compression fails.
    pub fn with_compression(
        self,
        codec: Compression,
        max_bytes: usize,
    ) -> Result<Self, BatchError> {
        let current = self.header.compression();
        if current == codec {
            return Ok(self);
        }
        let limit = MAX_UNCOMPRESSED_BYTES;
        let mut bytes = vec![0; BatchHeader::LEN];
        current.convert(
            &self.bytes[BatchHeader::LEN..],
            codec,
            &mut bytes,
            max_bytes,
        )?;
        if bytes.len() > max_bytes {
            return Ok(self);
        }
        let header = BatchHeader {
            batch_length: BatchHeader::length_field(bytes.len())
                .ok_or(BatchError::TooLarge { limit })?,
            attributes: self.header.attributes & !Compression::BITS | codec.bits(),
            ..self.header
        };
        Ok(Self::with_computed_crc(header, bytes).with_oldest(self.oldest))
    }

    fn with_header(&self, header: BatchHeader) -> Self {
        Self::with_computed_crc(header, self.bytes.to_vec()).with_oldest(self.oldest)
    }

    fn with_oldest(self, oldest: Option<TimestampMs>) -> Self {
        Self { oldest, ..self }
    }

    /// Creates a batch from a header and the records in `bytes`. Writes the header to the start of
    /// `bytes` and computes the CRC.
    fn with_computed_crc(mut header: BatchHeader, mut bytes: Vec<u8>) -> Self {
        header.write(&mut bytes);
        header.crc = crc_fast::crc32_iscsi(&bytes[BatchHeader::CRC_DATA_OFFSET..]);
        header.write(&mut bytes);
        Self {
            header,
            bytes: bytes.into(),
            oldest: None,
        }
    }

    /// Copies the batch with a different base offset and leader epoch. This method is for tools;
    /// the log writes [`Self::stamped_prefix`] and the unchanged rest without a copy.
    pub fn stamped(&self, base_offset: Offset, epoch: LeaderEpoch) -> Self {
        let mut bytes = self.bytes.to_vec();
        bytes[..BatchHeader::STAMPED_LEN].copy_from_slice(&self.stamped_prefix(base_offset, epoch));
        Self {
            header: BatchHeader {
                base_offset,
                leader_epoch: epoch,
                ..self.header
            },
            bytes: bytes.into(),
            oldest: self.oldest,
        }
    }
}

/// Splits `bytes` into consecutive batches and checks each as [`RecordBatch::from_bytes`] does. An
/// incomplete last batch is an error ([`BatchError::Truncated`]). The iterator ends after the first
/// error.
pub fn split_batches(bytes: Bytes) -> BatchIter {
    BatchIter { rest: bytes }
}

/// See [`split_batches`].
#[derive(Clone, Debug)]
pub struct BatchIter {
    rest: Bytes,
}

impl Iterator for BatchIter {
    type Item = Result<RecordBatch, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let batch = BatchHeader::parse(&self.rest).and_then(|header| {
            let length = header.total_len().min(self.rest.len());
            RecordBatch::from_bytes(self.rest.split_to(length))
        });
        if batch.is_err() {
            self.rest.clear();
        }
        Some(batch)
    }
}
