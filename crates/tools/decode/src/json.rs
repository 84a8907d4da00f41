//! Writes Avro values as JSON.

use std::{error::Error, io::Write};

use apache_avro::{
    BigDecimal,
    schema::{NamesRef, RecordSchema, Schema},
    types::Value,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, NaiveDate, SecondsFormat, Utc};
use serde::Serialize;

use crate::expected::Expected;

/// The time to print a decimal grows with the square of its length.
const MAX_DECIMAL_BITS: u64 = 4096;

/// The member that names the type of a record, if its union has several.
pub const RECORD_TYPE: &str = "_record_type";

/// Returns whether a record in a union with these branches gets the member [`RECORD_TYPE`].
pub(crate) fn is_tagged(record: &RecordSchema, branches: &[Schema], names: &NamesRef<'_>) -> bool {
    let is_record = |it: &&Schema| matches!(definition(it, names), Schema::Record(_));
    branches.iter().filter(is_record).count() > 1 && !record.lookup.contains_key(RECORD_TYPE)
}

/// Returns the definition of a named type, and any other type as it is.
pub(crate) fn definition<'a>(schema: &'a Schema, names: &NamesRef<'a>) -> &'a Schema {
    match schema {
        Schema::Ref { name } => names.get(name).copied().unwrap_or(schema),
        _ => schema,
    }
}

pub(crate) fn write_json(
    out: &mut Vec<u8>,
    value: Value,
    schema: &Schema,
    expected: &Expected,
    names: &NamesRef<'_>,
) -> Result<(), Box<dyn Error>> {
    match (value, definition(schema, names)) {
        (Value::Union(index, value), Schema::Union(union)) => {
            let branch = definition(union.get_variant(index as usize)?, names);
            match (*value, branch) {
                (Value::Record(fields), Schema::Record(record))
                    if is_tagged(record, union.variants(), names) =>
                {
                    let name = Value::String(record.name.fullname(None));
                    let tag = ((RECORD_TYPE.to_owned(), name), &Schema::String);
                    let schemas = record.fields.iter().map(|field| &field.schema);
                    let members = [tag].into_iter().chain(fields.into_iter().zip(schemas));
                    write_object(out, members, expected, names)
                }
                (value, _) => write_json(out, value, branch, expected, names),
            }
        }
        (Value::Record(fields), Schema::Record(record)) => {
            let schemas = record.fields.iter().map(|field| &field.schema);
            write_object(out, fields.into_iter().zip(schemas), expected, names)
        }
        (Value::Map(entries), Schema::Map(map)) => {
            // The order of a hash map would make two exports of the same records differ.
            let mut entries: Vec<_> = entries.into_iter().collect();
            entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            let entries = entries.into_iter().map(|entry| (entry, &*map.types));
            write_object(out, entries, expected, names)
        }
        (Value::Array(items), Schema::Array(array)) => {
            out.push(b'[');
            for (index, item) in items.into_iter().enumerate() {
                out.extend((index > 0).then_some(b','));
                write_json(out, item, &array.items, expected.item(), names)?;
            }
            out.push(b']');
            Ok(())
        }
        (Value::Bytes(bytes) | Value::Fixed(_, bytes), _) => write_bytes(out, &bytes, expected),
        (Value::String(text) | Value::Enum(_, text), _) if matches!(expected, Expected::Bytes) => {
            write_bytes(out, text.as_bytes(), expected)
        }
        (Value::Decimal(units), _) if matches!(expected, Expected::Bytes) => {
            write_bytes(out, &Vec::try_from(units)?, expected)
        }
        (Value::Decimal(units), Schema::Decimal(decimal)) => {
            let number = BigDecimal::new(units.into(), decimal.scale.try_into()?);
            write(out, &printable(number)?.to_plain_string())
        }
        (value, _) => write_scalar(out, value),
    }
}

