//! Reads cells as Excel, pandas and PostgreSQL write them.

use serde_json::Value;

/// Returns whether a cell stands for a missing value, unless its field is text.
pub(super) fn is_missing(cell: &Value) -> bool {
    matches!(cell.as_str().map(str::trim), Some("" | "\\N" | "NULL"))
}

/// Returns another spelling for a cell that its field has refused.
pub(super) fn respell(cell: &Value) -> Option<Value> {
    let text = match cell {
        Value::String(text) => text.trim().to_owned(),
        // A larger float need not be the integer that its writer had.
        Value::Number(number) if number.as_f64()?.abs() < 1e15 => number.to_string(),
        _ => return None,
    };
    let is = |words: [&str; 2]| words.iter().any(|it| text.eq_ignore_ascii_case(it));
    let other = match text.split_once('.') {
        _ if is(["true", "t"]) => true.into(),
        _ if is(["false", "f"]) => false.into(),
        _ if text.starts_with(['[', '{']) => serde_json::from_str(&text).ok()?,
        // pandas writes the integers of a column with missing values in this way.
        Some((whole, zeros)) if zeros.bytes().all(|it| it == b'0') => match cell {
            Value::String(_) => whole.into(),
            _ => whole.parse::<i64>().ok()?.into(),
        },
        _ => text.into(),
    };
    (other != *cell).then_some(other)
}

/// Finds the field that a member names. A header can have another case, or spaces around it.
pub(super) fn find_field<'a>(
    name: &str,
    fields: impl Iterator<Item = &'a str> + Clone,
) -> Option<usize> {
    fields.clone().position(|it| it == name).or_else(|| {
        let is_similar = |it: &(usize, &str)| it.1.eq_ignore_ascii_case(name.trim());
        let mut similar = fields.enumerate().filter(is_similar);
        similar
            .next()
            .filter(|_| similar.next().is_none())
            .map(|it| it.0)
    })
}
