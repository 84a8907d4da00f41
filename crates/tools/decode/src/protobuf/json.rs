//! Writes Protobuf messages as JSON. Unlike Protobuf's own mapping, this one keeps the names of
//! the schema, writes all integers as numbers, and does not omit a zero.

use std::error::Error;

use apache_avro::{BigDecimal, Decimal};
use chrono::{DateTime, SecondsFormat};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
};

use crate::{
    expected::Expected,
    json::{printable, write, write_bytes, write_float},
};

/// Each empty message takes two bytes, and a default for each of its fields.
const MAX_JSON_BYTES: usize = 64 << 20;
/// A decimal is printed with all its zeros.
const MAX_DECIMAL_SCALE: u32 = 1000;
/// The member for the encoded fields that the schema does not have.
const UNKNOWN_FIELDS: &str = "_unknown_fields";

type Written = Result<(), Box<dyn Error>>;

/// A message that stands for a simpler value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WellKnown {
    /// A time in RFC 3339.
    Timestamp,
    /// A decimal number as text.
    Decimal,
    /// The value of field 1.
    Wrapper,
    /// Any JSON.
    Json,
}

impl WellKnown {
    /// Returns `None` for a message that is written as an object with its fields.
    pub(crate) fn of(message: &MessageDescriptor) -> Option<Self> {
        let name = message.full_name();
        match name.strip_prefix("google.protobuf.") {
            Some("Timestamp") => Some(Self::Timestamp),
            Some("Struct" | "Value" | "ListValue") => Some(Self::Json),
            Some(
                "BoolValue" | "BytesValue" | "DoubleValue" | "FloatValue" | "Int32Value"
                | "Int64Value" | "StringValue" | "UInt32Value" | "UInt64Value",
            ) => Some(Self::Wrapper),
            _ => (name == "confluent.type.Decimal").then_some(Self::Decimal),
        }
    }
}

pub(super) fn write_fields(
    out: &mut Vec<u8>,
    message: &DynamicMessage,
    expected: &Expected,
) -> Written {
    out.push(b'{');
    for field in message.descriptor().fields() {
        if !field.supports_presence() || message.has_field(&field) {
            write_name(out, field.name())?;
            let expected = expected.field(field.name());
            write_value(out, &message.get_field(&field), &field.kind(), expected)?;
        }
    }
    for (extension, value) in message.extensions() {
        write_name(out, extension.json_name())?;
        write_value(out, value, &extension.kind(), &Expected::Any)?;
    }
    let mut unknown = Vec::new();
    for field in message.unknown_fields() {
        field.encode(&mut unknown);
    }
    if !unknown.is_empty() {
        write_name(out, UNKNOWN_FIELDS)?;
        write_bytes(out, &unknown, &Expected::Any)?;
    }
    out.push(b'}');
    Ok(())
}

/// Returns what a reader sees if a message lacks the field, unless it sees that it is absent.
pub(crate) fn default_json(field: &FieldDescriptor) -> Option<String> {
    let mut json = Vec::new();
    let value = (!field.supports_presence()).then(|| Value::default_value_for_field(field))?;
    write_value(&mut json, &value, &field.kind(), &Expected::Any).ok()?;
    String::from_utf8(json).ok()
}

fn write_name(out: &mut Vec<u8>, name: &str) -> Written {
    // No value ends with an opening brace.
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    write(out, &name)?;
    out.push(b':');
    Ok(())
}

fn write_value(out: &mut Vec<u8>, value: &Value, kind: &Kind, expected: &Expected) -> Written {
    if out.len() > MAX_JSON_BYTES {
        return Err("it needs more than 64 MiB".into());
    }
    match value {
        Value::Bool(value) => write(out, value),
        Value::I32(number) => write(out, number),
        Value::I64(number) => write(out, number),
        Value::U32(number) => write(out, &i64::from(*number)),
        Value::U64(number) => write(out, number),
        Value::F32(number) if number.is_finite() => write(out, number),
        Value::F32(number) => write_float(out, (*number).into()),
        Value::F64(number) => write_float(out, *number),
        Value::String(text) if matches!(expected, Expected::Bytes) => {
            write_bytes(out, text.as_bytes(), expected)
        }
        Value::String(text) => write(out, text),
        Value::Bytes(bytes) => write_bytes(out, bytes, expected),
        Value::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
            Some(it) if it.full_name() == "google.protobuf.NULL_VALUE" => write(out, &()),
            Some(it) => write(out, &it.name()),
            None => write(out, &number.to_string()),
        },
        Value::Message(message) => write_message(out, message, expected),
        Value::List(items) => {
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                out.extend((index > 0).then_some(b','));
                write_value(out, item, kind, expected.item())?;
            }
            out.push(b']');
            Ok(())
        }
        Value::Map(entries) => {
            let entry = kind.as_message().ok_or("a map has no type")?;
            let kind = entry.map_entry_value_field().kind();
            // The order of a hash map would make two exports of the same records differ.
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_unstable_by_key(|entry| entry.0);
            out.push(b'{');
            for (key, value) in entries {
                let name = key_text(key);
                write_name(out, &name)?;
                write_value(out, value, &kind, expected.field(&name))?;
            }
            out.push(b'}');
            Ok(())
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}

/// A well-known message that has no simpler form, such as a time outside of the calendar, keeps
/// its fields.
fn write_message(out: &mut Vec<u8>, message: &DynamicMessage, expected: &Expected) -> Written {
    let descriptor = message.descriptor();
    let known = WellKnown::of(&descriptor).filter(|_| message.unknown_fields().next().is_none());
    let text = match known {
        None => None,
        Some(WellKnown::Timestamp) => time(message),
        Some(WellKnown::Decimal) => decimal(message),
        Some(WellKnown::Wrapper | WellKnown::Json) => {
            let mut fields = descriptor.fields();
            return match fields.find(|it| !it.supports_presence() || message.has_field(it)) {
                Some(field) => {
                    write_value(out, &message.get_field(&field), &field.kind(), expected)
                }
                None => write(out, &()),
            };
        }
    };
    match text {
        Some(text) => write(out, &text),
        None => write_fields(out, message, expected),
    }
}

fn time(message: &DynamicMessage) -> Option<String> {
    let seconds = message.get_field_by_number(1)?.as_i64()?;
    let nanos = message.get_field_by_number(2)?.as_i32()?;
    let time = DateTime::from_timestamp(seconds, nanos.try_into().ok()?)?;
    Some(time.to_rfc3339_opts(SecondsFormat::AutoSi, true))
}

fn decimal(message: &DynamicMessage) -> Option<String> {
    let units = match &message.get_field_by_number(1)?.as_bytes()?[..] {
        [] => Decimal::new([0]).ok()?,
        bytes => Decimal::new(bytes).ok()?,
    };
    let scale = message.get_field_by_number(3)?.as_i32()?;
    let number = printable(BigDecimal::new(units.into(), scale.into())).ok()?;
    (scale.unsigned_abs() <= MAX_DECIMAL_SCALE).then(|| number.to_plain_string())
}