fn write_object<'a>(
    out: &mut Vec<u8>,
    members: impl Iterator<Item = ((String, Value), &'a Schema)>,
    expected: &Expected,
    names: &NamesRef<'_>,
) -> Result<(), Box<dyn Error>> {
    out.push(b'{');
    for (index, ((name, value), schema)) in members.enumerate() {
        out.extend((index > 0).then_some(b','));
        write(out, &name)?;
        out.push(b':');
        write_json(out, value, schema, expected.field(&name), names)?;
    }
    out.push(b'}');
    Ok(())
}

pub(crate) fn write_bytes(
    out: &mut Vec<u8>,
    bytes: &[u8],
    expected: &Expected,
) -> Result<(), Box<dyn Error>> {
    match (expected, str::from_utf8(bytes)) {
        (Expected::Text, Ok(text)) => write(out, &text),
        // The reader must not take the Base64 for the value.
        (Expected::Text | Expected::Other, _) => Ok(write!(
            out,
            r#"{{"base64":"{}"}}"#,
            BASE64_STANDARD.encode(bytes)
        )?),
        _ => write(out, &BASE64_STANDARD.encode(bytes)),
    }
}

fn write_scalar(out: &mut Vec<u8>, value: Value) -> Result<(), Box<dyn Error>> {
    match value {
        Value::Null => write(out, &()),
        Value::Boolean(value) => write(out, &value),
        Value::Int(number) | Value::TimeMillis(number) => write(out, &number),
        Value::Long(number)
        | Value::TimeMicros(number)
        | Value::LocalTimestampMillis(number)
        | Value::LocalTimestampMicros(number)
        | Value::LocalTimestampNanos(number) => write(out, &number),
        Value::Float(number) => write_float(out, number.into()),
        Value::Double(number) => write_float(out, number),
        Value::String(text) | Value::Enum(_, text) => write(out, &text),
        Value::Uuid(id) => write(out, &id.to_string()),
        Value::BigDecimal(number) => write(out, &printable(number)?.to_string()),
        Value::TimestampMillis(n) => write_time(out, DateTime::from_timestamp_millis(n), n),
        Value::TimestampMicros(n) => write_time(out, DateTime::from_timestamp_micros(n), n),
        Value::TimestampNanos(n) => write_time(out, Some(DateTime::from_timestamp_nanos(n)), n),
        Value::Date(days) => match NaiveDate::from_epoch_days(days) {
            Some(date) => write(out, &date.to_string()),
            None => write(out, &days),
        },
        Value::Duration(span) => {
            let parts: [u32; 3] = [
                span.months().into(),
                span.days().into(),
                span.millis().into(),
            ];
            write(out, &parts)
        }
        Value::Union(..)
        | Value::Bytes(_)
        | Value::Fixed(..)
        | Value::Array(_)
        | Value::Map(_)
        | Value::Record(_)
        | Value::Decimal(_) => Err("a named type is not defined".into()),
    }
}

pub(crate) fn write(out: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Box<dyn Error>> {
    Ok(serde_json::to_writer(out, value)?)
}

pub(crate) fn write_float(out: &mut Vec<u8>, number: f64) -> Result<(), Box<dyn Error>> {
    match number {
        f64::INFINITY => Ok(write!(out, "Infinity")?),
        f64::NEG_INFINITY => Ok(write!(out, "-Infinity")?),
        _ if number.is_nan() => Ok(write!(out, "NaN")?),
        _ => write(out, &number),
    }
}

/// A time outside of the calendar stays a number.
fn write_time(
    out: &mut Vec<u8>,
    time: Option<DateTime<Utc>>,
    number: i64,
) -> Result<(), Box<dyn Error>> {
    match time {
        Some(time) => write(out, &time.to_rfc3339_opts(SecondsFormat::AutoSi, true)),
        None => write(out, &number),
    }
}

pub(crate) fn printable(number: BigDecimal) -> Result<BigDecimal, String> {
    match number.as_bigint_and_scale().0.bits() <= MAX_DECIMAL_BITS {
        true => Ok(number),
        false => Err(format!("a decimal has more than {MAX_DECIMAL_BITS} bits")),
    }
}
