//! The JSON of reads and appends by key. The HTTP API and `quipu key` use it.

use quipu_client::{
    Condition, ConsumerRecord, Cursor, KeyAppended, KeyStart, KeyStream, Offset, Record, Result,
    StoredRecord,
};
use serde_json::{Value, json};

use crate::record_json::{ParsedRecord, json_record};

/// One answer to a read by key.
#[derive(Debug)]
pub struct KeyPage {
    /// 0 if there are no records.
    pub partition: u32,
    pub records: Vec<StoredRecord>,
    /// The start of the next read, and the condition of an append.
    pub cursor: Cursor,
    pub has_more: bool,
}

impl KeyPage {
    /// Reads the last record, or else the page at `start`.
    ///
    /// # Errors
    /// Returns the errors of [`KeyStream::read_page`].
    pub async fn read(stream: &KeyStream, start: Option<KeyStart>) -> Result<Self> {
        let (records, next_offset, has_more) = match start {
            Some(start) => {
                let page = stream.read_page(start).await?;
                (page.records, page.next_offset, page.has_more)
            }
            None => {
                let last = stream.last().await?;
                (Vec::from_iter(last.record), last.next_offset, false)
            }
        };
        Ok(Self {
            partition: records.first().map_or(0, |it| it.partition),
            records: records.into_iter().map(stored).collect(),
            cursor: cursor(stream, next_offset),
            has_more,
        })
    }

    pub fn to_json(&self, topic: &str) -> Value {
        let records = self.records.iter();
        let records = records.map(|it| json_record(topic, self.partition, it));
        json!({
            "records": Vec::from_iter(records),
            "cursor": self.cursor.to_string(),
            "has_more": self.has_more,
        })
    }
}

/// Parses a cursor, also in the quotes that it has as an `ETag`.
///
/// # Errors
/// Returns an error if the text is no cursor.
pub fn parse_cursor(text: &str) -> Result<Cursor, <Cursor as std::str::FromStr>::Err> {
    text.trim_matches('"').parse()
}

/// Returns where a read starts. Without a cursor, it takes the records that the topic still holds.
pub fn start(from: Option<Cursor>, skips_deleted: bool) -> KeyStart {
    match from {
        Some(cursor) if !skips_deleted => KeyStart::Offset(cursor.offset),
        _ => KeyStart::Retained(from.unwrap_or_default().offset),
    }
}

/// Makes a stream fail if the cursor belongs to an earlier topic with the same name.
pub fn bind(stream: KeyStream, cursor: Option<Cursor>) -> KeyStream {
    match cursor.and_then(|it| it.topic_id) {
        Some(id) => stream.with_topic_id(id),
        None => stream,
    }
}

/// Returns the cursor of an offset that a call of this stream has returned.
pub fn cursor(stream: &KeyStream, offset: Offset) -> Cursor {
    Cursor {
        topic_id: stream.topic_id(),
        ..Cursor::at(offset)
    }
}

/// Appends all records, or none. The key selects the partition, so a record's own is not used.
///
/// # Errors
/// Returns the errors of [`KeyStream::append`], also for a record with another key.
pub async fn append(
    stream: &KeyStream,
    parsed: &[ParsedRecord],
    condition: Condition,
    id: Option<&str>,
) -> Result<KeyAppended> {
    let headers = Vec::from_iter(parsed.iter().map(ParsedRecord::borrow_headers));
    let records = parsed.iter().zip(&headers);
    let records: Vec<Record<'_>> = records
        .map(|(it, headers)| it.fill(stream.record().headers(headers)))
        .collect();
    match id {
        Some(id) => stream.append_with_id(id, records, condition).await,
        None => stream.append(records, condition).await,
    }
}

/// Describes the result of [`append`].
pub fn appended(stream: &KeyStream, appended: KeyAppended) -> Value {
    json!({
        "partition": appended.partition,
        "offset": appended.offset.get(),
        "cursor": cursor(stream, appended.next_offset).to_string(),
        "duplicate": appended.is_duplicate,
    })
}

pub(crate) fn stored(record: ConsumerRecord) -> StoredRecord {
    StoredRecord {
        offset: record.offset,
        timestamp: record.timestamp,
        key: record.key,
        value: record.value,
        headers: record.headers,
    }
}
