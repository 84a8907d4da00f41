//! Converts between the fields of an entry and a record.
//!
//! The value of the record is a JSON object, so that analytics can use it. If a field is binary or
//! repeated, or escapes would make the record too large, the value is an array of RESP. The header
//! `quipu-fields` names the encoding.

use std::{borrow::Cow, fmt, io::Write};

use bytes::Bytes;
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, BatchHeader, Record},
};
use quipu_node::Records;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};

const HEADER: &str = "quipu-fields";
const JSON: &[u8] = b"json";
const RESP: &[u8] = b"resp";
/// An upper bound for the bytes of a record beside its value.
const RECORD_BYTES: usize = 48;
/// The number of fields up to which comparing all pairs of names is faster than sorting them.
const FEW_FIELDS: usize = 16;

/// Entries that are stored together or not at all.
#[derive(Debug, Default)]
pub struct NewEntries {
    values: Vec<u8>,
    /// The end of each value, and its encoding.
    ends: Vec<(usize, &'static [u8])>,
}

impl NewEntries {
    /// Adds an entry, unless the batch has others and would exceed `max_bytes`. `fields` has names
    /// and values in turns.
    pub fn push<'a>(
        &mut self,
        fields: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        max_bytes: usize,
    ) -> bool {
        let start = self.values.len();
        let size = fields.clone().map(|it| it.len() + 3).sum::<usize>();
        self.values.reserve(size + 1);
        let json = write_json(&mut self.values, fields.clone());
        // Escapes must not make an entry too large.
        let is_inflated = size < max_bytes
            && self.values.len() - start + BatchHeader::LEN + RECORD_BYTES > max_bytes;
        let encoding = json.filter(|_| !is_inflated).unwrap_or_else(|| {
            self.values.truncate(start);
            write_resp(&mut self.values, fields)
        });
        self.ends.push((self.values.len(), encoding));
        let fits = start == 0 || self.batch_bytes() <= max_bytes;
        if !fits {
            self.values.truncate(start);
            self.ends.pop();
        }
        fits
    }

    /// Returns an upper bound for the size of a batch with these entries.
    pub fn batch_bytes(&self) -> usize {
        BatchHeader::LEN + self.size()
    }
}

impl Records for NewEntries {
    fn count(&self) -> u32 {
        self.ends.len() as u32
    }

    fn size(&self) -> usize {
        self.values.len() + self.ends.len() * RECORD_BYTES
    }

    fn append_to(&self, batch: &mut BatchBuilder, now: TimestampMs) {
        let mut start = 0;
        for (end, encoding) in &self.ends {
            let value = &self.values[start..*end];
            batch.append(now, None, Some(value), &[(HEADER, Some(encoding))]);
            start = *end;
        }
    }
}

fn has_repetition<'a>(names: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> bool {
    if names.len() <= FEW_FIELDS {
        let mut numbered = names.clone().enumerate();
        return numbered.any(|(at, name)| names.clone().take(at).any(|it| it == name));
    }
    let mut sorted = Vec::from_iter(names);
    sorted.sort_unstable();
    sorted.windows(2).any(|it| it[0] == it[1])
}

fn write_json<'a>(
    out: &mut Vec<u8>,
    fields: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) -> Option<&'static [u8]> {
    if has_repetition(fields.clone().step_by(2)) {
        return None;
    }
    for (at, field) in fields.enumerate() {
        out.push(match at {
            0 => b'{',
            _ if at % 2 == 1 => b':',
            _ => b',',
        });
        serde_json::to_writer(&mut *out, str::from_utf8(field).ok()?).ok()?;
    }
    out.push(b'}');
    Some(JSON)
}

fn write_resp<'a>(
    out: &mut Vec<u8>,
    fields: impl ExactSizeIterator<Item = &'a [u8]>,
) -> &'static [u8] {
    write!(out, "*{}\r\n", fields.len()).unwrap_or_default();
    for field in fields {
        write!(out, "${}\r\n", field.len()).unwrap_or_default();
        out.extend_from_slice(field);
        out.extend_from_slice(b"\r\n");
    }
    RESP
}

