//! Recognizes text whose lines are not its records.

use anyhow::{Result, bail};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, value::RawValue};

const WAIVER: &str = "--raw stores the lines as they are";

/// Fails if a carriage return is inside of a line.
pub(super) fn check_line_ends(lines: &[u8]) -> Result<()> {
    let is_inside = |at: usize| !matches!(lines.get(at + 1), None | Some(b'\n' | b'\r'));
    if memchr::memchr_iter(b'\r', lines).any(is_inside) {
        bail!(
            "a carriage return without a line feed would join several lines into one record: convert the input with tr '\\r' '\\n'; {WAIVER}"
        );
    }
    Ok(())
}

/// Fails if the first lines are JSON that does not have one value on each line. `is_file` says that
/// they are all that a file has, or at least its first megabyte.
pub(super) fn check_json(lines: &[u8], is_file: bool) -> Result<()> {
    let text = lines.trim_ascii();
    if !matches!(text.first(), Some(b'{' | b'[')) {
        return Ok(());
    }
    let line_end = memchr::memchr(b'\n', text).unwrap_or(text.len());
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    let first = values.next();
    // A pipe may have delivered only the opening bracket.
    let spans_lines = match &first {
        Some(Err(error)) => error.is_eof() && (line_end < text.len() || text.len() == 1),
        _ => values.byte_offset() > line_end,
    };
    let is_object = text[0] == b'{' && matches!(first, Some(Ok(_)));
    let has_second = is_object
        && text[values.byte_offset()..]
            .trim_ascii_start()
            .starts_with(b"{")
        && matches!(values.next(), Some(Ok(_)))
        && values.byte_offset() <= line_end;
    let problem = if spans_lines {
        "a JSON value spans several lines, and would be cut into pieces"
    } else if has_second {
        "a line has several JSON objects, which would become one record"
    } else if is_file && is_list_of_objects(text) {
        "the file is one JSON array, which would become one record"
    } else {
        return Ok(());
    };
    let filter = if text[0] == b'[' { "'.[]'" } else { "." };
    bail!("{problem}: put each value on its own line with jq -c {filter}; {WAIVER}")
}

fn is_list_of_objects(text: &[u8]) -> bool {
    let items = serde_json::from_slice::<Vec<&RawValue>>(text).unwrap_or_default();
    items.len() > 1 && items.iter().all(|it| it.get().starts_with('{'))
}

#[cfg(test)]
mod tests {
    use super::{check_json, check_line_ends};

    #[test]
    fn only_text_whose_lines_are_no_records_is_refused() {
        for (text, refusal) in [
            ("{\"a\":1}\n{\"a\":2}\n", None),
            ("{\"a\":1}\r\n\r\n{\"a\":2}\r", None),
            ("[INFO] started\n[1] [2]\n", None),
            ("[1] [2]\n", None),
            ("{\"a\":1} {not JSON}\n", None),
            ("{\"cut\":\n", None),
            ("[{\"a\":1},{\"a\":2}]\n[{\"a\":3}]\n", None),
            ("{\"a\":1}\r{\"a\":2}\r", Some("carriage return")),
            ("{\n", Some("several lines")),
            ("a\nb\rc\n", Some("carriage return")),
            ("\n{\n  \"a\": 1\n}\n", Some("several lines")),
            ("[{\"a\":1},\n{\"a\":2},\n", Some("several lines")),
            ("{\"a\":1}{\"a\":2}", Some("several JSON objects")),
            ("[{\"a\":1},{\"a\":2}]\n", Some("one JSON array")),
        ] {
            let bytes = text.as_bytes();
            let checked = check_line_ends(bytes).and_then(|()| check_json(bytes, true));
            match (checked, refusal) {
                (Ok(()), None) => {}
                (Err(error), Some(part)) if error.to_string().contains(part) => {}
                (checked, _) => panic!("{text:?}: {checked:?}"),
            }
        }
    }
}
