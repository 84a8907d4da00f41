//! The JSON format of records. The HTTP API, `quipu consume` and `quipu produce` use it.

use std::io::{self, Write};

use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_client::TimestampMs;
use quipu_model::batch::{Record, RecordHeader};
use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};

/// A record as it is printed. Bytes that are not UTF-8 are in the `_base64` fields.
#[derive(Serialize)]
pub(crate) struct JsonRecord<'a> {
    topic: &'a str,
    partition: u32,
    offset: u64,
    timestamp: i64,
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    headers: Vec<JsonHeader<'a>>,
}

#[derive(Serialize)]
struct JsonHeader<'a> {
    key: &'a str,
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

/// Writes a record and a newline.
///
/// # Errors
/// Returns the errors of `out`.
pub fn write(out: &mut impl Write, topic: &str, partition: u32, record: &Record) -> io::Result<()> {
    serde_json::to_writer(&mut *out, &json_record(topic, partition, record))?;
    out.write_all(b"\n")
}

pub(crate) fn json_record<'a>(
    topic: &'a str,
    partition: u32,
    record: &'a Record,
) -> JsonRecord<'a> {
    let (key, key_base64) = text_or_base64(record.key.as_deref());
    let (value, value_base64) = text_or_base64(record.value.as_deref());
    JsonRecord {
        topic,
        partition,
        offset: record.offset.get(),
        timestamp: record.timestamp.get(),
        key,
        key_base64,
        value,
        value_base64,
        headers: record.headers.iter().map(json_header).collect(),
    }
}

fn json_header(header: &RecordHeader) -> JsonHeader<'_> {
    let (value, value_base64) = text_or_base64(header.value.as_deref());
    JsonHeader {
        // The broker accepts only header keys in UTF-8.
        key: str::from_utf8(&header.key).unwrap_or_default(),
        value,
        value_base64,
    }
}

fn text_or_base64(bytes: Option<&[u8]>) -> (Option<&str>, Option<String>) {
    match bytes.map(|bytes| (bytes, str::from_utf8(bytes))) {
        None => (None, None),
        Some((_, Ok(text))) => (Some(text), None),
        Some((bytes, Err(_))) => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// A record read from JSON.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ParsedRecord {
    pub partition: Option<u32>,
    pub timestamp: Option<TimestampMs>,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
}

/// Only `value` or `value_base64` is required. Unknown fields are rejected, because a misspelled
/// `value` would otherwise turn the record into a tombstone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    #[serde(default, rename = "topic")]
    _topic: IgnoredAny,
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    partition: Option<u32>,
    timestamp: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    /// `None` if the field is missing.
    #[serde(default, deserialize_with = "present")]
    value: Option<Option<String>>,
    value_base64: Option<String>,
    #[serde(default)]
    headers: Vec<LineHeader>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LineHeader {
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
}

fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// The reason why a text is not a record.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    // The parser sees a single line, so its line number is always 1 and would be misleading.
    #[error("{}", .0.to_string().replace("line 1 ", ""))]
    Json(serde_json::Error),
    #[error("the field \"value\" is missing; null makes a tombstone")]
    NoValue,
    #[error("{0} is given both as text and as base64: give one of them")]
    TextAndBase64(&'static str),
    #[error("{0} is not valid base64: {1}")]
    Base64(&'static str, base64::DecodeError),
}

impl ParsedRecord {
    /// Parses a line that [`write()`] has written, or a shorter one such as
    /// `{"key":"a","value":"b"}`.
    ///
    /// # Errors
    /// Returns an error if the line has no value, or a field that a record does not have.
    pub fn parse(line: &[u8]) -> Result<Self, InvalidRecord> {
        Self::from_line(serde_json::from_slice(line).map_err(InvalidRecord::Json)?)
    }

    /// Parses a sequence of objects, each of which can span several lines.
    pub(crate) fn parse_all(text: &[u8]) -> impl Iterator<Item = Result<Self, InvalidRecord>> {
        let lines = serde_json::Deserializer::from_slice(text).into_iter();
        lines.map(|line| Self::from_line(line.map_err(InvalidRecord::Json)?))
    }

    fn from_line(line: Line) -> Result<Self, InvalidRecord> {
        if line.value.is_none() && line.value_base64.is_none() {
            return Err(InvalidRecord::NoValue);
        }
        let header = |header: LineHeader| {
            let value = decode("headers", header.value, header.value_base64)?;
            Ok((header.key, value))
        };
        Ok(Self {
            partition: line.partition,
            timestamp: line.timestamp.map(TimestampMs::new),
            key: decode("key", line.key, line.key_base64)?,
            value: decode("value", line.value.flatten(), line.value_base64)?,
            headers: line
                .headers
                .into_iter()
                .map(header)
                .collect::<Result<_, _>>()?,
        })
    }
}

fn decode(
    field: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Vec<u8>>, InvalidRecord> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(InvalidRecord::TextAndBase64(field)),
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(base64)) => match BASE64_STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) => Err(InvalidRecord::Base64(field, error)),
        },
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_client::{Offset, TimestampMs};
    use quipu_model::batch::{Record, RecordHeader};

    use super::{ParsedRecord, write};

    #[test]
    fn a_written_record_is_read_without_loss() {
        let texts: [Option<&'static [u8]>; 5] = [
            None,
            Some(b""),
            Some("\"größe\"\n\0".as_bytes()),
            Some(b"\xff\x00"),
            Some(b"plain"),
        ];
        for bytes in texts {
            let record = Record {
                offset: Offset::new(7),
                timestamp: TimestampMs::new(1234),
                key: bytes.map(Bytes::from_static),
                value: bytes.map(Bytes::from_static),
                headers: vec![RecordHeader {
                    key: Bytes::from_static(b"h"),
                    value: bytes.map(Bytes::from_static),
                }],
            };
            let mut line = Vec::new();
            write(&mut line, "t", 3, &record).unwrap();
            let bytes = bytes.map(<[u8]>::to_vec);
            let expected = ParsedRecord {
                partition: Some(3),
                timestamp: Some(TimestampMs::new(1234)),
                key: bytes.clone(),
                value: bytes.clone(),
                headers: vec![("h".to_owned(), bytes)],
            };
            assert_eq!(ParsedRecord::parse(&line).unwrap(), expected);
        }
    }

    #[test]
    fn json_line_requires_value_and_known_fields() {
        let short = ParsedRecord::parse(br#"{"key":"a","value":null}"#).unwrap();
        assert_eq!((short.key, short.value), (Some(b"a".to_vec()), None));
        for bad in [
            "",
            "text",
            "{}",
            r#"{"key":"a"}"#,
            r#"{"key":"a","vlaue":"b"}"#,
            r#"{"value":"a","value_base64":"YQ=="}"#,
            r#"{"value_base64":"?"}"#,
            r#"{"value":1}"#,
            r#"{"value":"a"} {"value":"b"}"#,
        ] {
            assert!(ParsedRecord::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
