//! Decodes fetched batches into plain records.

use std::ops::Range;

use bytes::Bytes;
use quipu_broker::{
    BrokerError,
    api::{RecordCalls, encode_record},
};
use quipu_model::{
    Offset, PartitionId,
    batch::{BatchError, BatchHeader, Record, RecordPieces, split_batches},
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

/// The records at `offsets`, until they reach one of the limits. The first record may exceed
/// `max_bytes`.
#[derive(Clone, Debug)]
pub(crate) struct Decoding {
    pub(crate) batches: Bytes,
    pub(crate) offsets: Range<Offset>,
    pub(crate) max_bytes: usize,
    pub(crate) max_records: usize,
}

impl Decoding {
    /// The size of a record without its key, value and headers, in bytes.
    const RECORD_OVERHEAD: usize = 32;

    /// Decodes the records, one batch at a time.
    ///
    /// # Errors
    /// Returns an error if a batch is corrupt, or if a response has no memory for the first record.
    pub(crate) async fn run(self, calls: RecordCalls<'_>) -> Result<DecodedRecords, BrokerError> {
        let usual = self.max_bytes.max(RecordPieces::USUAL_RECORD_BYTES);
        let window_bytes = window_bytes(&self.batches);
        if window_bytes == 0 {
            return Ok(self.decode(usual)?);
        }
        let attempt = |max_record: usize| {
            // The records of the response, and the piece that ends it.
            let (bytes, decoding) = (
                window_bytes + 2 * (self.max_bytes + max_record),
                self.clone(),
            );
            Box::pin(calls.decompress(bytes, move || decoding.decode(max_record)))
        };
        match attempt(usual).await? {
            Err(BatchError::LargeRecord { bytes }) => {
                // A record that no response can take is not worth its decompression.
                let _memory = calls.take_response_memory(bytes)?;
                Ok(attempt(bytes).await??)
            }
            decoded => Ok(decoded?),
        }
    }

    fn decode(self, max_record: usize) -> Result<DecodedRecords, BatchError> {
        let mut decoded = DecodedRecords {
            records: Vec::new(),
            next: self.offsets.end,
            bytes: 0,
        };
        for batch in split_batches(self.batches) {
            // Each record keeps its piece in memory, and the last piece can exceed the limit.
            let pieces = batch?.into_pieces(self.max_bytes.saturating_sub(decoded.bytes));
            let mut records = pieces.with_max_record(max_record);
            records.skip_to(self.offsets.start);
            for record in records {
                if let (Err(BatchError::LargeRecord { .. }), Some(last)) =
                    (&record, decoded.records.last())
                {
                    decoded.next = Offset::new(last.offset).plus(1);
                    return Ok(decoded);
                }
                let record = record?;
                let size = Self::RECORD_OVERHEAD + size(&record);
                let is_full = decoded.bytes + size > self.max_bytes
                    || decoded.records.len() >= self.max_records;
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

/// Returns the memory of the codecs, which is 0 if no batch is compressed. It reads only the
/// headers. The decoding reports a damaged batch.
fn window_bytes(mut batches: &[u8]) -> usize {
    let mut most = 0;
    while let Ok(header) = BatchHeader::parse(batches) {
        most = most.max(header.compression().window_bytes(header.total_len()));
        batches = batches.get(header.total_len()..).unwrap_or_default();
    }
    most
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
