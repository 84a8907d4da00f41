//! Translates the tokens whose meaning differs between Lua 5.1 and 5.4. Lines keep their numbers.
//!
//! | 5.1 | 5.4 | Reason |
//! |---|---|---|
//! | `7` | `7.0` | Integers would wrap around, and `7 % 0` would fail |
//! | `a .. b` | `a .. __join .. b` | `10 / 2 .. ""` would be `5.0`. The sandbox defines `__join` |
//! | `a .. b`, rarely | `a >> __join >> b` | The compiler recurses at `..`, and would refuse 100 parts |
//! | `a % #b` | `a * 1.0 % #b` | A length is an integer, and can be 0 |
//! | `"\-"` | `"-"` | An unknown escape would be an error |
//!
//! No limit depends on the translation. Invalid source passes through, and Lua reports it.

/// The number of concatenations after which one does not nest.
const NESTED_JOINS: usize = 48;

pub(crate) fn translate(source: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(source.len());
    let (mut rest, mut joins) = (source, 0);
    loop {
        let (length, suffix) = match rest {
            [] => return out,
            [b'"' | b'\'', ..] => {
                rest = translate_string(rest, &mut out);
                continue;
            }
            [b'-', b'-', text @ ..] => {
                let line = || span(text, |it| !matches!(it, b'\n' | b'\r'));
                (2 + long_bracket(text).unwrap_or_else(line), "")
            }
            [b'[', ..] => (long_bracket(rest).unwrap_or(1), ""),
            [b'.', b'.', b'.', ..] => (3, ""),
            [b'.', b'.', after @ ..] if joins == NESTED_JOINS => {
                out.extend_from_slice(b" >> __join >> ");
                (rest, joins) = (after, 0);
                continue;
            }
            [b'.', b'.', ..] => {
                joins += 1;
                (2, " __join .. ")
            }
            [b'%', after @ ..] if after.trim_ascii_start().starts_with(b"#") => {
                out.extend_from_slice(b"* 1.0 ");
                (1, "")
            }
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => numeral(rest),
            _ => (span(rest, is_in_word).max(1), ""),
        };
        out.extend_from_slice(&rest[..length]);
        out.extend_from_slice(suffix.as_bytes());
        rest = &rest[length..];
    }
}

fn span(text: &[u8], belongs: fn(u8) -> bool) -> usize {
    text.iter().take_while(|it| belongs(**it)).count()
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns the length of the numeral, and the suffix that makes it a float.
fn numeral(text: &[u8]) -> (usize, &'static str) {
    let mut length = span(text, |it| it.is_ascii_digit() || it == b'.');
    if let [b'e' | b'E', b'+' | b'-', ..] = &text[length..] {
        length += 2;
    }
    length += span(&text[length..], is_in_word);
    let is_integer = match &text[..length] {
        [b'0', b'x' | b'X', digits @ ..] => {
            !digits.is_empty() && digits.iter().all(u8::is_ascii_hexdigit)
        }
        digits => digits.iter().all(u8::is_ascii_digit),
    };
    (length, if is_integer { ".0" } else { "" })
}

/// Returns the length of the `[==[ ... ]==]` with which `text` starts.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let level_after = |at: usize| span(&text[at + 1..], |it| it == b'=');
    let level = text.starts_with(b"[").then(|| level_after(0))?;
    let is_bracket = |at: usize, mark: u8| {
        text[at] == mark && level_after(at) == level && text.get(at + level + 1) == Some(&mark)
    };
    is_bracket(0, b'[').then(|| {
        let close = (level + 2..text.len()).find(|at| is_bracket(*at, b']'));
        close.map_or(text.len(), |at| at + level + 2)
    })
}

/// Returns what follows the quoted string with which `text` starts.
fn translate_string<'a>(text: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
    let (quote, mut rest) = (text[0], &text[1..]);
    out.push(quote);
    loop {
        match rest {
            [] => return rest,
            [b'\\', escaped, after @ ..] => {
                if b"abfnrtv\\\"'\n\r0123456789".contains(escaped) {
                    out.push(b'\\');
                }
                out.push(*escaped);
                rest = after;
            }
            [byte, after @ ..] => {
                out.push(*byte);
                if *byte == quote {
                    return after;
                }
                rest = after;
            }
        }
    }
}
