//! The JSON format of records. The HTTP API, `quipu consume` and `quipu produce` use it.

use std::io::{self, Write};

use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_client::TimestampMs;
use quipu_model::{
    batch::{Record, RecordHeader},
    units,
};
use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};
use serde_json::value::RawValue;

/// A record as it is printed. Bytes that are not UTF-8 are in the `_base64` fields.
#[derive(Debug, Serialize)]
pub struct JsonRecord<'a> {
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

#[derive(Debug, Serialize)]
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

/// Returns a record in the form that [`write()`] prints.
pub fn json_record<'a>(topic: &'a str, partition: u32, record: &'a Record) -> JsonRecord<'a> {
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    offset: Option<IgnoredAny>,
    partition: Option<u32>,
    timestamp: Option<Time>,
    key: Option<Box<RawValue>>,
    key_base64: Option<String>,
    /// `None` if the field is missing.
    #[serde(default, deserialize_with = "present")]
    value: Option<Option<Box<RawValue>>>,
    value_base64: Option<String>,
    #[serde(default)]
    headers: Vec<LineHeader>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LineHeader {
    key: String,
    value: Option<Box<RawValue>>,
    value_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "the timestamp is neither a whole number nor a text"
)]
enum Time {
    Number(i64),
    Text(String),
}

impl Time {
    /// A number is in seconds only if that gives a date from 2001 to 2099. A record with an offset
    /// was read from a topic, so its timestamp is in milliseconds.
    fn resolve(self, has_offset: bool) -> Result<TimestampMs, InvalidRecord> {
        match self {
            Self::Number(seconds @ 1_000_000_000..4_102_444_800) if !has_offset => {
                Ok(TimestampMs::new(seconds * 1000))
            }
            Self::Number(milliseconds) => Ok(TimestampMs::new(milliseconds)),
            Self::Text(text) => units::parse_instant(&text),
        }
        .map_err(InvalidRecord::Timestamp)
    }
}

fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<Box<RawValue>>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// The reason why a text is not a record.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    #[error("{}", describe(.0))]
    Json(serde_json::Error),
    #[error("the field \"value\" is missing; null makes a tombstone")]
    NoValue,
    #[error("the text is an array: a record is an object")]
    Array,
    #[error("timestamp: {0}")]
    Timestamp(String),
    #[error("{0} is given both as text and as base64: give one of them")]
    TextAndBase64(&'static str),
    #[error("{0} is not valid base64: {1}")]
    Base64(&'static str, base64::DecodeError),
}

/// The reason why a text is not a list of records.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecords {
    #[error("the array is invalid: {0}")]
    Array(serde_json::Error),
    #[error("record {number} is invalid: {error}")]
    Record { number: usize, error: InvalidRecord },
}

/// The parser sees a single record, so its line numbers are not those of the input.
fn describe(error: &serde_json::Error) -> String {
    let text = match error.line() {
        0 | 1 => error.to_string().replace("line 1 ", ""),
        _ => format!("{error} of the record"),
    };
    match text.starts_with("unknown field") {
        true => text + r#"; put the data into "value", as in {"value":{"id":1}}"#,
        false => text,
    }
}

impl ParsedRecord {
    /// Parses a line that [`write()`] has written, or a shorter one such as
    /// `{"key":"a","value":"b"}`.
    ///
    /// # Errors
    /// Returns an error if the line has no value, or a field that a record does not have.
    pub fn parse(line: &[u8]) -> Result<Self, InvalidRecord> {
        if is_array(line) {
            return Err(InvalidRecord::Array);
        }
        Self::from_line(serde_json::from_slice(line).map_err(InvalidRecord::Json)?)
    }

    /// Parses an array or a sequence of objects, each of which can span several lines.
    ///
    /// # Errors
    /// Returns an error that names the first invalid record.
    pub fn parse_all(text: &[u8]) -> Result<Vec<Self>, InvalidRecords> {
        let invalid = |number, error| InvalidRecords::Record { number, error };
        let objects: Vec<&RawValue> = if is_array(text) {
            serde_json::from_slice(text).map_err(InvalidRecords::Array)?
        } else {
            (1..)
                .zip(serde_json::Deserializer::from_slice(text).into_iter())
                .map(|(number, it)| it.map_err(|error| invalid(number, InvalidRecord::Json(error))))
                .collect::<Result<_, _>>()?
        };
        (1..)
            .zip(objects)
            .map(|(number, it)| {
                Self::parse(it.get().as_bytes()).map_err(|error| invalid(number, error))
            })
            .collect()
    }

