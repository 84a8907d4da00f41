//! Scans text without parsing it.

use std::borrow::Cow;

/// The size of an error or a path. Both quote the schema.
const MAX_MESSAGE_BYTES: usize = 600;

#[derive(Default)]
pub(crate) struct Brackets {
    pub(crate) depth: usize,
    pub(crate) pairs: usize,
}

/// Measures JSON, or a value in Protobuf's text format.
pub(crate) fn brackets(text: &str) -> Brackets {
    let (mut brackets, mut open) = (Brackets::default(), 0_usize);
    for character in characters(text) {
        match character {
            ('{' | '[' | '<', false) => {
                open += 1;
                brackets.pairs += 1;
                brackets.depth = brackets.depth.max(open);
            }
            ('}' | ']' | '>', false) => open = open.saturating_sub(1),
            _ => {}
        }
    }
    brackets
}

/// Removes the white space from valid JSON. Keys keep their order, and numbers their digits.
pub(crate) fn compact(json: &str) -> String {
    characters(json)
        .filter(|(character, is_quoted)| *is_quoted || !character.is_ascii_whitespace())
        .map(|(character, _)| character)
        .collect()
}

/// Replaces the comments in JSON by spaces, so that an error keeps its line and its column.
pub fn without_comments(json: &str) -> Cow<'_, str> {
    let (mut plain, mut copied, mut at) = (String::new(), 0, 0);
    let (mut is_quoted, mut is_escaped) = (false, false);
    while let Some(&byte) = json.as_bytes().get(at) {
        let length = match (is_quoted, byte, json.as_bytes().get(at + 1)) {
            (false, b'/', Some(b'/')) => json[at..].find(['\n', '\r']).or(Some(json.len() - at)),
            (false, b'/', Some(b'*')) => match json[at + 2..].find("*/") {
                Some(end) => Some(end + 4),
                // The parser reports the comment that does not end.
                None => break,
            },
            _ => None,
        };
        let Some(length) = length else {
            is_quoted ^= byte == b'"' && !is_escaped;
            is_escaped = is_quoted && byte == b'\\' && !is_escaped;
            at += 1;
            continue;
        };
        plain.push_str(&json[copied..at]);
        let comment = json[at..at + length].bytes();
        plain.extend(comment.map(|it| if it == b'\n' { '\n' } else { ' ' }));
        at += length;
        copied = at;
    }
    match copied {
        0 => json.into(),
        _ => (plain + &json[copied..]).into(),
    }
}

/// Returns each character, and whether it is in a string.
fn characters(text: &str) -> impl Iterator<Item = (char, bool)> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.chars().map(move |character| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = is_quoted && character == '\\' && !is_escaped;
        (character, is_quoted)
    })
}

/// Cuts the middle out of a long message.
pub(crate) fn shorten(message: &str) -> String {
    if message.len() <= MAX_MESSAGE_BYTES {
        return message.to_owned();
    }
    let head = message.floor_char_boundary(MAX_MESSAGE_BYTES / 2);
    let tail = message.ceil_char_boundary(message.len() - MAX_MESSAGE_BYTES / 2);
    format!("{}…{}", &message[..head], &message[tail..])
}
