//! Converts Avro records to JSON, and Avro schemas to column types. Avro thereby shares the rules
//! of JSON for fields that are new or have changed their type.

use std::{error::Error, io::Write};

use apache_avro::{
    BigDecimal,
    error::Details,
    reader::datum::GenericDatumReader,
    schema::{Name, NamesRef, RecordSchema, ResolvedSchema, Schema},
    types::Value,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, NaiveDate, SecondsFormat, Utc};
use serde::Serialize;

use crate::{
    schema::Scalar,
    shape::{Members, Shape},
};

/// The memory that the decoded form of one record can take. A few bytes can claim any length.
const MAX_RECORD_BYTES: usize = 64 << 20;
/// A short schema can use its named types so often that it expands to billions of fields.
const MAX_EXPANDED_FIELDS: usize = 10_000;
/// The time to print a decimal grows with the square of its length.
const MAX_DECIMAL_BITS: u64 = 4096;

/// The schema with which Avro records were written.
#[derive(Debug)]
pub struct AvroSchema {
    root: Schema,
    references: Vec<Schema>,
}

/// The error for text that is not an Avro schema, or that describes another type than a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not the schema of an Avro record: {0}")]
pub struct InvalidAvroSchema(String);

impl AvroSchema {
    /// Parses a schema. `references` define the named types that it uses without defining them.
    /// Each of them must come after the schemas that it uses itself.
    ///
    /// # Errors
    /// Returns an error if a schema is invalid or a type is not defined. The schema must describe a
    /// record or a union of records.
    pub fn parse(text: &str, references: &[String]) -> Result<Self, InvalidAvroSchema> {
        apache_avro::util::max_allocation_bytes(MAX_RECORD_BYTES);
        let invalid = |error: apache_avro::Error| InvalidAvroSchema(error.to_string());
        let (root, references) = Schema::parse_str_with_list(text, references).map_err(invalid)?;
        let schema = Self { root, references };
        let resolved = schema.resolve().map_err(invalid)?;
        if schema.records(resolved.get_names()).next().is_none() {
            return Err(InvalidAvroSchema("it describes another type".into()));
        }
        Ok(schema)
    }

    /// Appends a record to `out` as JSON.
    pub(crate) fn to_json(&self, data: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let mut convert = || -> Result<(), Box<dyn Error>> {
            let resolved = self.resolve()?;
            let names = resolved.get_names().clone();
            let mut rest = data;
            let value = GenericDatumReader::builder(&self.root)
                .resolved_writer_schemata(resolved)
                .build()?
                .read_value(&mut rest)
                .map_err(|error| match error.details() {
                    Details::MemoryAllocation { .. } => "it needs more than 64 MiB".to_owned(),
                    Details::DecodeRecursionLimit { .. } => "it is nested too deeply".to_owned(),
                    _ => error.to_string(),
                })?;
            if !rest.is_empty() {
                return Err(format!("{} bytes follow the record", rest.len()).into());
            }
            write_json(out, value, &self.root, &names)
        };
        convert().map_err(|error| error.to_string())
    }

    /// Adds the fields of the record to the members of a table.
    pub(crate) fn describe(&self, members: &mut Members) {
        // `parse` has resolved the same schemas.
        let Ok(resolved) = self.resolve() else { return };
        let names = resolved.get_names();
        let mut walk = Walk {
            names,
            parents: Vec::new(),
            fields_left: MAX_EXPANDED_FIELDS,
        };
        for record in self.records(names) {
            walk.record(members, record, 0);
        }
    }

    fn resolve(&self) -> Result<ResolvedSchema<'_>, apache_avro::Error> {
        ResolvedSchema::new_with_schemata(self.references.iter().chain([&self.root]).collect())
    }

    /// Returns the records that a value can be. A topic with several event types has a union.
    fn records<'a>(&'a self, names: &'a NamesRef<'a>) -> impl Iterator<Item = &'a RecordSchema> {
        let variants = match &self.root {
            Schema::Union(union) => union.variants(),
            root => std::slice::from_ref(root),
        };
        variants
            .iter()
            .filter_map(|variant| match definition(variant, names) {
                Schema::Record(record) => Some(record),
                _ => None,
            })
    }
}

fn definition<'a>(schema: &'a Schema, names: &NamesRef<'a>) -> &'a Schema {
    match schema {
        Schema::Ref { name } => names.get(name).copied().unwrap_or(schema),
        _ => schema,
    }
}

/// Adds the types of a schema to shapes.
struct Walk<'a> {
    names: &'a NamesRef<'a>,
    /// The records that contain the current one.
    parents: Vec<&'a Name>,
    fields_left: usize,
}

