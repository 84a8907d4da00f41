//! Reads single JSON values, and describes those that do not fit.

use std::{
    fmt::{self, Display},
    str::FromStr,
};

use apache_avro::BigDecimal;
use base64::{Engine, prelude::BASE64_STANDARD};
use data_encoding::HEXLOWER_PERMISSIVE;
use serde_json::Value;

const MAX_QUOTED_CHARS: usize = 60;
/// The time to convert a decimal grows with the square of its length.
pub(super) const MAX_DECIMAL_DIGITS: usize = 1000;
/// The parser of JSON rounds a fraction with more digits.
const MAX_EXACT_DIGITS: u64 = 15;

/// The reason why a value cannot be encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct EncodeError {
    /// The names of the fields around the problem, from the inside.
    pub(super) path: Vec<String>,
    problem: String,
}

pub(super) type Result<T> = std::result::Result<T, EncodeError>;

impl Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path: Vec<_> = self.path.iter().rev().map(String::as_str).collect();
        match path.is_empty() {
            true => f.write_str(&self.problem),
            false => write!(f, "field {}: {}", path.join("."), self.problem),
        }
    }
}

impl EncodeError {
    pub(super) fn new(problem: impl Display) -> Self {
        Self {
            path: Vec::new(),
            problem: problem.to_string(),
        }
    }

    pub(super) fn unknown_field(name: &str) -> Self {
        Self::new("the schema has no such field").within(name)
    }

    pub(super) fn within(mut self, field: &str) -> Self {
        self.path.push(format!("{field:.MAX_QUOTED_CHARS$}"));
        self
    }
}

/// Fails if `value` could not be read as what `expected` describes.
pub(super) fn expect<T>(read: Option<T>, value: &Value, expected: &str) -> Result<T> {
    read.ok_or_else(|| mismatch(value, expected))
}

pub(super) fn mismatch(value: &Value, expected: &str) -> EncodeError {
    let found = match value {
        Value::Array(_) => "an array".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        Value::String(text) => format!("\"{text:.MAX_QUOTED_CHARS$}\""),
        other => other.to_string(),
    };
    EncodeError::new(format_args!("{found} is not {expected}"))
}

/// Also reads text, because the rows of CSV have nothing else.
pub(super) fn parse<T: FromStr>(value: &Value, expected: &str) -> Result<T> {
    let parsed = match value {
        Value::String(text) if text.len() <= MAX_DECIMAL_DIGITS => text.parse().ok(),
        Value::Number(_) | Value::Bool(_) => value.to_string().parse().ok(),
        _ => None,
    };
    expect(parsed, value, expected)
}

pub(super) fn float(value: &Value) -> Result<f32> {
    let wide: f64 = parse(value, "a number")?;
    let narrow = Some(wide as f32).filter(|it| it.is_finite() == wide.is_finite());
    expect(narrow, value, "a number of 32 bits")
}

pub(super) fn decimal(value: &Value) -> Result<BigDecimal> {
    let number: BigDecimal = parse(value, "a decimal")?;
    if number.fractional_digit_count().unsigned_abs() > MAX_DECIMAL_DIGITS as u64 {
        return Err(mismatch(value, "a decimal of at most 1,000 digits"));
    }
    let is_exact = !value.is_f64() || number.digits() <= MAX_EXACT_DIGITS;
    expect(
        is_exact.then_some(number),
        value,
        "exact: put the decimal in quotes",
    )
}

/// Also reads `\x` and hexadecimal digits, as PostgreSQL writes bytes.
pub(super) fn base64(value: &Value) -> Result<Vec<u8>> {
    let bytes = value.as_str().and_then(|it| match it.strip_prefix("\\x") {
        Some(digits) => HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok(),
        None => BASE64_STANDARD.decode(it).ok(),
    });
    expect(bytes, value, "Base64")
}
