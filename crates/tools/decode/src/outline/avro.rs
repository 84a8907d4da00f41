//! The outline of an Avro schema.

use apache_avro::schema::{Name, NamesRef, RecordField, RecordSchema, Schema};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;

use super::{Coded, Field, MAX_DEPTH, MAX_EXPANDED_FIELDS, Outline, Record, connect};
use crate::{
    avro::AvroSchema,
    json::{RECORD_TYPE, definition, is_tagged},
    lenient,
};

pub(crate) fn outline(schema: &AvroSchema) -> Outline {
    let Ok(resolved) = schema.resolve() else {
        return Outline::Json;
    };
    let mut walk = Walk {
        names: resolved.get_names(),
        parents: Vec::new(),
        fields_left: MAX_EXPANDED_FIELDS,
    };
    walk.value(schema.root(), "", 0)
}

struct Walk<'a> {
    names: &'a NamesRef<'a>,
    /// The records that contain the current one.
    parents: Vec<&'a Name>,
    fields_left: usize,
}

impl<'a> Walk<'a> {
    /// `meaning` is the name that Kafka Connect has given to the type.
    fn value(&mut self, schema: &'a Schema, meaning: &str, depth: usize) -> Outline {
        match definition(schema, self.names) {
            Schema::Union(union) => Outline::union(union.variants().iter().map(|variant| {
                let mut branch = self.value(variant, meaning, depth);
                if let (Outline::Record(outline), Schema::Record(record)) =
                    (&mut branch, definition(variant, self.names))
                    && is_tagged(record, union.variants(), self.names)
                {
                    outline
                        .fields
                        .insert(0, Field::new(RECORD_TYPE, Outline::Text));
                }
                branch
            })),
            Schema::Array(array) if depth < MAX_DEPTH => {
                Outline::List(Box::new(self.value(&array.items, meaning, depth + 1)))
            }
            Schema::Record(record)
                if depth > 0 && record.name.fullname(None) == connect::SCALED_UNITS =>
            {
                Outline::Coded(Coded::ScaledUnits)
            }
            Schema::Record(record)
                if (depth == 0 || self.fields_left > 0)
                    && depth < MAX_DEPTH
                    && !self.parents.contains(&&record.name) =>
            {
                Outline::Record(self.record(record, depth + 1))
            }
            other => {
                let stored = scalar(other);
                connect::named(meaning, &stored).unwrap_or(stored)
            }
        }
    }

    fn record(&mut self, record: &'a RecordSchema, depth: usize) -> Record {
        self.parents.push(&record.name);
        self.fields_left = self.fields_left.saturating_sub(record.fields.len());
        let fields = record.fields.iter().map(|field| {
            let attribute = |name| field.custom_attributes.get(name);
            let meaning = attribute(lenient::MEANING).and_then(Value::as_str);
            let outline = self.value(&field.schema, meaning.unwrap_or_default(), depth);
            let aliases = attribute(lenient::ALIASES).and_then(Value::as_array);
            let aliases = aliases.into_iter().flatten().filter_map(Value::as_str);
            Field {
                aliases: aliases.map(str::to_owned).collect(),
                default: self.default(field),
                ..Field::new(&field.name, outline)
            }
        });
        let fields = fields.collect();
        self.parents.pop();
        let name = record.name.fullname(None);
        Record { name, fields }
    }

    /// Returns the default of a field as decoding would write that value.
    fn default(&self, field: &'a RecordField) -> Option<String> {
        let json = field.custom_attributes.get(lenient::DEFAULT)?.as_str()?;
        let schema = match &field.schema {
            Schema::Union(union) => union
                .variants()
                .iter()
                .find(|it| !matches!(it, Schema::Null))?,
            single => single,
        };
        // A default has one character for each byte.
        let base64 = || {
            let text: String = serde_json::from_str(json).ok()?;
            let bytes: Vec<_> = text.chars().map(|it| it as u8).collect();
            Some(format!("\"{}\"", BASE64_STANDARD.encode(bytes)))
        };
        let text = match definition(schema, self.names) {
            Schema::Date => Coded::Days.to_text(json),
            Schema::TimestampMillis => Coded::Instant(1000).to_text(json),
            Schema::TimestampMicros => Coded::Instant(1_000_000).to_text(json),
            Schema::TimestampNanos => Coded::Instant(1_000_000_000).to_text(json),
            Schema::Decimal(decimal) => {
                let (precision, scale) = (decimal.precision.get(), decimal.scale);
                Coded::Units { precision, scale }.to_text(&base64()?)
            }
            Schema::Bytes | Schema::Fixed(_) => return base64(),
            _ => return Some(json.to_owned()),
        };
        Some(format!("\"{}\"", text?))
    }
}

fn scalar(schema: &Schema) -> Outline {
    match schema {
        Schema::Null => Outline::Null,
        Schema::Boolean => Outline::Boolean,
        Schema::Int | Schema::Long | Schema::TimeMillis | Schema::TimeMicros => Outline::Integer,
        // A local time has no zone, so it is not an instant.
        Schema::LocalTimestampMillis
        | Schema::LocalTimestampMicros
        | Schema::LocalTimestampNanos => Outline::Integer,
        Schema::Float | Schema::Double => Outline::Float,
        Schema::String | Schema::Enum(_) | Schema::Uuid(_) => Outline::Text,
        Schema::BigDecimal => Outline::Digits,
        Schema::Bytes | Schema::Fixed(_) => Outline::Bytes,
        Schema::TimestampMillis | Schema::TimestampMicros | Schema::TimestampNanos => {
            Outline::Timestamp
        }
        Schema::Date => Outline::Date,
        Schema::Decimal(decimal) => Outline::Decimal {
            precision: decimal.precision.get(),
            scale: decimal.scale,
        },
        _ => Outline::Json,
    }
}
