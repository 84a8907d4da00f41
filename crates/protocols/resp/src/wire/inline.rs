//! Splits a line that a person has typed, with the quotes of `redis-cli`.

use std::ops::Range;

/// Returns the bytes of all words and their places, or `None` if a quote is not closed.
pub(super) fn split_words(mut line: &[u8]) -> Option<(Vec<u8>, Vec<Range<u32>>)> {
    let (mut bytes, mut words) = (Vec::new(), Vec::new());
    loop {
        let start = bytes.len() as u32;
        line = match line.trim_ascii_start() {
            [] => return Some((bytes, words)),
            [quote @ (b'"' | b'\''), rest @ ..] => quoted(rest, *quote, &mut bytes)?,
            plain => {
                let end = plain.iter().position(u8::is_ascii_whitespace);
                let (word, rest) = plain.split_at(end.unwrap_or(plain.len()));
                bytes.extend_from_slice(word);
                rest
            }
        };
        words.push(start..bytes.len() as u32);
    }
}

/// Adds the bytes up to a closing quote, and returns the rest of the line.
fn quoted<'a>(mut line: &'a [u8], quote: u8, bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |it: &u8| char::from(*it).to_digit(16);
    loop {
        let (byte, length) = match line {
            [] => return None,
            [first, rest @ ..] if *first == quote => {
                return rest
                    .first()
                    .is_none_or(u8::is_ascii_whitespace)
                    .then_some(rest);
            }
            [b'\\', next, ..] if *next == quote => (quote, 2),
            [first, ..] if quote == b'\'' => (*first, 1),
            [b'\\', b'x', high, low, ..] if digit(high).and(digit(low)).is_some() => {
                ((digit(high)? * 16 + digit(low)?) as u8, 4)
            }
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', next, ..] => (*next, 2),
            [first, ..] => (*first, 1),
        };
        bytes.push(byte);
        line = &line[length..];
    }
}
