//! Gives a resolved value to serde, which finds fields, branches and symbols by their names.

mod variants;

use std::fmt::Display;

use apache_avro::{
    BigDecimal, Schema, schema::RecordSchema, types::Value, util, writer::datum::GenericDatumWriter,
};
use prost::encoding::decode_varint;
use serde::{
    Deserializer,
    de::{
        self, DeserializeOwned, Error as _, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};

use super::{
    datum::{Content, Datum, Member},
    history::{History, Substitute},
};

#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("the type has two names of its field {0}")]
    DuplicateField(&'static str),
    #[error(
        "the type has no variant {name}, only {}: add it, or give one the name with \
         #[serde(rename = \"{name}\")]",
        variants.join(", ")
    )]
    UnknownVariant {
        name: String,
        variants: &'static [&'static str],
    },
    #[error("{0}")]
    Other(String),
}

impl de::Error for Mismatch {
    fn custom<T: Display>(message: T) -> Self {
        Self::Other(message.to_string())
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::DuplicateField(field)
    }

    fn unknown_variant(name: &str, variants: &'static [&'static str]) -> Self {
        let name = name.to_owned();
        Self::UnknownVariant { name, variants }
    }
}

/// What is known about the program's type. Serde tells some of it only through errors.
#[derive(Debug)]
struct Knowledge<'a> {
    history: &'a History,
    /// The fields that the type finds itself, with `#[serde(alias)]`.
    aliased: Vec<&'static str>,
    /// The names of branches that it takes neither as a variant nor with `#[serde(other)]`.
    refused: Vec<String>,
}

pub(super) fn read<T: DeserializeOwned>(datum: &Datum<'_>, history: &History) -> Result<T, String> {
    let mut known = Knowledge {
        history,
        aliased: Vec::new(),
        refused: Vec::new(),
    };
    loop {
        match T::deserialize(Typed::new(datum, &known)) {
            Err(Mismatch::DuplicateField(name)) if !known.aliased.contains(&name) => {
                known.aliased.push(name);
            }
            Err(Mismatch::UnknownVariant { name, .. }) if !known.refused.contains(&name) => {
                known.refused.push(name);
            }
            result => return result.map_err(|it| it.to_string()),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Typed<'a> {
    datum: &'a Datum<'a>,
    known: &'a Knowledge<'a>,
    /// Whether only its position has chosen the variant that reads this value.
    is_guessed: bool,
}

impl<'a> Typed<'a> {
    fn new(datum: &'a Datum<'a>, known: &'a Knowledge<'a>) -> Self {
        Self {
            datum,
            known,
            is_guessed: false,
        }
    }

    fn visit_members<'de, V: Visitor<'de>>(
        self,
        members: impl Iterator<Item = (&'a str, &'a Datum<'a>)>,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        let members = members.map(|(name, value)| (name, Typed::new(value, self.known)));
        visitor.visit_map(MapDeserializer::new(members))
    }

    fn visit_record<'de, V: Visitor<'de>>(
        self,
        record: &'a RecordSchema,
        members: &'a [Member<'a>],
        wanted: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        let history = self.known.history;
        let substitutes: Vec<_> = wanted
            .iter()
            .filter(|name| !members.iter().any(|it| it.name == **name))
            .filter(|name| !self.known.aliased.contains(name))
            .filter_map(|&name| Some((name, history.substitute(record, name)?)))
            .collect();
        let is_renamed = |position| {
            let mut all = substitutes.iter();
            all.any(|(_, it)| matches!(it, Substitute::Renamed(at) if *at == position))
        };
        for (position, Member { name, .. }) in members.iter().enumerate() {
            if history.has_several_units(record, name)
                && (wanted.contains(name) || is_renamed(position))
            {
                return Err(Mismatch::custom(format_args!(
                    "the field {name} has different units in the versions of its subject: give \
                     the reader the schema of the type, with SchemaReader::with_schema"
                )));
            }
        }
        let own = members.iter().enumerate();
        let own = own.filter(|(at, it)| !is_renamed(*at) || wanted.contains(&it.name));
        let supplied = substitutes.iter().map(|(name, it)| match it {
            Substitute::Renamed(position) => (*name, &members[*position].value),
            Substitute::Default(value) => (*name, value),
        });
        let all = own.map(|(_, it)| (it.name, &it.value)).chain(supplied);
        Typed::visit_members(self, all, visitor)
    }
}

impl<'de> IntoDeserializer<'de, Mismatch> for Typed<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Methods whose visitors convert the value themselves. The text is the type that they ask for.
macro_rules! any {
    ($($method:ident $kind:literal)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
            variants::confirm_kind(self, $kind)?;
            self.deserialize_any(visitor)
        }
    )*};
}

