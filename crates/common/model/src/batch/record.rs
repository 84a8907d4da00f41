//! A single record: its wire format and its owned form.
//!
//! A record consists of the length of its body and the body: attributes (one byte, unused),
//! timestamp delta, offset delta, key, value, header count and headers. An absent key, value or
//! header value has length -1.
//!
//! A broker parses every record of every batch, so the parsing functions are always inlined, and
//! varints of two bytes have a fast path. On a busy machine with two cores, checking a record of
//! 100 bytes took about 40 ns with neither optimization, 17 to 35 ns with one, and about 15 ns with
//! both.

use bytes::Bytes;

use super::{RecordProblem, varint};
use crate::{Offset, TimestampMs};

/// A record. Its byte strings are slices of the decompressed batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The offset of the record in its partition.
    pub offset: Offset,
    /// The time at which the producer created the record or, if the topic says so, the time at
    /// which the log appended it.
    pub timestamp: TimestampMs,
    /// The key. It selects the partition, and compaction retains the newest record of each key.
    pub key: Option<Bytes>,
    /// The payload. In a compacted topic, `None` is a tombstone.
    pub value: Option<Bytes>,
    /// The headers, in the order of the producer. Several headers can have the same key.
    pub headers: Vec<RecordHeader>,
}

/// A header of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The name of the header. It is valid UTF-8 if the header was read from a batch.
    pub key: Bytes,
    /// The value of the header.
    pub value: Option<Bytes>,
}

impl RecordHeader {
    /// Returns the key as text. If the key is not valid UTF-8, returns the valid part at its start.
    pub fn key_str(&self) -> &str {
        self.key
            .utf8_chunks()
            .next()
            .map_or("", |text| text.valid())
    }
}

/// The body of a record, borrowed from the batch. Its headers have not been parsed yet.
pub(super) struct RawRecord<'a> {
    pub(super) timestamp_delta: i64,
    pub(super) offset_delta: i32,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    header_count: i32,
    headers: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Parses the body of a record. The caller must check the offset delta.
    #[inline(always)]
    pub(super) fn parse(mut body: &'a [u8]) -> Result<Self, RecordProblem> {
        let head = Self::take_head(&mut body)?;
        let key = take_optional(&mut body, "key length")?;
        let value = take_optional(&mut body, "value length")?;
        let header_count = varint::take_i32(&mut body)?;
        if header_count < 0 {
            return Err(RecordProblem::Negative {
                field: "header count",
                found: header_count,
            });
        }
        Ok(Self {
            key,
            value,
            header_count,
            headers: body,
            ..head
        })
    }

    /// Takes the fields before the key from a body. The result has no contents.
    #[inline(always)]
    pub(super) fn take_head(body: &mut &[u8]) -> Result<Self, RecordProblem> {
        body.split_off_first().ok_or(RecordProblem::Truncated)?;
        Ok(Self {
            timestamp_delta: varint::take_i64(body)?,
            offset_delta: varint::take_i32(body)?,
            key: None,
            value: None,
            header_count: 0,
            headers: &[],
        })
    }

    /// Returns the offset delta if it is valid. It must be equal to `expected_delta`. In a batch
    /// with gaps, it can also be greater, but not greater than `last`.
    #[inline(always)]
    pub(super) fn check_offset_delta(
        &self,
        expected_delta: u32,
        last: u32,
        has_gaps: bool,
    ) -> Result<u32, RecordProblem> {
        let found = self.offset_delta;
        match u32::try_from(found) {
            Ok(delta)
                if delta == expected_delta
                    || (has_gaps && delta > expected_delta && delta <= last) =>
            {
                Ok(delta)
            }
            _ => Err(RecordProblem::OffsetDelta { found }),
        }
    }

    /// Parses the headers, passes each one to `visit`, and checks that the body ends after them.
    #[inline(always)]
    pub(super) fn visit_headers(
        self,
        mut visit: impl FnMut(&'a [u8], Option<&'a [u8]>),
    ) -> Result<(), RecordProblem> {
        let mut rest = self.headers;
        for _ in 0..self.header_count {
            let length = varint::take_i32(&mut rest)?;
            let key = take_bytes(&mut rest, length, "header key length")?;
            if std::str::from_utf8(key).is_err() {
                return Err(RecordProblem::HeaderKeyNotUtf8);
            }
            visit(key, take_optional(&mut rest, "header value length")?);
        }
        if rest.is_empty() {
            Ok(())
        } else {
            Err(RecordProblem::TrailingBytes { extra: rest.len() })
        }
    }
}

/// Removes the body of the next record from the start of `records` and returns it.
#[inline(always)]
pub(super) fn take_body<'a>(records: &mut &'a [u8]) -> Result<&'a [u8], RecordProblem> {
    let length = varint::take_i32(records)?;
    take_bytes(records, length, "length")
}

#[inline(always)]
fn take_optional<'a>(
    bytes: &mut &'a [u8],
    field: &'static str,
) -> Result<Option<&'a [u8]>, RecordProblem> {
    match varint::take_i32(bytes)? {
        -1 => Ok(None),
        length => take_bytes(bytes, length, field).map(Some),
    }
}

#[inline(always)]
fn take_bytes<'a>(
    bytes: &mut &'a [u8],
    length: i32,
    field: &'static str,
) -> Result<&'a [u8], RecordProblem> {
    let count = usize::try_from(length).map_err(|_| RecordProblem::Negative {
        field,
        found: length,
    })?;
    bytes.split_off(..count).ok_or(RecordProblem::Truncated)
}

/// Returns the length of a record's body in bytes.
pub(super) fn body_len(
    timestamp_delta: i64,
    offset_delta: u32,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[(&str, Option<&[u8]>)],
) -> usize {
    let optional_len =
        |bytes: Option<&[u8]>| bytes.map_or(1, |b| varint::len(b.len() as i64) + b.len());
    let headers_len: usize = headers
        .iter()
        .map(|(key, value)| optional_len(Some(key.as_bytes())) + optional_len(*value))
        .sum();
    1 + varint::len(timestamp_delta)
        + varint::len(offset_delta.into())
        + optional_len(key)
        + optional_len(value)
        + varint::len(headers.len() as i64)
        + headers_len
}

/// Encodes a record and appends it to `out`.
pub(super) fn put(
    out: &mut Vec<u8>,
    timestamp_delta: i64,
    offset_delta: u32,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[(&str, Option<&[u8]>)],
) {
    let body = body_len(timestamp_delta, offset_delta, key, value, headers);
    out.reserve(varint::len(body as i64) + body);
    varint::put(out, body as i64);
    out.push(0);
    varint::put(out, timestamp_delta);
    varint::put(out, offset_delta.into());
    put_optional(out, key);
    put_optional(out, value);
    varint::put(out, headers.len() as i64);
    for (key, value) in headers {
        put_optional(out, Some(key.as_bytes()));
        put_optional(out, *value);
    }
}

fn put_optional(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => {
            varint::put(out, bytes.len() as i64);
            out.extend_from_slice(bytes);
        }
        None => varint::put(out, -1),
    }
}
