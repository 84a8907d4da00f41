//! The beginning of a record, for lists.

use bytes::Bytes;
use quipu_client::{RecordHeader, StoredRecord};
use quipu_notation::record_json::json_record;
use serde_json::{Value, json};

use super::decoding::Fit;
const PREVIEW_BYTES: usize = 1 << 10;
const MAX_PREVIEW_HEADERS: usize = 16;

/// A record whose large parts are cut off.
#[derive(Debug)]
pub(crate) struct Preview {
    pub(crate) record: StoredRecord,
    pub(crate) is_truncated: bool,
    pub(crate) fit: Fit,
}

impl Preview {
    /// Copies the bytes, because a slice would keep its whole batch in memory.
    pub(crate) fn of(record: &StoredRecord) -> Self {
        let mut is_truncated = record.headers.len() > MAX_PREVIEW_HEADERS;
        let mut cut = |bytes: &Bytes| {
            is_truncated |= bytes.len() > PREVIEW_BYTES;
            let end = match str::from_utf8(bytes) {
                Ok(text) => text.floor_char_boundary(PREVIEW_BYTES),
                Err(_) => bytes.len().min(PREVIEW_BYTES),
            };
            Bytes::copy_from_slice(&bytes[..end])
        };
        let headers = record.headers.iter().take(MAX_PREVIEW_HEADERS);
        let headers = headers.map(|header| RecordHeader {
            key: cut(&header.key),
            value: header.value.as_ref().map(&mut cut),
        });
        let record = StoredRecord {
            headers: headers.collect(),
            key: record.key.as_ref().map(&mut cut),
            value: record.value.as_ref().map(&mut cut),
            ..*record
        };
        Self {
            record,
            is_truncated,
            fit: Fit::Plain,
        }
    }

    pub(crate) fn to_json(&self, topic: &str, partition: u32) -> Value {
        let mut object = json!(json_record(topic, partition, &self.record));
        object["truncated"] = json!(self.is_truncated);
        object
    }
}
