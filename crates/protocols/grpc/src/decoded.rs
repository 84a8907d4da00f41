//! Decodes fetched batches into plain records.

use std::ops::Range;

use bytes::Bytes;
use quipu_broker::{
    BrokerError,
    api::{decompress, encode_record},
};
use quipu_model::{
    Offset, PartitionId,
    batch::{BatchHeader, Compression, Record, split_batches},
};
use quipu_proto::v1::{FetchedRecord, StoredRecord};

/// Decoded records for a response.
#[derive(Debug)]
pub(crate) struct DecodedRecords {
    pub(crate) records: Vec<FetchedRecord>,
    /// The offset for the next fetch.
    pub(crate) next: Offset,
    /// The approximate size of the records, in bytes.
    pub(crate) bytes: usize,
}

impl DecodedRecords {
    /// The size of a record without its key, value and headers, in bytes.
    const RECORD_OVERHEAD: usize = 32;

    /// Decodes the records at `offsets`, one batch at a time, until they reach one of the limits.
    /// The first record may exceed `max_bytes`.
    ///
    /// # Errors
    /// Returns an error if a batch is corrupt.
    pub(crate) async fn new(
        batches: Bytes,
        offsets: Range<Offset>,
        max_bytes: usize,
        max_records: usize,
    ) -> Result<Self, BrokerError> {
        let has_compressed = has_compressed(&batches);
        let decode = move || Self::decode(batches, offsets, max_bytes, max_records);
        match has_compressed {
            true => decompress(decode).await,
            false => decode(),
        }
    }

    fn decode(
        batches: Bytes,
        offsets: Range<Offset>,
        max_bytes: usize,
        max_records: usize,
    ) -> Result<Self, BrokerError> {
        let mut decoded = Self {
            records: Vec::new(),
            next: offsets.end,
            bytes: 0,
        };
        for batch in split_batches(batches) {
            // Each record keeps its piece in memory, and the last piece can exceed the limit.
            let mut records = batch?.into_pieces(max_bytes.saturating_sub(decoded.bytes));
            records.skip_to(offsets.start);
            for record in records {
                let record = record?;
                let size = Self::RECORD_OVERHEAD + size(&record);
                let is_full =
                    decoded.bytes + size > max_bytes || decoded.records.len() >= max_records;
                if is_full && !decoded.records.is_empty() {
                    decoded.next = record.offset;
                    return Ok(decoded);
                }
                decoded.bytes += size;
                decoded.records.push(FetchedRecord {
                    offset: record.offset.get(),
                    record: Some(encode_record(record)),
                });
            }
        }
        Ok(decoded)
    }
}

/// Reads only the headers. The decoding reports a damaged batch.
fn has_compressed(mut batches: &[u8]) -> bool {
    while let Ok(header) = BatchHeader::parse(batches) {
        if header.compression() != Compression::None {
            return true;
        }
        batches = batches.get(header.total_len()..).unwrap_or_default();
    }
    false
}

fn size(record: &Record) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers = record.headers.iter();
    let headers: usize = headers
        .map(|header| header.key.len() + length(&header.value))
        .sum();
    length(&record.key) + length(&record.value) + headers
}

pub(crate) fn stored_records(
    partition: PartitionId,
    records: Vec<FetchedRecord>,
) -> impl Iterator<Item = StoredRecord> {
    records.into_iter().map(move |fetched| {
        let record = fetched.record.unwrap_or_default();
        StoredRecord {
            partition: partition.get(),
            offset: fetched.offset,
            key: record.key,
            value: record.value,
            headers: record.headers,
            timestamp_ms: record.timestamp_ms,
        }
    })
}