    /// Returns the headers in the form that a producer takes.
    pub fn borrow_headers(&self) -> Vec<(&str, Option<&[u8]>)> {
        let headers = self.headers.iter();
        headers
            .map(|(key, value)| (&**key, value.as_deref()))
            .collect()
    }

    /// Sets the key, the value and the timestamp of a record, as far as this one has them.
    pub fn fill<'a>(&'a self, mut record: quipu_client::Record<'a>) -> quipu_client::Record<'a> {
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(value) = &self.value {
            record = record.value(value);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        record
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
            timestamp: line
                .timestamp
                .map(|time| time.resolve(line.offset.is_some()))
                .transpose()?,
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

fn is_array(json: &[u8]) -> bool {
    json.trim_ascii_start().starts_with(b"[")
}

/// Returns the content of a string. Any other value keeps its JSON, so numbers keep all digits.
fn content(value: &RawValue) -> Result<Vec<u8>, InvalidRecord> {
    let json = value.get();
    if !json.starts_with('"') {
        return Ok(without_layout(json));
    }
    let text: String = serde_json::from_str(json).map_err(InvalidRecord::Json)?;
    Ok(text.into_bytes())
}

/// Removes the white space between tokens, so that the layout of a file changes no key or value.
fn without_layout(json: &str) -> Vec<u8> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_content = |byte: &u8| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_quoted || !byte.is_ascii_whitespace()
    };
    json.bytes().filter(is_content).collect()
}

fn decode(
    field: &'static str,
    text: Option<Box<RawValue>>,
    base64: Option<String>,
) -> Result<Option<Vec<u8>>, InvalidRecord> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(InvalidRecord::TextAndBase64(field)),
        (text, None) => text.as_deref().map(content).transpose(),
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
            r#"[{"value":"a"}]"#,
            r#"{"value":"a","timestamp":"20261226"}"#,
            r#"{"value":"a"} {"value":"b"}"#,
        ] {
            assert!(ParsedRecord::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn values_that_are_not_strings_keep_their_json() {
        let line = br#"{"key":12345678901234567890123,"value":{"b":1.50,"a":[true]}}"#;
        let record = ParsedRecord::parse(line).unwrap();
        assert_eq!(record.key.unwrap(), b"12345678901234567890123");
        assert_eq!(record.value.unwrap(), br#"{"b":1.50,"a":[true]}"#);
    }

    #[test]
    fn timestamp_is_in_seconds_in_milliseconds_or_a_date() {
        for time in ["1798243200", "1798243200000", r#""2026-12-26""#] {
            let line = format!(r#"{{"value":"a","timestamp":{time}}}"#);
            let record = ParsedRecord::parse(line.as_bytes()).unwrap();
            assert_eq!(record.timestamp.unwrap().get(), 1_798_243_200_000, "{time}");
        }
    }

    #[test]
    fn a_number_that_is_no_plausible_second_is_in_milliseconds() {
        for time in [-1, 0, 1000, 31_536_000_000, 1_798_243_200_000_000] {
            let line = format!(r#"{{"value":"a","timestamp":{time}}}"#);
            let record = ParsedRecord::parse(line.as_bytes()).unwrap();
            assert_eq!(record.timestamp.unwrap().get(), time);
        }
    }

    #[test]
    fn array_and_sequence_give_the_same_records() {
        let array = ParsedRecord::parse_all(br#" [{"value":"a"}, {"value":null}]"#).unwrap();
        let sequence = ParsedRecord::parse_all(br#"{"value":"a"} {"value":null}"#).unwrap();
        assert_eq!((array.len(), &array), (2, &sequence));
    }

    #[test]
    fn layout_changes_no_key_or_value() {
        let json =
            "{\"key\": [1, 2], \"value\": {\r\n  \"a \\\" b\\\\\": 1.50,\n\t\"c\": \" \"\n}}";
        let record = ParsedRecord::parse(json.as_bytes()).unwrap();
        assert_eq!(record.key.unwrap(), b"[1,2]");
        assert_eq!(record.value.unwrap(), br#"{"a \" b\\":1.50,"c":" "}"#);
    }
}
