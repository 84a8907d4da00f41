//! Errors for malformed record batches.

use super::Compression;

/// The reason why bytes are not a valid record batch, or why a batch cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The bytes end before the batch does.
    #[error("truncated record batch: it needs {needed} bytes and has {found}")]
    Truncated {
        /// The length of the batch in bytes, as far as it is known.
        needed: usize,
        /// The number of available bytes.
        found: usize,
    },
    /// More bytes follow the batch.
    #[error("{extra} bytes follow the record batch: send exactly one batch")]
    TrailingBytes {
        /// The number of extra bytes.
        extra: usize,
    },
    /// The batch has a different format version.
    #[error("record batch has format {found}: only format 2 is supported")]
    BadMagic {
        /// The version of the batch.
        found: u8,
    },
    /// A header field has an invalid value.
    #[error("record batch header: {field} is {found}, expected {expected}")]
    BadHeader {
        /// The name of the field.
        field: &'static str,
        /// The value of the field.
        found: i64,
        /// The accepted values.
        expected: &'static str,
    },
    /// The checksum does not match. The batch was corrupted in transit or on disk.
    #[error(
        "corrupt record batch: its CRC-32C is {stored:#010x}, but its bytes have {computed:#010x}"
    )]
    CrcMismatch {
        /// The checksum in the header.
        stored: u32,
        /// The checksum of the bytes.
        computed: u32,
    },
    /// The batch is valid, but producers cannot send batches of this kind.
    #[error("{feature} are not supported (attributes {attributes:#06x})")]
    Unsupported {
        /// The unsupported feature.
        feature: &'static str,
        /// The attribute bits of the batch.
        attributes: u16,
    },
    /// A record is malformed.
    #[error("record {index} of the batch: {problem}")]
    BadRecord {
        /// The index of the record in the batch, starting at 0.
        index: u32,
        /// The problem with the record.
        problem: RecordProblem,
    },
    /// More bytes follow the last record.
    #[error("the record batch has more data after the {count} records that its header declares")]
    BytesAfterRecords {
        /// The number of records according to the header.
        count: u32,
    },
    /// The records exceed the maximum size.
    #[error("the records of the batch exceed {limit} bytes uncompressed: send smaller batches")]
    TooLarge {
        /// The maximum size in bytes.
        limit: usize,
    },
    /// A record is valid as far as it was read, but exceeds the memory that its reader has.
    #[error("a record of {bytes} bytes exceeds the memory of its reader")]
    LargeRecord {
        /// The size of the record after decompression.
        bytes: usize,
    },
    /// The compression or decompression failed.
    #[error("{codec}: {message}")]
    Codec {
        /// The codec.
        codec: Compression,
        /// The error message of the codec.
        message: String,
    },
    /// A batch cannot be built without records.
    #[error("a record batch must have at least one record")]
    Empty,
}

/// A problem with a single record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordProblem {
    /// The bytes end within the record.
    #[error("it is truncated")]
    Truncated,
    /// A varint is too long for its type.
    #[error("it contains an invalid varint")]
    BadVarint,
    /// A length or count is negative.
    #[error("{field} is {found}")]
    Negative {
        /// The name of the field.
        field: &'static str,
        /// The value of the field.
        found: i32,
    },
    /// The offset of the record does not follow the previous one.
    #[error("its offset delta is {found}, which does not match its position in the batch")]
    OffsetDelta {
        /// The offset delta of the record.
        found: i32,
    },
    /// The record has no key, but its topic is compacted.
    #[error("it has no key, but the topic is compacted: give every record a key")]
    MissingKey,
    /// The key of a header is not valid UTF-8.
    #[error("a header key is not UTF-8")]
    HeaderKeyNotUtf8,
    /// The record is longer than its fields.
    #[error("{extra} bytes follow its last header")]
    TrailingBytes {
        /// The number of extra bytes.
        extra: usize,
    },
}
