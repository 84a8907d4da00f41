//! Converts the text of JSON numbers and strings to the values of columns. Each function returns
//! `None` if the column cannot hold the value.

use quipu_decode::time::{self, Time, Zone, is_compact_date};

use crate::schema::{MAX_PRECISION, Scalar};

/// A float holds every integer that has at most this many digits.
const EXACT_FLOAT_DIGITS: usize = 15;
/// This many digits identify a float.
const PRINTED_FLOAT_DIGITS: usize = 17;
/// Below this amount, a float tells all cents apart.
const MAX_EXACT_AMOUNT: f64 = 1e13;
/// The most digits that are compared with those of a float. A longer text does not fit.
const MAX_COMPARED_DIGITS: usize = 100;

pub(crate) fn integer(number: &[u8]) -> Option<i64> {
    str::from_utf8(number).ok()?.parse().ok()
}

/// Also takes `2.0`, which JSON Schema counts as an integer.
pub(crate) fn whole(number: &[u8]) -> Option<i64> {
    integer(number).or_else(|| {
        let (whole, fraction) = str::from_utf8(number).ok()?.split_once('.')?;
        let is_whole = whole.len() <= EXACT_FLOAT_DIGITS && fraction.bytes().all(|it| it == b'0');
        whole.parse().ok().filter(|_| is_whole)
    })
}

/// Converts a JSON number, unless the float would lose one of its digits.
pub(crate) fn float(number: &[u8]) -> Option<f64> {
    let text = str::from_utf8(number).ok()?;
    let value: f64 = text.parse().ok()?;
    // Some JSON libraries print a float with a last digit that is not the nearest one.
    let is_printed = value.is_normal()
        && value.abs() < MAX_EXACT_AMOUNT
        && (text.len() <= PRINTED_FLOAT_DIGITS || digits(text).len() <= PRINTED_FLOAT_DIGITS);
    (is_printed || holds(value, text)).then_some(value)
}

/// Converts a text, unless the float would lose one of its digits. Writers put amounts and
/// identifiers in text to prevent that, so the last digit counts too.
pub(crate) fn float_in(text: &str) -> Option<f64> {
    number_in(text)?;
    text.parse().ok().filter(|value| holds(*value, text))
}

/// Returns whether a float has all digits of the text from which it was parsed.
fn holds(value: f64, text: &str) -> bool {
    let given = digits(text);
    // Zero, NaN and Infinity have no digits.
    if given.len() == 0 {
        return true;
    }
    // An integer is usually an identifier, so its zeros count too.
    if text.len() > EXACT_FLOAT_DIGITS && !text.contains(['.', 'e', 'E']) {
        return format!("{value:.0}") == text;
    }
    // Programs print a float with the fewest digits that identify it, or with a fixed number.
    let precision = given.len().min(MAX_COMPARED_DIGITS) - 1;
    (given.len() <= EXACT_FLOAT_DIGITS && value.is_normal())
        || given == digits(&format!("{value:e}"))
        || given == digits(&format!("{value:.precision$e}"))
}

/// The digits of a number before its exponent, without the zeros at both ends. They can contain the
/// decimal point.
#[derive(Clone, Copy)]
struct Digits<'a>(&'a [u8]);

fn digits(number: &str) -> Digits<'_> {
    let bytes = number.as_bytes();
    let exponent = bytes.iter().position(|it| matches!(it, b'e' | b'E'));
    let mantissa = &bytes[..exponent.unwrap_or(bytes.len())];
    let counts = |it: &u8| matches!(it, b'1'..=b'9');
    let ends = (
        mantissa.iter().position(counts),
        mantissa.iter().rposition(counts),
    );
    match ends {
        (Some(first), Some(last)) => Digits(&mantissa[first..=last]),
        _ => Digits(&[]),
    }
}

impl Digits<'_> {
    fn len(self) -> usize {
        self.0.len() - usize::from(self.0.contains(&b'.'))
    }
}

impl PartialEq for Digits<'_> {
    fn eq(&self, other: &Self) -> bool {
        let is_digit = |it: &&u8| it.is_ascii_digit();
        let own = self.0.iter().filter(is_digit);
        own.eq(other.0.iter().filter(is_digit))
    }
}