/// The library's writer stores a number that does not fit a long as a little-endian `fixed`.
macro_rules! wide {
    ($($method:ident $visit:ident $type:ty,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
            match (&self.datum.content, self.datum.schema) {
                (Content::Bytes(bytes), Schema::Fixed(_)) => {
                    let bytes = bytes.as_ref().try_into().map_err(Mismatch::custom)?;
                    visitor.$visit(<$type>::from_le_bytes(bytes))
                }
                _ => self.deserialize_i64(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for Typed<'_> {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match &self.datum.content {
            Content::Null => visitor.visit_unit(),
            Content::Boolean(it) => visitor.visit_bool(*it),
            Content::Int(it) => visitor.visit_i32(*it),
            Content::Long(it) => visitor.visit_i64(*it),
            Content::Float(it) => visitor.visit_f32(*it),
            Content::Double(it) => visitor.visit_f64(*it),
            Content::Bytes(it) => visitor.visit_bytes(it),
            Content::Text(it) => visitor.visit_str(it),
            Content::Uuid(it) => visitor.visit_string(it.to_string()),
            Content::BigDecimal(it) => visitor.visit_string(it.to_plain_string()),
            Content::Items(items) => {
                let items = items.iter().map(|it| Typed::new(it, self.known));
                SeqDeserializer::new(items).deserialize_any(visitor)
            }
            Content::Members(members) => {
                self.visit_members(members.iter().map(|it| (it.name, &it.value)), visitor)
            }
        }
    }

    any! {
        deserialize_bool "boolean" deserialize_unit "null" deserialize_map "map"
        deserialize_i8 "int" deserialize_i16 "int" deserialize_i32 "int" deserialize_i64 "long"
        deserialize_u8 "int" deserialize_u16 "int" deserialize_u32 "long"
        deserialize_f32 "float" deserialize_f64 "double" deserialize_char "string"
        deserialize_str "string" deserialize_string "string" deserialize_identifier "string"
    }

    wide! {
        deserialize_u64 visit_u64 u64,
        deserialize_u128 visit_u128 u128,
        deserialize_i128 visit_i128 i128,
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        variants::confirm_kind(self, "bytes")?;
        match &self.datum.content {
            Content::Text(it) => visitor.visit_bytes(it.as_bytes()),
            Content::Uuid(it) => visitor.visit_bytes(it.as_bytes()),
            Content::BigDecimal(it) => visitor.visit_byte_buf(bytes_of(it)?),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.datum.content {
            Content::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        variants::confirm_name(self, name)?;
        match self.datum.schema {
            Schema::Record(_) => visitor.visit_unit(),
            _ => self.deserialize_unit(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        variants::confirm_kind(self, "array")?;
        match &self.datum.content {
            Content::Null => visitor.visit_seq(SeqDeserializer::new([(); 0].into_iter())),
            Content::Bytes(it) => SeqDeserializer::new(it.iter().copied()).deserialize_any(visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        variants::confirm_name(self, name)?;
        match (self.datum.schema, &self.datum.content) {
            (Schema::Record(record), Content::Members(members)) => {
                self.visit_record(record, members, fields, visitor)
            }
            // Serde would take the items of an array as fields, by their positions.
            (_, Content::Items(_)) => Err(Mismatch::invalid_type(de::Unexpected::Seq, &visitor)),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        variants::confirm_name(self, name)?;
        visitor.visit_enum(variants::choose(self, variants))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        visitor.visit_unit()
    }

    /// The answer must be that of the library's writer. This call returns it, and sets its default.
    fn is_human_readable(&self) -> bool {
        util::set_serde_human_readable(util::DEFAULT_SERDE_HUMAN_READABLE)
    }
}

/// Returns the bytes that the library's `serde::bigdecimal` reads.
fn bytes_of(decimal: &BigDecimal) -> Result<Vec<u8>, Mismatch> {
    let writer = GenericDatumWriter::builder(&Schema::BigDecimal).build();
    let framed = writer.and_then(|it| it.write_value_to_vec(Value::BigDecimal(decimal.clone())));
    let framed = framed.map_err(Mismatch::custom)?;
    let mut bytes = &framed[..];
    decode_varint(&mut bytes).map_err(Mismatch::custom)?;
    Ok(bytes.to_vec())
}
