//! The resolution of Avro's specification: a writer's value as a reader's schema sees it.

mod logical;

use std::borrow::Cow;

use apache_avro::{
    BigDecimal, Schema, Uuid,
    schema::{DecimalSchema, InnerDecimalSchema, RecordField, RecordSchema, UuidSchema},
    types::Value,
};
use serde_json::Value as Json;

pub(super) use self::logical::Unit;
use super::schema::{Avro, answers_to, kind, label, text_of};

/// A value with its type in the reader's schema.
#[derive(Debug)]
pub(super) struct Datum<'a> {
    pub(super) schema: &'a Schema,
    /// The union of which the type is a branch.
    pub(super) union: Option<Branch<'a>>,
    pub(super) content: Content<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Branch<'a> {
    pub(super) all: &'a [Schema],
    pub(super) position: usize,
}

#[derive(Debug)]
pub(super) enum Content<'a> {
    Null,
    Boolean(bool),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    Bytes(Cow<'a, [u8]>),
    /// A string, or a symbol of an enum.
    Text(Cow<'a, str>),
    Uuid(Uuid),
    BigDecimal(&'a BigDecimal),
    Items(Vec<Datum<'a>>),
    /// The entries of a map, or the fields of a record.
    Members(Vec<Member<'a>>),
}

#[derive(Debug)]
pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) value: Datum<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Resolution<'a> {
    pub(super) writer: &'a Avro,
    pub(super) reader: &'a Avro,
}

impl<'a> Resolution<'a> {
    pub(super) fn of(
        self,
        value: &'a Value,
        written: &'a Schema,
        wanted: &'a Schema,
    ) -> Result<Datum<'a>, String> {
        let written = self.writer.definition(written);
        if let (Value::Union(position, value), Schema::Union(union)) = (value, written) {
            let branch = union.get_variant(*position as usize).map_err(text_of)?;
            return self.of(value, branch, wanted);
        }
        let mismatch = || {
            let (written, wanted) = (label(written), label(wanted));
            format!("it has the type {written}, which the reader's {wanted} cannot take")
        };
        let all = branches(wanted);
        let fits = all.iter().enumerate().filter_map(|(position, it)| {
            Some((distance(written, self.reader.definition(it))?, position))
        });
        let (_, position) = fits.min().ok_or_else(mismatch)?;
        let schema = self.reader.definition(&all[position]);
        Ok(Datum {
            schema,
            union: matches!(wanted, Schema::Union(_)).then_some(Branch { all, position }),
            content: self.content(value, written, schema)?,
        })
    }

    fn content(
        self,
        value: &'a Value,
        written: &'a Schema,
        wanted: &'a Schema,
    ) -> Result<Content<'a>, String> {
        Ok(match (value, written, wanted) {
            (Value::Array(items), Schema::Array(written), Schema::Array(wanted)) => {
                let item = |it| self.of(it, &written.items, &wanted.items);
                Content::Items(items.iter().map(item).collect::<Result<_, _>>()?)
            }
            (Value::Map(entries), Schema::Map(written), Schema::Map(wanted)) => {
                let entries = entries.iter().map(|(name, value)| {
                    let value = self.of(value, &written.types, &wanted.types)?;
                    Ok(Member { name, value })
                });
                Content::Members(entries.collect::<Result<_, String>>()?)
            }
            (Value::Record(values), Schema::Record(written), Schema::Record(wanted)) => {
                let fields = wanted.fields.iter().map(|field| {
                    let name = &field.name;
                    let value = match position_of(field, written) {
                        Some(at) => {
                            self.of(&values[at].1, &written.fields[at].schema, &field.schema)
                        }
                        None => default_of(field, self.reader),
                    };
                    let value = value.map_err(|problem| format!("field {name}: {problem}"))?;
                    Ok(Member { name, value })
                });
                Content::Members(fields.collect::<Result<_, String>>()?)
            }
            (Value::Enum(_, symbol), _, Schema::Enum(wanted)) => {
                let known = wanted.symbols.iter().find(|it| *it == symbol);
                let symbol = known.or(wanted.default.as_ref()).ok_or_else(|| {
                    format!("the reader's enum has neither the symbol {symbol} nor a default")
                })?;
                Content::Text(symbol.into())
            }
            _ => logical::convert(value, written, wanted)?,
        })
    }
}

fn branches(schema: &Schema) -> &[Schema] {
    match schema {
        Schema::Union(union) => union.variants(),
        _ => std::slice::from_ref(schema),
    }
}

