//! Records as CSV for spreadsheets. The downloads of the console and `quipu consume` use it.

use std::io::{self, Write};

use quipu_model::batch::Record;

/// Without the byte order mark, Excel takes UTF-8 for the encoding of its region.
pub const HEADING: &str = "\u{feff}topic,partition,offset,timestamp,key,value,headers\r\n";

/// Writes a record as one row.
///
/// # Errors
/// Returns the errors of `out`.
pub fn write(out: &mut impl Write, topic: &str, partition: u32, record: &Record) -> io::Result<()> {
    let time = record
        .timestamp
        .to_rfc3339()
        .filter(|_| record.timestamp.get() >= 0);
    let headers = record.headers.iter();
    let headers =
        headers.map(|it| [&it.key[..], it.value.as_deref().unwrap_or_default()].join(&b": "[..]));
    let headers = Vec::from_iter(headers).join(&b'\n');
    write!(
        out,
        "{},{partition},{},{},{},{},{}\r\n",
        cell(Some(topic.as_bytes())),
        record.offset,
        time.unwrap_or_default(),
        cell(record.key.as_deref()),
        cell(record.value.as_deref()),
        cell(Some(&headers[..]).filter(|it| !it.is_empty())),
    )
}

/// An apostrophe keeps a spreadsheet from running the text as a formula. In many regions, it splits
/// rows at semicolons, and then ignores the quotes. So any semicolon can begin a cell, and a line
/// break or a tab would too.
fn cell(bytes: Option<&[u8]>) -> String {
    let Some(text) = bytes.map(escape) else {
        return String::new();
    };
    let is_digits = |it: &str| it.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_number = text.strip_prefix('-').is_some_and(is_digits);
    let parts = text.split(';').map(|part| {
        let start = part.trim_start_matches(|it: char| it.is_whitespace() || it == '"');
        let is_formula = start.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        format!("{}{part}", if is_formula && !is_number { "'" } else { "" })
    });
    format!("\"{}\"", Vec::from_iter(parts).join(";"))
}

/// Doubles quotes, and escapes control characters and bytes that are not UTF-8.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => text.push_str("\"\""),
                '\t' | '\r' | '\n' => text.extend(character.escape_default()),
                _ if character.is_control() => {
                    text.push_str(&format!("\\x{:02x}", u32::from(character)));
                }
                _ => text.push(character),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::cell;

    #[test]
    fn text_stays_text() {
        for (bytes, expected) in [
            (&b"=1+1"[..], r#""'=1+1""#),
            (b" @SUM(A1)", r#""' @SUM(A1)""#),
            (b"-2+3", r#""'-2+3""#),
            (b"-2.5", r#""-2.5""#),
            (b"a\",=b", r#""a"",=b""#),
            (b"a\n=2+2\r=3\t=4", r#""a\n=2+2\r=3\t=4""#),
            (b"a;=1+1; -2;b", r#""a;'=1+1;' -2;b""#),
            (b"a;\"=1+1", r#""a;'""=1+1""#),
            (b"\x1b[2J\xff", r#""\x1b[2J\xff""#),
            (b"", r#""""#),
        ] {
            assert_eq!(cell(Some(bytes)), expected);
        }
        assert_eq!(cell(None), "");
    }
}
