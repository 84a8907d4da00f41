//! Converts the text of JSON numbers and strings to the values of columns. Each function returns
//! `None` if the column cannot hold the value.

use chrono::{DateTime, NaiveDate};

/// A float holds every integer that has at most this many digits.
const EXACT_FLOAT_DIGITS: usize = 15;

pub(crate) fn integer(number: &[u8]) -> Option<i64> {
    str::from_utf8(number).ok()?.parse().ok()
}

/// Refuses integers that a float would round, because they are usually identifiers.
pub(crate) fn float(number: &[u8]) -> Option<f64> {
    let text = str::from_utf8(number).ok()?;
    let value: f64 = text.parse().ok()?;
    let overflows = value.is_infinite() && !text.ends_with("Infinity");
    let is_rounded = text.len() > EXACT_FLOAT_DIGITS
        && !text.contains(['.', 'e', 'E'])
        && format!("{value:.0}") != text;
    (!overflows && !is_rounded).then_some(value)
}

/// Returns the number in units of 10 to the power of `-scale`. Never rounds.
pub(crate) fn decimal(number: &[u8], precision: u8, scale: u8) -> Option<i128> {
    let text = str::from_utf8(number).ok()?;
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let fraction = fraction.trim_end_matches('0');
    let missing_digits = usize::from(scale).checked_sub(fraction.len())?;
    let zeros = std::iter::repeat_n('0', missing_digits);
    let mut units = 0_i128;
    for digit in whole.chars().chain(fraction.chars()).chain(zeros) {
        units = units
            .checked_mul(10)?
            .checked_add(digit.to_digit(10)?.into())?;
    }
    (!whole.is_empty() && units < 10_i128.pow(precision.into())).then_some(sign * units)
}

/// Converts a time in RFC 3339 to microseconds since 1970, and returns whether that is exact.
pub(crate) fn timestamp(text: &str) -> Option<(i64, bool)> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    let is_exact = time.timestamp_subsec_nanos().is_multiple_of(1000);
    Some((time.timestamp_micros(), is_exact))
}

/// Converts `YYYY-MM-DD` to days since 1970.
pub(crate) fn date(text: &str) -> Option<i32> {
    Some(text.parse::<NaiveDate>().ok()?.to_epoch_days())
}
