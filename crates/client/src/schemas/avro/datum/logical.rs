//! Promotes single values, and keeps the meaning of times and decimals whose unit has changed.

use std::borrow::Cow;

use apache_avro::{Schema, Uuid, types::Value};

use super::Content;
use crate::schemas::avro::schema::{kind, text_of};

/// What a number counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::schemas::avro) struct Unit {
    quantity: &'static str,
    /// The digits after the decimal point.
    scale: usize,
}

impl Unit {
    pub(in crate::schemas::avro) fn of(schema: &Schema) -> Option<Self> {
        let (quantity, scale) = match schema {
            Schema::Date => ("date", 0),
            Schema::TimeMillis => ("time", 3),
            Schema::TimeMicros => ("time", 6),
            Schema::TimestampMillis => ("timestamp", 3),
            Schema::TimestampMicros => ("timestamp", 6),
            Schema::TimestampNanos => ("timestamp", 9),
            Schema::LocalTimestampMillis => ("local timestamp", 3),
            Schema::LocalTimestampMicros => ("local timestamp", 6),
            Schema::LocalTimestampNanos => ("local timestamp", 9),
            Schema::Decimal(it) => ("decimal", it.scale),
            _ => return None,
        };
        Some(Self { quantity, scale })
    }

    /// Returns the same amount in another unit, if that is exact.
    fn convert(self, number: i128, to: Self) -> Option<i128> {
        let factor = 10_i128.checked_pow(self.scale.abs_diff(to.scale).try_into().ok()?)?;
        match self.scale <= to.scale {
            _ if self.quantity != to.quantity => None,
            true => number.checked_mul(factor),
            false => (number % factor == 0).then(|| number / factor),
        }
    }
}

/// Returns a value without parts as a type to which its own can be promoted.
pub(super) fn convert<'a>(
    value: &'a Value,
    written: &Schema,
    wanted: &Schema,
) -> Result<Content<'a>, String> {
    let mut content = plain(value)?;
    if let (Some(from), Some(to)) = (Unit::of(written), Unit::of(wanted))
        && from != to
    {
        content = rescaled(&content, from, to).ok_or_else(|| {
            format!(
                "its {} with the scale {} has no exact value as the reader's {} with the scale {}",
                from.quantity, from.scale, to.quantity, to.scale
            )
        })?;
    }
    let is_uuid = matches!(wanted, Schema::Uuid(_));
    Ok(match (content, kind(wanted)) {
        (Content::Int(it), "long") => Content::Long(it.into()),
        (Content::Int(it), "float") => Content::Float(it as f32),
        (Content::Int(it), "double") => Content::Double(it.into()),
        (Content::Long(it), "float") => Content::Float(it as f32),
        (Content::Long(it), "double") => Content::Double(it as f64),
        (Content::Float(it), "double") => Content::Double(it.into()),
        (Content::Text(it), _) if is_uuid => Content::Uuid(it.parse().map_err(text_of)?),
        (Content::Text(it), "bytes") => Content::Bytes(it.into_owned().into_bytes().into()),
        (Content::Bytes(it), "string") if is_uuid => {
            Content::Uuid(Uuid::try_parse_ascii(&it).map_err(text_of)?)
        }
        (Content::Bytes(it), "string") => {
            Content::Text(String::from_utf8(it.into()).map_err(text_of)?.into())
        }
        (Content::Uuid(it), "bytes") if !is_uuid && kind(written) == "string" => {
            Content::Bytes(it.to_string().into_bytes().into())
        }
        (Content::Uuid(it), "bytes" | "fixed") if !is_uuid => {
            Content::Bytes(it.as_bytes().to_vec().into())
        }
        (Content::Uuid(it), "string") if !is_uuid => Content::Text(it.to_string().into()),
        (content, _) => content,
    })
}

fn plain(value: &Value) -> Result<Content<'_>, String> {
    Ok(match value {
        Value::Null => Content::Null,
        Value::Boolean(it) => Content::Boolean(*it),
        Value::Int(it) | Value::Date(it) | Value::TimeMillis(it) => Content::Int(*it),
        Value::Long(it)
        | Value::TimeMicros(it)
        | Value::TimestampMillis(it)
        | Value::TimestampMicros(it)
        | Value::TimestampNanos(it)
        | Value::LocalTimestampMillis(it)
        | Value::LocalTimestampMicros(it)
        | Value::LocalTimestampNanos(it) => Content::Long(*it),
        Value::Float(it) => Content::Float(*it),
        Value::Double(it) => Content::Double(*it),
        Value::Bytes(it) | Value::Fixed(_, it) => Content::Bytes(it.into()),
        Value::Decimal(it) => Content::Bytes(Cow::Owned(it.try_into().map_err(text_of)?)),
        Value::Duration(it) => Content::Bytes(<[u8; 12]>::from(it).to_vec().into()),
        Value::String(it) => Content::Text(it.into()),
        Value::Uuid(it) => Content::Uuid(*it),
        Value::BigDecimal(it) => Content::BigDecimal(it),
        Value::Enum(..) | Value::Union(..) | Value::Array(_) | Value::Map(_) | Value::Record(_) => {
            return Err("it does not have the type of its schema".into());
        }
    })
}

fn rescaled(content: &Content<'_>, from: Unit, to: Unit) -> Option<Content<'static>> {
    let long = |it: i64| Some(Content::Long(from.convert(it.into(), to)?.try_into().ok()?));
    match content {
        Content::Int(it) => long((*it).into()),
        Content::Long(it) => long(*it),
        // A decimal is a big-endian number in two's complement.
        Content::Bytes(bytes) => {
            let sign = -i128::from(bytes.first().is_some_and(|it| *it >= 0x80));
            let next = |sum: i128, &byte| sum.checked_mul(256)?.checked_add(i128::from(byte));
            let number = from.convert(bytes.iter().try_fold(sign, next)?, to)?;
            Some(Content::Bytes(number.to_be_bytes().to_vec().into()))
        }
        _ => None,
    }
}
