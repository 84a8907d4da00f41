//! The types that Kafka Connect and Debezium write as plain numbers and bytes.

use apache_avro::{BigDecimal, Decimal};
use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, NaiveDate, SecondsFormat};
use serde_json::Value;

use super::{Field, Outline, Record};
use crate::json::printable;

/// The type of a decimal that has no declared digits. Spark reads PostgreSQL's `numeric` so too.
const USUAL_DECIMAL: (usize, usize) = (38, 18);
/// A decimal is printed with all its zeros.
const MAX_SCALE: u64 = 1000;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// How a value is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coded {
    /// A date, as days since 1970.
    Days,
    /// A time since 1970, with this many units in a second.
    Instant(i64),
    /// A time since midnight, with this many units in a second.
    TimeOfDay(i64),
    /// A decimal as a number, or as the Base64 of its units.
    Units {
        /// The number of all digits.
        precision: usize,
        /// The number of digits after the point.
        scale: usize,
    },
    /// A decimal as an object with the Base64 of its units in `value`, and its `scale`.
    ScaledUnits,
}

/// Returns the type that a name of Connect gives to an integer or a string.
pub(super) fn named(name: &str, stored: &Outline) -> Option<Outline> {
    let prefixes = ["io.debezium.time.", "org.apache.kafka.connect.data."];
    let name = prefixes.iter().find_map(|it| name.strip_prefix(it))?;
    Some(Outline::Coded(match (stored, name) {
        (Outline::Text, "ZonedTimestamp" | "IsoTimestamp") => return Some(Outline::Timestamp),
        (Outline::Integer, "Date") => Coded::Days,
        (Outline::Integer, "Timestamp") => Coded::Instant(1000),
        (Outline::Integer, "MicroTimestamp") => Coded::Instant(1_000_000),
        (Outline::Integer, "NanoTimestamp") => Coded::Instant(NANOS_PER_SECOND),
        (Outline::Integer, "Time") => Coded::TimeOfDay(1000),
        (Outline::Integer, "MicroTime") => Coded::TimeOfDay(1_000_000),
        (Outline::Integer, "NanoTime") => Coded::TimeOfDay(NANOS_PER_SECOND),
        _ => return None,
    }))
}

pub(super) const SCALED_UNITS: &str = "io.debezium.data.VariableScaleDecimal";

/// Returns the type of a decimal of Connect in a JSON Schema.
pub(super) fn decimal(title: &str, parameters: &Value) -> Option<Outline> {
    let number = |name: &str| parameters.get(name)?.as_str()?.parse().ok();
    let scale = number("scale").filter(|_| title == "org.apache.kafka.connect.data.Decimal")?;
    let precision = number("connect.decimal.precision").unwrap_or(USUAL_DECIMAL.0);
    Some(Outline::Coded(Coded::Units { precision, scale }))
}

/// Returns the outline of the `schema` that Connect's JSON converter writes beside each `payload`.
pub fn of_connect(schema: &Value) -> Outline {
    let name = schema["name"].as_str().unwrap_or_default();
    let stored = match schema["type"].as_str().unwrap_or_default() {
        "boolean" => Outline::Boolean,
        "int8" | "int16" | "int32" | "int64" => Outline::Integer,
        "float" | "double" => Outline::Float,
        "string" => Outline::Text,
        "bytes" => Outline::Bytes,
        "array" => Outline::List(Box::new(of_connect(&schema["items"]))),
        "struct" if name == SCALED_UNITS => Outline::Coded(Coded::ScaledUnits),
        "struct" => {
            let field = |it: &Value| Some(Field::new(it["field"].as_str()?, of_connect(it)));
            let fields = schema["fields"].as_array().into_iter().flatten();
            Outline::Record(Record {
                name: name.to_owned(),
                fields: fields.filter_map(field).collect(),
            })
        }
        _ => Outline::Json,
    };
    let meaning = named(name, &stored).or_else(|| decimal(name, &schema["parameters"]));
    meaning.unwrap_or(stored)
}

impl Coded {
    /// Returns the type of the converted value. A time of day is text, because Spark cannot read a
    /// table with that type.
    pub fn meaning(self) -> Outline {
        let decimal = |(precision, scale)| Outline::Decimal { precision, scale };
        match self {
            Self::Days => Outline::Date,
            Self::Instant(_) => Outline::Timestamp,
            Self::TimeOfDay(_) => Outline::Text,
            Self::Units { precision, scale } => decimal((precision, scale)),
            Self::ScaledUnits => decimal(USUAL_DECIMAL),
        }
    }

    /// Converts the JSON of a value to text that needs no escapes. Returns `None` for a value
    /// without a meaning, such as a time outside of the calendar.
    pub fn to_text(self, json: &str) -> Option<String> {
        let split = |units: i64| {
            let number: i64 = json.parse().ok()?;
            let nanos = number.rem_euclid(units) * (NANOS_PER_SECOND / units);
            Some((number.div_euclid(units), u32::try_from(nanos).ok()?))
        };
        match self {
            Self::Days => Some(NaiveDate::from_epoch_days(json.parse().ok()?)?.to_string()),
            Self::Instant(units) => {
                let (seconds, nanos) = split(units)?;
                let time = DateTime::from_timestamp(seconds, nanos)?;
                Some(time.to_rfc3339_opts(SecondsFormat::AutoSi, true))
            }
            Self::TimeOfDay(units) => Some(time_of_day(json.parse().ok()?, units)),
            Self::Units { .. } if !json.starts_with('"') => plain(&json.parse().ok()?),
            Self::Units { scale, .. } => {
                scaled(&serde_json::from_str(json).ok()?, scale.try_into().ok()?)
            }
            Self::ScaledUnits => {
                let parts: Value = serde_json::from_str(json).ok()?;
                scaled(parts.get("value")?, parts.get("scale")?.as_i64()?)
            }
        }
    }
}

/// MySQL's times can be negative, and exceed a day.
fn time_of_day(number: i64, units: i64) -> String {
    let (sign, units) = (if number < 0 { "-" } else { "" }, units.unsigned_abs());
    let (seconds, fraction) = (number.unsigned_abs() / units, number.unsigned_abs() % units);
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let digits = units.ilog10() as usize;
    let text = format!("{sign}{hours:02}:{minutes:02}:{seconds:02}.{fraction:0digits$}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn scaled(base64: &Value, scale: i64) -> Option<String> {
    let units = Decimal::new(BASE64_STANDARD.decode(base64.as_str()?).ok()?).ok()?;
    plain(&BigDecimal::new(units.into(), scale))
}

fn plain(number: &BigDecimal) -> Option<String> {
    let is_short = number.fractional_digit_count().unsigned_abs() <= MAX_SCALE;
    let number = printable(number.clone()).ok().filter(|_| is_short)?;
    Some(number.to_plain_string())
}
