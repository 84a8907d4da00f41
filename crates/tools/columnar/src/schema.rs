//! The columns into which the values of records are decoded, and their notation in JSON.

use std::{collections::HashSet, fmt, str::FromStr};

use quipu_decode::outline::Outline;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, SeqAccess, Visitor},
};

use crate::{lineage::Lineage, names::column_names, rules::Rules};

/// The most columns that a schema can have, counting each field of a nested object.
pub(crate) const MAX_COLUMNS: usize = 1000;
/// The most levels of objects and arrays in a column. Parquet's writer recurses for each level.
const MAX_LEVELS: usize = 16;
/// The most digits that Arrow's 128-bit decimals hold.
pub(crate) const MAX_PRECISION: u8 = 38;

/// The scale of a decimal that replaces a float. The other digits hold each integer.
const FLOAT_SCALE: u8 = 18;

/// The fields of a value that have a column, in order. Each column is nullable.
///
/// In JSON, a schema looks like a record that has types in place of its values:
///
/// ```
/// let text = r#"{"id":"integer","address":{"city":"string"},"tags":["string"]}"#;
/// let schema: quipu_columnar::Schema = serde_json::from_str(text)?;
/// assert_eq!(serde_json::to_string(&schema)?, text);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    pub(crate) fields: Fields,
    /// It is not a part of the notation in JSON.
    pub lineage: Lineage,
    /// They are not a part of the notation in JSON.
    pub rules: Rules,
}

pub(crate) type Fields = Vec<(String, Type)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Scalar(Scalar),
    List(Box<Type>),
    /// There is at least one field, because Parquet cannot store an empty group.
    Struct(Fields),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scalar {
    /// The field has had no value yet. Its column has the type of text.
    Null,
    Boolean,
    Integer,
    Float,
    String,
    Bytes,
    Json,
    Timestamp,
    Date,
    Decimal {
        precision: u8,
        scale: u8,
    },
}

/// The error for a schema that removes, renames or nests a column of an earlier schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "column {column:?} has the type {earlier}, and a new schema must keep it, with its name and its nesting"
)]
pub struct IncompatibleSchema {
    column: String,
    earlier: String,
}

impl Schema {
    /// Checks that this schema has each column of `earlier`, with the same name and nesting.
    ///
    /// # Errors
    /// Returns the first column that is missing or differs.
    pub fn check_extends(&self, earlier: &Self) -> Result<(), IncompatibleSchema> {
        let mut fields = earlier.fields.iter();
        match fields.find(|field| !extends(&self.fields, &earlier.fields, field, true)) {
            None => Ok(()),
            Some((column, earlier)) => Err(IncompatibleSchema {
                column: column.clone(),
                earlier: serde_json::json!(earlier).to_string(),
            }),
        }
    }
}

/// Returns whether `fields` have an earlier column. Its objects can have gained fields.
fn extends(
    fields: &Fields,
    all: &Fields,
    (name, earlier): &(String, Type),
    is_table: bool,
) -> bool {
    let column = |fields: &Fields| {
        let at = fields.iter().position(|it| it.0 == *name)?;
        Some(column_names(fields, is_table).swap_remove(at))
    };
    let mut same = fields.iter().filter(|it| it.0 == *name);
    same.any(|it| it.1.extends(earlier))
        && (fields.starts_with(all) || column(fields) == column(all))
}

impl Type {
    fn extends(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::List(item), Self::List(earlier)) => item.extends(earlier),
            (Self::Struct(fields), Self::Struct(earlier)) => {
                earlier.iter().all(|it| extends(fields, earlier, it, false))
            }
            (_, Self::Scalar(Scalar::Null)) | (Self::Scalar(_), Self::Scalar(_)) => true,
            _ => false,
        }
    }

    fn levels(&self) -> usize {
        match self {
            Self::Scalar(_) => 0,
            Self::List(item) => 1 + item.levels(),
            Self::Struct(fields) => {
                let levels = fields.iter().map(|(_, field)| field.levels());
                1 + levels.max().unwrap_or(0)
            }
        }
    }

    /// Returns the number of columns that store this type.
    pub(crate) fn width(&self) -> usize {
        match self {
            Self::Scalar(_) => 1,
            Self::List(item) => item.width(),
            Self::Struct(fields) => fields.iter().map(|(_, field)| field.width()).sum(),
        }
    }
}

/// Prints the name of a scalar, or else the kind of the type.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(scalar) => scalar.fmt(f),
            Self::List(_) => f.write_str("list"),
            Self::Struct(_) => f.write_str("object"),
        }
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Float => "float",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Json => "json",
            Self::Timestamp => "timestamp",
            Self::Date => "date",
            Self::Decimal { precision, scale } => return write!(f, "decimal({precision},{scale})"),
        })
    }
}

impl FromStr for Scalar {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let decimal = || {
            let arguments = text.strip_prefix("decimal(")?.strip_suffix(')')?;
            let (precision, scale) = arguments.split_once(',')?;
            Self::decimal(precision.trim().parse().ok()?, scale.trim().parse().ok()?)
        };
        Ok(match text {
            "null" => Self::Null,
            "boolean" => Self::Boolean,
            "integer" => Self::Integer,
            "float" => Self::Float,
            "string" => Self::String,
            "bytes" => Self::Bytes,
            "json" => Self::Json,
            "timestamp" => Self::Timestamp,
            "date" => Self::Date,
            _ => decimal().ok_or_else(|| {
                format!(
                    "{text:?} is not a type: use boolean, integer, float, string, bytes, json, timestamp, date, or decimal(P,S) with S <= P <= {MAX_PRECISION}"
                )
            })?,
        })
    }
}

