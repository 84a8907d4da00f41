//! Numbers, times and bytes as text.

use std::fmt::Write;

use maud::{Markup, html};
use quipu_client::{TimestampMs, monitor::Figure};
use serde::de::IgnoredAny;

/// Deeper levels of JSON are not indented further, so the text grows by a bounded factor.
const MAX_INDENT: usize = 12;
const HASH_DIGITS: usize = 32;
pub(super) const AT_LEAST: &str = "at least ";

/// Cuts off the hash in the name of an AMQP queue's topic, which would push columns out of view.
pub(super) fn name(name: &str) -> Markup {
    let is_hash =
        |text: &str| text.len() == HASH_DIGITS && text.bytes().all(|it| it.is_ascii_hexdigit());
    match name.rsplit_once("_._").filter(|(_, hash)| is_hash(hash)) {
        Some((start, hash)) => html! { span title=(name) { (start) "_._" (&hash[..4]) "…" } },
        None => html! { (name) },
    }
}

/// Formats a figure with its unit, or says why there is none.
pub(super) fn figure<T: Copy + Default>(figure: Figure<T>, unit: fn(T) -> String) -> String {
    match figure {
        Figure::Known(value) => unit(value),
        Figure::Partial(value) if unit(value) == unit(T::default()) => "unknown".to_owned(),
        Figure::Partial(value) => format!("{AT_LEAST}{}", unit(value)),
        Figure::Unknown => "unknown".to_owned(),
        Figure::Hidden => "hidden".to_owned(),
    }
}

pub(super) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

pub(super) fn amount(value: f64) -> String {
    match value {
        0.05..9.95 if value.fract() != 0.0 => format!("{value:.1}"),
        _ => count(value.round() as u64),
    }
}

pub(super) fn rate(per_second: f64) -> String {
    format!("{}/s", amount(per_second))
}

pub(super) fn bytes(mut value: f64) -> String {
    let mut unit = "B";
    for larger in ["KiB", "MiB", "GiB", "TiB"] {
        if value >= 1024.0 {
            (value, unit) = (value / 1024.0, larger);
        }
    }
    format!("{} {unit}", amount(value))
}

pub(super) fn size(value: u64) -> String {
    bytes(value as f64)
}

pub(super) fn byte_rate(per_second: f64) -> String {
    format!("{}/s", bytes(per_second))
}

pub(super) fn seconds(value: f64) -> String {
    match value {
        ..=0.0 => "0 s".to_owned(),
        ..1.0 => format!("{} ms", amount(value * 1000.0)),
        ..120.0 => format!("{} s", amount(value)),
        ..7200.0 => format!("{} min", amount(value / 60.0)),
        ..172_800.0 => format!("{} h", amount(value / 3600.0)),
        _ => format!("{} d", amount(value / 86_400.0)),
    }
}

pub(super) fn percent(ratio: f64) -> String {
    format!("{:.0} %", ratio * 100.0)
}

/// The time in UTC. A script converts it to the local zone on request.
pub(super) fn time(ms: i64) -> Markup {
    html! {
        @match TimestampMs::new(ms).to_rfc3339().filter(|_| ms >= 0) {
            Some(text) => time datetime=(text) { (text.replace('T', " ").replace('Z', " UTC")) },
            None => "–",
        }
    }
}

/// The first characters of a key or a value. Bytes that a browser would hide become escapes.
pub(super) fn payload(bytes: Option<&[u8]>, max_chars: usize) -> Markup {
    let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
        return html! { i.muted { @if bytes.is_some() { "empty" } @else { "null" } } };
    };
    let mut text = printable(&bytes[..bytes.len().min(max_chars.saturating_mul(4))]);
    if let Some((end, _)) = text.char_indices().nth(max_chars) {
        text.replace_range(end.., "…");
    }
    html! { code { (text) } }
}

pub(super) fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            let reorders = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            match reorders || character.is_control() && !['\n', '\t'].contains(&character) {
                true => text.extend(character.escape_default()),
                false => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

pub(super) fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (line, bytes) in bytes.chunks(16).enumerate() {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x} ")).collect();
        let shown = |byte: &u8| {
            if byte.is_ascii_graphic() {
                char::from(*byte)
            } else {
                '.'
            }
        };
        let characters: String = bytes.iter().map(shown).collect();
        let _ = writeln!(text, "{:06x}  {hex:48} {characters}", line * 16);
    }
    text
}

/// Indents a JSON document, or returns `None` for other bytes. It only inserts white space, because
/// parsing would round large numbers, and would reorder and merge keys.
pub(super) fn indent_json(bytes: &[u8]) -> Option<String> {
    indent_json_start(bytes, bytes.len())
}

/// Like [`indent_json`], but returns only the text of the document's first bytes.
pub(super) fn indent_json_start(bytes: &[u8], max_bytes: usize) -> Option<String> {
    let source = str::from_utf8(bytes).ok()?;
    serde_json::from_str::<IgnoredAny>(source).ok()?;
    let source = &source[..source.floor_char_boundary(max_bytes)];
    let (mut text, mut depth) = (String::new(), 0_usize);
    let (mut in_string, mut is_escaped, mut previous) = (false, false, ' ');
    for character in source.chars() {
        if in_string {
            in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
            text.push(character);
        } else if !character.is_whitespace() {
            let (opened, closes) = ("[{".contains(previous), "]}".contains(character));
            depth = (depth + usize::from(opened)).saturating_sub(usize::from(closes));
            if opened != closes || previous == ',' {
                text.push('\n');
                text.push_str(&"  ".repeat(depth.min(MAX_INDENT)));
            } else if previous == ':' {
                text.push(' ');
            }
            text.push(character);
            (in_string, previous) = (character == '"', character);
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_json_keeps_numbers_strings_and_repeated_keys() {
        let source = br#"{"n":9223372036854775807123,"n":[1.10,{}], "s":"a,\":{"}"#;
        let expected = "{\n  \"n\": 9223372036854775807123,\n  \"n\": [\n    1.10,\n    {}\n  ],\n  \"s\": \"a,\\\":{\"\n}";
        assert_eq!(indent_json(source).unwrap(), expected);
        assert_eq!(indent_json(b"{"), None);
    }

    #[test]
    fn invisible_bytes_become_escapes() {
        assert_eq!(
            printable(b"a\x00\xff\xe2\x80\xae\n"),
            "a\\u{0}\\xff\\u{202e}\n"
        );
    }

    #[test]
    fn numbers_have_units() {
        assert_eq!(count(u64::MAX), "18,446,744,073,709,551,615");
        assert_eq!(
            [size(1536), seconds(0.0021), seconds(600.0)],
            ["1.5 KiB", "2.1 ms", "10 min"]
        );
    }
}
