//! Records as text.

use std::{
    borrow::Cow,
    io::{self, Write},
};

use clap::ValueEnum;
use quipu_model::{TimestampMs, batch::Record};
use quipu_notation::record_csv;

use crate::{json, terminal};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Partition, offset, key and value, separated by tabs. A missing key or value is '-'; control
    /// characters and bytes that are not UTF-8 are escaped
    Text,
    /// One JSON object on each line, with all fields. `quipu produce --format json` reads it
    Json,
    /// CSV for a spreadsheet
    #[value(skip)]
    Csv,
    /// The value and a newline
    Raw,
}

/// Prints records in one format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    /// Whether each line of text begins with the record's timestamp.
    pub(crate) timestamps: bool,
    /// Whether several topics are read, so that each line of text begins with one.
    pub(crate) topics: bool,
}

impl Printer {
    pub(crate) fn print_heading(self) -> io::Result<()> {
        match self.format {
            Format::Csv => io::stdout().write_all(record_csv::HEADING.as_bytes()),
            _ => Ok(()),
        }
    }

    pub(crate) fn write(
        self,
        out: &mut Vec<u8>,
        topic: &str,
        partition: u32,
        record: &Record,
    ) -> io::Result<()> {
        match self.format {
            Format::Text => {
                if self.topics {
                    write!(out, "{topic}\t")?;
                }
                if self.timestamps {
                    let time = Some(record.timestamp).filter(|time| *time != TimestampMs::NONE);
                    let time = time.and_then(|time| time.to_rfc3339());
                    write!(out, "{}\t", time.as_deref().unwrap_or("-"))?;
                }
                text(out, partition, record)
            }
            Format::Json => {
                let start = out.len();
                json::write(out, topic, partition, record)?;
                if let Cow::Owned(escaped) = terminal::for_stdout(&out[start..]) {
                    out.splice(start.., escaped);
                }
                Ok(())
            }
            Format::Csv => record_csv::write(out, topic, partition, record),
            Format::Raw => {
                out.extend_from_slice(record.value.as_deref().unwrap_or_default());
                out.push(b'\n');
                Ok(())
            }
        }
    }
}

fn text(out: &mut Vec<u8>, partition: u32, record: &Record) -> io::Result<()> {
    write!(out, "{partition}\t{}\t", record.offset)?;
    escape(out, record.key.as_deref())?;
    out.push(b'\t');
    escape(out, record.value.as_deref())?;
    out.push(b'\n');
    Ok(())
}

/// Writes text that cannot break the line or control the terminal.
fn escape(out: &mut Vec<u8>, bytes: Option<&[u8]>) -> io::Result<()> {
    let Some(bytes) = bytes else {
        out.push(b'-');
        return Ok(());
    };
    // Most records are text, and checking all of it at once is several times faster than going
    // through its chunks.
    if let Ok(text) = str::from_utf8(bytes) {
        return escape_text(out, text);
    }
    for chunk in bytes.utf8_chunks() {
        escape_text(out, chunk.valid())?;
        for byte in chunk.invalid() {
            write!(out, "\\x{byte:02x}")?;
        }
    }
    Ok(())
}

fn escape_text(out: &mut Vec<u8>, text: &str) -> io::Result<()> {
    let mut rest = text;
    while let Some(at) = rest.bytes().position(may_need_escape) {
        let (plain, special) = rest.split_at(at);
        out.extend_from_slice(plain.as_bytes());
        let mut chars = special.chars();
        match chars.next() {
            Some('\\') => out.extend_from_slice(b"\\\\"),
            Some('\n') => out.extend_from_slice(b"\\n"),
            Some('\r') => out.extend_from_slice(b"\\r"),
            Some('\t') => out.extend_from_slice(b"\\t"),
            Some(c) if c.is_control() => write!(out, "\\x{:02x}", u32::from(c))?,
            Some(c) => write!(out, "{c}")?,
            None => {}
        }
        rest = chars.as_str();
    }
    out.extend_from_slice(rest.as_bytes());
    Ok(())
}

/// Whether a character that begins with this byte may be a control character or a backslash. 0xc2
/// begins U+0080 to U+00bf, of which the first half are control characters.
fn may_need_escape(byte: u8) -> bool {
    byte.is_ascii_control() || byte == b'\\' || byte == 0xc2
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quipu_model::{
        Offset, TimestampMs,
        batch::{Record, RecordHeader},
    };

    use super::{Format, Printer};

    fn record(key: Option<&'static [u8]>, value: Option<&'static [u8]>) -> Record {
        Record {
            offset: Offset::new(7),
            timestamp: TimestampMs::new(1234),
            key: key.map(Bytes::from_static),
            value: value.map(Bytes::from_static),
            headers: Vec::new(),
        }
    }

    fn print(format: Format, record: &Record) -> String {
        let mut out = Vec::new();
        let timestamps = false;
        let printer = Printer {
            format,
            timestamps,
            topics: false,
        };
        printer.write(&mut out, "t", 3, record).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn text_is_one_line_of_four_fields() {
        let plain = record(Some(b"k"), Some("größe".as_bytes()));
        assert_eq!(print(Format::Text, &plain), "3\t7\tk\tgröße\n");
        let unprintable = record(None, Some(b"a\tb\nc\\d\x1b[0m\xff"));
        assert_eq!(
            print(Format::Text, &unprintable),
            "3\t7\t-\ta\\tb\\nc\\\\d\\x1b[0m\\xff\n"
        );
        let next_line = record(None, Some("\u{85}\u{a3}5".as_bytes()));
        assert_eq!(print(Format::Text, &next_line), "3\t7\t-\t\\x85£5\n");
    }

    #[test]
    fn text_can_begin_with_the_timestamp() {
        let mut out = Vec::new();
        let printer = Printer {
            format: Format::Text,
            timestamps: true,
            topics: false,
        };
        let plain = record(None, Some(b"v"));
        printer.write(&mut out, "t", 3, &plain).unwrap();
        assert_eq!(out, b"1970-01-01T00:00:01.234Z\t3\t7\t-\tv\n");
        out.clear();
        let undated = Record {
            timestamp: TimestampMs::NONE,
            ..plain
        };
        printer.write(&mut out, "t", 3, &undated).unwrap();
        assert_eq!(out, b"-\t3\t7\t-\tv\n");
    }

    #[test]
    fn json_contains_every_field_and_byte() {
        let mut full = record(Some(b"k"), Some(b"\xff\x00"));
        full.headers = vec![RecordHeader {
            key: Bytes::from_static(b"h"),
            value: None,
        }];
        assert_eq!(
            print(Format::Json, &full),
            concat!(
                r#"{"topic":"t","partition":3,"offset":7,"timestamp":1234,"key":"k","value":null,"#,
                r#""value_base64":"/wA=","headers":[{"key":"h","value":null}]}"#,
                "\n"
            )
        );
        let tombstone = record(None, None);
        assert!(print(Format::Json, &tombstone).contains(r#""key":null,"value":null"#));
    }

    #[test]
    fn raw_is_the_value_and_a_newline() {
        assert_eq!(print(Format::Raw, &record(Some(b"k"), Some(b"v"))), "v\n");
        assert_eq!(print(Format::Raw, &record(None, None)), "\n");
    }
}