impl Scalar {
    /// Returns the column for a type that is neither an array nor an object.
    pub(crate) fn of(outline: &Outline) -> Self {
        match outline {
            Outline::Boolean => Self::Boolean,
            Outline::Integer => Self::Integer,
            Outline::Float => Self::Float,
            Outline::Text | Outline::Digits => Self::String,
            Outline::Bytes => Self::Bytes,
            Outline::Timestamp => Self::Timestamp,
            Outline::Date => Self::Date,
            Outline::Decimal { precision, scale } => {
                Self::decimal(*precision, *scale).unwrap_or(Self::String)
            }
            Outline::Coded(coded) => Self::of(&coded.meaning()),
            _ => Self::Json,
        }
    }

    /// Returns the narrowest type that holds the values of both, unless that is JSON text.
    pub(crate) fn common(self, other: Self) -> Option<Self> {
        let digits = |it: Self| match it {
            Self::Integer => Some((19, 0)),
            Self::Decimal { precision, scale } => Some((precision - scale, scale)),
            _ => None,
        };
        match (self, other) {
            _ if self == other => Some(self),
            (Self::Integer, Self::Float) | (Self::Float, Self::Integer) => Some(Self::Float),
            // Avro lets a field change between these types.
            (Self::String, Self::Bytes) | (Self::Bytes, Self::String) => Some(Self::Bytes),
            _ => {
                let (own, other) = (digits(self)?, digits(other)?);
                let scale = own.1.max(other.1);
                Self::decimal((own.0.max(other.0) + scale).into(), scale.into())
            }
        }
    }

    /// Like [`Self::common`], but two types of numbers always have the largest decimal, which can
    /// lack room for some of their values.
    pub(crate) fn wider(self, other: Self) -> Option<Self> {
        let scale = |it: Self| match it {
            Self::Integer => Some(0),
            Self::Float => Some(FLOAT_SCALE),
            Self::Decimal { scale, .. } => Some(scale),
            _ => None,
        };
        match (self, other) {
            (Self::Date, Self::Timestamp) | (Self::Timestamp, Self::Date) => Some(Self::Timestamp),
            _ => self
                .common(other)
                .or_else(|| Some(Self::largest_decimal(scale(self)?.max(scale(other)?)))),
        }
    }

    /// The type for integers and floats together, if a float lacks digits for the integers.
    pub(crate) const EXACT_NUMBER: Self = Self::largest_decimal(FLOAT_SCALE);

    pub(crate) const fn largest_decimal(scale: u8) -> Self {
        let precision = MAX_PRECISION;
        Self::Decimal { precision, scale }
    }

    pub(crate) fn is_number(self) -> bool {
        matches!(self, Self::Integer | Self::Float | Self::Decimal { .. })
    }

    /// Returns `None` if Arrow has no such decimal.
    pub(crate) fn decimal(precision: usize, scale: usize) -> Option<Self> {
        let (precision, scale) = (u8::try_from(precision).ok()?, u8::try_from(scale).ok()?);
        ((1..=MAX_PRECISION).contains(&precision) && scale <= precision)
            .then_some(Self::Decimal { precision, scale })
    }
}

impl Serialize for Schema {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.fields.iter().map(|(name, field)| (name, field)))
    }
}

impl Serialize for Type {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Scalar(scalar) => serializer.collect_str(scalar),
            Self::List(item) => serializer.collect_seq([item]),
            Self::Struct(fields) => {
                serializer.collect_map(fields.iter().map(|(name, field)| (name, field)))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Schema {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = deserializer.deserialize_map(FieldsVisitor)?;
        if fields.iter().map(|(_, field)| field.width()).sum::<usize>() > MAX_COLUMNS {
            return Err(de::Error::custom(format_args!(
                "the schema has more than {MAX_COLUMNS} columns: give large objects the type json"
            )));
        }
        if fields.iter().any(|(_, field)| field.levels() > MAX_LEVELS) {
            return Err(de::Error::custom(format_args!(
                "the schema has more than {MAX_LEVELS} levels: give deep objects the type json"
            )));
        }
        Ok(Self {
            fields,
            ..Self::default()
        })
    }
}

impl<'de> Deserialize<'de> for Type {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TypeVisitor)
    }
}

/// Reads an object in the order of its fields, which a map would lose.
struct FieldsVisitor;

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with a type for each field")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let fields = std::iter::from_fn(|| map.next_entry().transpose());
        let fields = fields.collect::<Result<Fields, _>>()?;
        let mut names = HashSet::new();
        if let Some((name, _)) = fields.iter().find(|it| !names.insert(&it.0)) {
            return Err(de::Error::custom(format_args!(
                "the field {name:?} is named twice"
            )));
        }
        Ok(fields)
    }
}

struct TypeVisitor;

impl<'de> Visitor<'de> for TypeVisitor {
    type Value = Type;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a type, an object of types, or an array with one type")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Type, E> {
        text.parse().map(Type::Scalar).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Type, A::Error> {
        match (items.next_element()?, items.next_element::<Type>()?) {
            (Some(item), None) => Ok(Type::List(item)),
            _ => Err(de::Error::custom("an array must contain exactly one type")),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Type, A::Error> {
        let fields = FieldsVisitor.visit_map(map)?;
        if fields.is_empty() {
            return Err(de::Error::custom(
                "a nested object has no fields: give it the type json",
            ));
        }
        Ok(Type::Struct(fields))
    }
}