/// Returns the number in units of 10 to the power of `-scale`. Never rounds.
pub(crate) fn decimal(number: &[u8], precision: u8, scale: u8) -> Option<i128> {
    let text = str::from_utf8(number).ok()?;
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let has_digits = !whole.is_empty() || !fraction.is_empty();
    let fraction = fraction.trim_end_matches('0');
    let missing_digits = usize::from(scale).checked_sub(fraction.len())?;
    let zeros = std::iter::repeat_n('0', missing_digits);
    let mut units = 0_i128;
    for digit in whole.chars().chain(fraction.chars()).chain(zeros) {
        units = units
            .checked_mul(10)?
            .checked_add(digit.to_digit(10)?.into())?;
    }
    (has_digits && units < 10_i128.pow(precision.into())).then_some(sign * units)
}

/// Returns the first of integer, float and decimal that holds a JSON number.
pub(crate) fn type_of_number(number: &[u8]) -> Option<Scalar> {
    match (integer(number), float(number)) {
        (Some(_), _) => Some(Scalar::Integer),
        (None, Some(_)) => Some(Scalar::Float),
        (None, None) => decimal_for(number).map(|it| Scalar::largest_decimal(it.1)),
    }
}

/// Returns the precision and the scale of the smallest decimal that holds a number.
pub(crate) fn decimal_for(number: &[u8]) -> Option<(u8, u8)> {
    let scale = (0..=MAX_PRECISION).find(|it| decimal(number, MAX_PRECISION, *it).is_some())?;
    let mut precisions = scale.max(1)..=MAX_PRECISION;
    Some((
        precisions.find(|it| decimal(number, *it, scale).is_some())?,
        scale,
    ))
}

/// Returns a text if it is a number. With a leading zero or a plus sign, it is a code.
pub(crate) fn number_in(text: &str) -> Option<&[u8]> {
    let digits = text.strip_prefix('-').unwrap_or(text).as_bytes();
    let is_number = match digits {
        [b'0', b'0'..=b'9', ..] => false,
        [b'.', first, ..] | [first, ..] => first.is_ascii_digit(),
        [] => false,
    };
    is_number.then_some(text.as_bytes())
}

pub(crate) fn boolean(text: &str) -> Option<bool> {
    [false, true]
        .into_iter()
        .find(|it| text.eq_ignore_ascii_case(if *it { "true" } else { "false" }))
}

/// Returns the type of the value that a text contains, or `None` if it is empty.
pub(crate) fn type_of(text: &str) -> Option<Scalar> {
    let number = number_in(text);
    // A text such as 12E3 is more often a code than a number, but 1e-05 is how programs print one.
    let is_float = || {
        (text.contains('.') || text.contains("e-") || text.contains("e+"))
            && float_in(text).is_some()
    };
    Some(match number {
        _ if text.is_empty() => return None,
        Some(number) if integer(number).is_some() => Scalar::Integer,
        Some(_) if is_float() => Scalar::Float,
        _ if boolean(text).is_some() => Scalar::Boolean,
        _ if text.len() == "YYYY-MM-DD".len() && time::date(text).is_some() => Scalar::Date,
        _ if text.contains(':') && time::parse(text, None).is_some() => Scalar::Timestamp,
        _ => Scalar::String,
    })
}

/// Converts a number to a time. That is not certain for the digits of a date.
pub(crate) fn time_of_number(number: &[u8]) -> Option<Time> {
    Some(Time {
        micros: epoch_time(number)?,
        is_certain: !is_compact_date(integer(number)?),
        assumes_utc: false,
    })
}

/// Converts a text with a time or a number. `zone` applies to a time that names none.
pub(crate) fn timestamp(text: &str, zone: Option<&Zone>) -> Option<Time> {
    time::parse(text, zone).or_else(|| time_of_number(number_in(text)?))
}

/// Converts a number to microseconds since 1970. It is in seconds if that gives a date from 1971 to
/// 2099, and otherwise in milliseconds. A date after the year 9999 points to a smaller unit.
fn epoch_time(number: &[u8]) -> Option<i64> {
    match integer(number)? {
        seconds @ 31_536_000..4_102_444_800 => Some(seconds * 1_000_000),
        milliseconds @ ..253_402_300_800_000 => milliseconds.checked_mul(1000),
        _ => None,
    }
}