/// Returns the names and values of a record in turns. There is at least one field.
pub(crate) fn fields_of(record: Record) -> Vec<Bytes> {
    let value = record.value.unwrap_or_default();
    let header = record.headers.iter().find(|it| it.key == HEADER);
    let fields = match header.and_then(|it| it.value.as_deref()) {
        Some(JSON) => read_json(&value),
        Some(RESP) => read_resp(&value),
        _ => None,
    };
    let is_whole = |it: &Vec<Bytes>| !it.is_empty() && it.len().is_multiple_of(2);
    fields.filter(is_whole).unwrap_or_else(|| {
        let key = record.key.map(|key| [Bytes::from("key"), key]);
        let headers = record.headers.into_iter();
        let headers = headers.map(|it| [it.key, it.value.unwrap_or_default()]);
        let fields = [[Bytes::from("value"), value]].into_iter();
        fields.chain(key).chain(headers).flatten().collect()
    })
}

#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Slices the value wherever it has no escapes.
struct Fields<'a>(&'a Bytes);

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Vec<Bytes>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with strings")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry()? {
            fields.extend([name, value].map(|Text(text)| match text {
                Cow::Borrowed(text) => self.0.slice_ref(text.as_bytes()),
                Cow::Owned(text) => text.into(),
            }));
        }
        Ok(fields)
    }
}

fn read_json(value: &Bytes) -> Option<Vec<Bytes>> {
    let mut reader = serde_json::Deserializer::from_slice(value);
    let fields = reader.deserialize_map(Fields(value)).ok()?;
    reader.end().ok().map(|()| fields)
}

fn read_resp(value: &Bytes) -> Option<Vec<Bytes>> {
    fn length(bytes: &[u8], mark: u8) -> Option<(usize, &[u8])> {
        let bytes = bytes.strip_prefix(&[mark])?;
        let (digits, rest) = bytes.split_at(bytes.iter().position(|it| *it == b'\r')?);
        let length = str::from_utf8(digits).ok()?.parse().ok()?;
        Some((length, rest.strip_prefix(b"\r\n")?))
    }
    let (count, mut rest) = length(value, b'*')?;
    let mut fields = Vec::new();
    for _ in 0..count {
        let (bytes, tail) = length(rest, b'$')?;
        let (field, tail) = tail.split_at_checked(bytes)?;
        fields.push(value.slice_ref(field));
        rest = tail.strip_prefix(b"\r\n")?;
    }
    rest.is_empty().then_some(fields)
}

#[cfg(test)]
mod tests {
    use quipu_model::batch::Compression;

    use super::*;

    fn record(fill: impl FnOnce(&mut BatchBuilder)) -> Record {
        let mut batch = BatchBuilder::new(Compression::None);
        fill(&mut batch);
        let mut records = batch.build().unwrap().records().unwrap();
        records.next().unwrap().unwrap()
    }

    #[test]
    fn fields_keep_their_bytes_and_their_order() {
        let cases: [(&[&[u8]], &[u8]); 4] = [
            (&[b"b", b"1", b"a", b""], br#"{"b":"1","a":""}"#),
            (&[b"\"", "é\n".as_bytes()], r#"{"\"":"é\n"}"#.as_bytes()),
            (&[b"a", b"\xff"], b"*2\r\n$1\r\na\r\n$1\r\n\xff\r\n"),
            (
                &[b"", b"", b"", b""],
                b"*4\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n",
            ),
        ];
        for (fields, value) in cases {
            let mut entries = NewEntries::default();
            assert!(entries.push(fields.iter().copied(), 0));
            assert!(!entries.push(fields.iter().copied(), 0));
            let record = record(|it| entries.append_to(it, TimestampMs::new(1)));
            assert_eq!(record.value.as_deref(), Some(value));
            assert_eq!(fields_of(record), fields);
        }
    }

    #[test]
    fn record_of_another_client_has_its_parts_as_fields() {
        let cases = [
            ("json", "{}"),
            ("json", r#"{"a":1}"#),
            ("resp", "*9999999999\r\n"),
            ("", ""),
        ];
        for (encoding, value) in cases {
            let record = record(|it| {
                let headers = [(HEADER, Some(encoding.as_bytes()))];
                it.append(
                    TimestampMs::new(1),
                    Some(b"k"),
                    Some(value.as_bytes()),
                    &headers,
                );
            });
            assert_eq!(
                fields_of(record),
                ["value", value, "key", "k", HEADER, encoding]
            );
        }
    }
}