/// Returns how well a reader's type takes a writer's type, if it does. The best is 0.
fn distance(written: &Schema, wanted: &Schema) -> Option<u8> {
    match (kind(written), kind(wanted), written.name()) {
        (old, new, Some(name)) if old == new && size(written) == size(wanted) => {
            match wanted.name()? {
                same if same == name => Some(0),
                same if same.name() == name.name() => Some(1),
                _ => answers_to(wanted, name).then_some(2),
            }
        }
        (old, new, None) if old == new => Some(0),
        ("int", "long" | "float" | "double", _)
        | ("long", "float" | "double", _)
        | ("float", "double", _)
        | ("string", "bytes", _)
        | ("bytes", "string", _) => Some(1),
        _ => None,
    }
}

fn size(schema: &Schema) -> Option<usize> {
    match schema {
        Schema::Fixed(fixed)
        | Schema::Duration(fixed)
        | Schema::Uuid(UuidSchema::Fixed(fixed))
        | Schema::Decimal(DecimalSchema {
            inner: InnerDecimalSchema::Fixed(fixed),
            ..
        }) => Some(fixed.size),
        _ => None,
    }
}

/// Returns the position of the writer's field that a reader's field takes.
pub(super) fn position_of(field: &RecordField, written: &RecordSchema) -> Option<usize> {
    // The record's own table also has the writer's aliases, which do not count.
    let mut names = [&field.name].into_iter().chain(&field.aliases);
    names.find_map(|name| written.fields.iter().position(|it| it.name == *name))
}

pub(super) fn default_of<'a>(field: &'a RecordField, avro: &'a Avro) -> Result<Datum<'a>, String> {
    let default = field.default.as_ref();
    let default = default.ok_or("the record lacks it, and the reader's schema has no default")?;
    from_json(default, &field.schema, avro)
        .ok_or_else(|| format!("its default {default} is invalid"))
}

fn from_json<'a>(json: &'a Json, wanted: &'a Schema, avro: &'a Avro) -> Option<Datum<'a>> {
    let all = branches(wanted);
    all.iter().enumerate().find_map(|(position, schema)| {
        let schema = avro.definition(schema);
        Some(Datum {
            schema,
            union: matches!(wanted, Schema::Union(_)).then_some(Branch { all, position }),
            content: content_from_json(json, schema, avro)?,
        })
    })
}

fn content_from_json<'a>(
    json: &'a Json,
    schema: &'a Schema,
    avro: &'a Avro,
) -> Option<Content<'a>> {
    Some(match (json, schema) {
        (Json::Array(items), Schema::Array(array)) => {
            let items = items.iter().map(|it| from_json(it, &array.items, avro));
            Content::Items(items.collect::<Option<_>>()?)
        }
        (Json::Object(entries), Schema::Map(map)) => {
            let entries = entries.iter().map(|(name, value)| {
                from_json(value, &map.types, avro).map(|value| Member { name, value })
            });
            Content::Members(entries.collect::<Option<_>>()?)
        }
        (Json::Object(values), Schema::Record(record)) => {
            let fields = record.fields.iter().map(|field| {
                let name = &field.name;
                let json = values.get(name).or(field.default.as_ref())?;
                from_json(json, &field.schema, avro).map(|value| Member { name, value })
            });
            Content::Members(fields.collect::<Option<_>>()?)
        }
        (Json::String(symbol), Schema::Enum(it)) if it.symbols.contains(symbol) => {
            Content::Text(symbol.into())
        }
        (Json::String(text), Schema::Uuid(UuidSchema::String)) => Content::Uuid(text.parse().ok()?),
        _ => match (json, kind(schema)) {
            (Json::Null, "null") => Content::Null,
            (Json::Bool(value), "boolean") => Content::Boolean(*value),
            (Json::Number(it), "int") => Content::Int(it.as_i64()?.try_into().ok()?),
            (Json::Number(it), "long") => Content::Long(it.as_i64()?),
            (Json::Number(it), "float") => Content::Float(it.as_f64()? as f32),
            (Json::Number(it), "double") => Content::Double(it.as_f64()?),
            (Json::String(text), "float") => Content::Float(text.parse().ok()?),
            (Json::String(text), "double") => Content::Double(text.parse().ok()?),
            (Json::String(text), "string") => Content::Text(text.into()),
            // Each character stands for one byte.
            (Json::String(text), "bytes" | "fixed") => {
                let bytes = text.chars().map(|it| u8::try_from(it).ok());
                Content::Bytes(bytes.collect::<Option<Vec<_>>>()?.into())
            }
            _ => return None,
        },
    })
}