impl<'a> Walk<'a> {
    fn record(&mut self, members: &mut Members, record: &'a RecordSchema, depth: usize) {
        self.parents.push(&record.name);
        self.fields_left = self.fields_left.saturating_sub(record.fields.len());
        for field in &record.fields {
            if let Some(shape) = members.entry(&field.name) {
                self.value(shape, &field.schema, depth);
            }
        }
        self.parents.pop();
    }

    fn value(&mut self, shape: &mut Shape, schema: &'a Schema, depth: usize) {
        match definition(schema, self.names) {
            Schema::Null => {}
            Schema::Union(union) => {
                for variant in union.variants() {
                    self.value(shape, variant, depth);
                }
            }
            Schema::Array(array) => {
                if let Some(item) = shape.add_list(depth) {
                    self.value(item, &array.items, depth + 1);
                }
            }
            Schema::Record(record)
                if self.fields_left > 0 && !self.parents.contains(&&record.name) =>
            {
                if let Some(members) = shape.add_object(depth) {
                    self.record(members, record, depth + 1);
                }
            }
            other => shape.add_scalar(scalar_type(other)),
        }
    }
}

fn scalar_type(schema: &Schema) -> Scalar {
    match schema {
        Schema::Boolean => Scalar::Boolean,
        Schema::Int | Schema::Long | Schema::TimeMillis | Schema::TimeMicros => Scalar::Integer,
        // A local time has no zone, so it is not an instant.
        Schema::LocalTimestampMillis
        | Schema::LocalTimestampMicros
        | Schema::LocalTimestampNanos => Scalar::Integer,
        Schema::Float | Schema::Double => Scalar::Float,
        Schema::String | Schema::Enum(_) | Schema::Uuid(_) | Schema::BigDecimal => Scalar::String,
        Schema::Bytes | Schema::Fixed(_) => Scalar::Bytes,
        Schema::TimestampMillis | Schema::TimestampMicros | Schema::TimestampNanos => {
            Scalar::Timestamp
        }
        Schema::Date => Scalar::Date,
        Schema::Decimal(decimal) => {
            Scalar::decimal(decimal.precision.get(), decimal.scale).unwrap_or(Scalar::String)
        }
        _ => Scalar::Json,
    }
}

fn write_json(
    out: &mut Vec<u8>,
    value: Value,
    schema: &Schema,
    names: &NamesRef<'_>,
) -> Result<(), Box<dyn Error>> {
    match (value, definition(schema, names)) {
        (Value::Union(index, value), Schema::Union(union)) => {
            write_json(out, *value, union.get_variant(index as usize)?, names)
        }
        (Value::Record(fields), Schema::Record(record)) => {
            let schemas = record.fields.iter().map(|field| &field.schema);
            write_object(out, fields.into_iter().zip(schemas), names)
        }
        (Value::Map(entries), Schema::Map(map)) => {
            // The order of a hash map would make two exports of the same records differ.
            let mut entries: Vec<_> = entries.into_iter().collect();
            entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            let entries = entries.into_iter().map(|entry| (entry, &*map.types));
            write_object(out, entries, names)
        }
        (Value::Array(items), Schema::Array(array)) => {
            out.push(b'[');
            for (index, item) in items.into_iter().enumerate() {
                out.extend((index > 0).then_some(b','));
                write_json(out, item, &array.items, names)?;
            }
            out.push(b']');
            Ok(())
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
    names: &NamesRef<'_>,
) -> Result<(), Box<dyn Error>> {
    out.push(b'{');
    for (index, ((name, value), schema)) in members.enumerate() {
        out.extend((index > 0).then_some(b','));
        write(out, &name)?;
        out.push(b':');
        write_json(out, value, schema, names)?;
    }
    out.push(b'}');
    Ok(())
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
        Value::Bytes(bytes) | Value::Fixed(_, bytes) => write(out, &BASE64_STANDARD.encode(bytes)),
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
        | Value::Array(_)
        | Value::Map(_)
        | Value::Record(_)
        | Value::Decimal(_) => Err("a named type is not defined".into()),
    }
}

fn write(out: &mut Vec<u8>, value: &impl Serialize) -> Result<(), Box<dyn Error>> {
    Ok(serde_json::to_writer(out, value)?)
}

fn write_float(out: &mut Vec<u8>, number: f64) -> Result<(), Box<dyn Error>> {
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

fn printable(number: BigDecimal) -> Result<BigDecimal, String> {
    match number.as_bigint_and_scale().0.bits() <= MAX_DECIMAL_BITS {
        true => Ok(number),
        false => Err(format!("a decimal has more than {MAX_DECIMAL_BITS} bits")),
    }
}
