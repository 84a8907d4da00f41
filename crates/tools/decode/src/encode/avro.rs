//! Writes JSON in Avro's binary encoding. The library's conversion drops unknown fields, and its
//! errors name no field.

use apache_avro::{
    Uuid,
    schema::{
        DecimalSchema, InnerDecimalSchema, NamesRef, RecordSchema, ResolvedSchema, Schema,
        UuidSchema,
    },
};
use prost_reflect::prost::encoding::encode_varint;
use serde_json::Value;

use super::{
    cells,
    scalars::{
        EncodeError, MAX_DECIMAL_DIGITS, Result, base64, decimal, expect, float, mismatch, parse,
    },
    times::{self, Times},
};
use crate::json::{RECORD_TYPE, definition};

/// A default can contain itself.
const MAX_DEPTH: usize = 200;
/// Nested unions multiply the attempts, and nested defaults multiply the bytes.
const MAX_STEPS: usize = 10_000_000;
const MAX_BYTES: usize = 64 << 20;

pub(super) fn encode(
    value: &Value,
    root: &Schema,
    references: &[Schema],
    times: &Times,
) -> Result<Vec<u8>> {
    // Confluent's serializers write such a value without its length.
    if matches!(root, Schema::Bytes) {
        return base64(value);
    }
    let all = references.iter().chain([root]).collect();
    let resolved = ResolvedSchema::new_with_schemata(all).map_err(EncodeError::new)?;
    let mut writer = Writer::new(resolved.get_names(), times);
    writer.value(value, root)?;
    Ok(writer.out)
}

struct Writer<'a> {
    out: Vec<u8>,
    names: &'a NamesRef<'a>,
    times: &'a Times,
    depth: usize,
    steps: usize,
    /// A default has one character for each byte.
    is_in_default: bool,
}

impl<'a> Writer<'a> {
    fn new(names: &'a NamesRef<'a>, times: &'a Times) -> Self {
        Self {
            out: Vec::new(),
            names,
            times,
            depth: 0,
            steps: 0,
            is_in_default: false,
        }
    }

    /// Tries the value as it is first, so that a union takes the branch that needs no change.
    fn value(&mut self, value: &Value, schema: &'a Schema) -> Result<()> {
        let start = self.out.len();
        self.exactly(value, schema).or_else(|error| {
            self.out.truncate(start);
            let Some(other) = cells::respell(value) else {
                return Err(error);
            };
            let written = self.exactly(&other, schema);
            written.map_err(|it| if it.path.is_empty() { error } else { it })
        })
    }

    fn exactly(&mut self, value: &Value, schema: &'a Schema) -> Result<()> {
        self.steps += 1;
        if self.depth == MAX_DEPTH || self.steps > MAX_STEPS || self.out.len() > MAX_BYTES {
            return Err(EncodeError::new("it is too large, or nested too deeply"));
        }
        self.depth += 1;
        let written = match definition(schema, self.names) {
            Schema::Record(record) => self.record(value, record),
            Schema::Union(union) => self.union(value, union.variants()),
            Schema::Array(array) => self.array(value, &array.items),
            Schema::Map(map) => self.map(value, &map.types),
            scalar => self.scalar(value, scalar),
        };
        self.depth -= 1;
        written
    }

    fn record(&mut self, value: &Value, record: &'a RecordSchema) -> Result<()> {
        let members = expect(value.as_object(), value, "an object")?;
        let mut given = vec![None; record.fields.len()];
        for (name, member) in members {
            let exact = record.lookup.get(name).copied();
            let exact = exact.filter(|at| record.fields[*at].name == *name);
            let names = record.fields.iter().map(|it| it.name.as_str());
            match exact.or_else(|| cells::find_field(name, names)) {
                Some(at) if given[at].replace(member).is_none() => {}
                Some(_) => return Err(EncodeError::new("it is given twice").within(name)),
                None if name == RECORD_TYPE && is_named(record, member) => {}
                None if name == RECORD_TYPE => {
                    return Err(mismatch(member, "a record of the schema"));
                }
                None => return Err(EncodeError::unknown_field(name)),
            }
        }
        for (field, member) in record.fields.iter().zip(given) {
            let written = match (member, &field.default) {
                (Some(member), _) => self.value(member, &field.schema),
                (None, Some(default)) => {
                    let before = std::mem::replace(&mut self.is_in_default, true);
                    let written = self.value(default, &field.schema);
                    self.is_in_default = before;
                    written
                }
                (None, None) => self
                    .value(&Value::Null, &field.schema)
                    .map_err(|_| EncodeError::new("it is missing, and has no default")),
            };
            written.map_err(|it| it.within(&field.name))?;
        }
        Ok(())
    }

    /// Takes the first branch that fits. Text stays text if it can, and a number keeps its digits.
    fn union(&mut self, value: &Value, branches: &'a [Schema]) -> Result<()> {
        let mut branches: Vec<_> = branches.iter().enumerate().collect();
        if !self.is_in_default {
            branches.sort_by_key(|(_, branch)| match branch {
                Schema::String => 0,
                Schema::Double => 2,
                Schema::Float => 3,
                Schema::Null => 4,
                _ => 1,
            });
        }
        let start = self.out.len();
        let mut deepest: Option<EncodeError> = None;
        for (index, branch) in branches {
            self.out.truncate(start);
            self.long(index as i64);
            let Err(error) = self.exactly(value, branch) else {
                return Ok(());
            };
            deepest = deepest
                .filter(|it| it.path.len() >= error.path.len())
                .or(Some(error));
        }
        Err(deepest.unwrap_or_else(|| EncodeError::new("its union is empty")))
    }

    fn array(&mut self, value: &Value, schema: &'a Schema) -> Result<()> {
        let items = expect(value.as_array(), value, "an array of JSON")?;
        self.long(items.len() as i64);
        items.iter().try_for_each(|it| self.value(it, schema))?;
        self.out.extend((!items.is_empty()).then_some(0));
        Ok(())
    }

    fn map(&mut self, value: &Value, schema: &'a Schema) -> Result<()> {
        let entries = expect(value.as_object(), value, "an object")?;
        self.long(entries.len() as i64);
        for (key, entry) in entries {
            self.sized(key.as_bytes());
            self.value(entry, schema).map_err(|it| it.within(key))?;
        }
        self.out.extend((!entries.is_empty()).then_some(0));
        Ok(())
    }

    fn scalar(&mut self, value: &Value, schema: &Schema) -> Result<()> {
        let int = || parse::<i32>(value, "an integer of 32 bits");
        let long = || parse::<i64>(value, "an integer of 64 bits");
        let uuid = || parse::<Uuid>(value, "a UUID");
        match schema {
            Schema::Null if value.is_null() || cells::is_missing(value) => {}
            Schema::Null => return Err(mismatch(value, "null")),
            Schema::Boolean => self.out.push(parse::<bool>(value, "true or false")?.into()),
            Schema::Int => self.long(int()?.into()),
            Schema::Long => self.long(long()?),
            Schema::TimeMillis => {
                let millis = i32::try_from(times::time_of_day(value, units(schema))?);
                self.long(expect(millis.ok(), value, "a time of day")?.into());
            }
            Schema::TimeMicros => self.long(times::time_of_day(value, units(schema))?),
            Schema::Float => self.out.extend(float(value)?.to_le_bytes()),
            Schema::Double => self
                .out
                .extend(parse::<f64>(value, "a number")?.to_le_bytes()),
            Schema::String => self.sized(expect(value.as_str(), value, "text")?.as_bytes()),
            Schema::Bytes => self.sized(&self.bytes(value)?),
            Schema::Fixed(fixed) => self.fixed(value, fixed.size)?,
            Schema::Enum(it) => {
                let index = it.symbols.iter().position(|symbol| value == symbol);
                self.long(expect(index, value, "a symbol of the enum")? as i64);
            }
            Schema::Decimal(schema) => self.decimal(value, schema)?,
            Schema::Uuid(UuidSchema::String) => self.sized(uuid()?.to_string().as_bytes()),
            Schema::Uuid(UuidSchema::Bytes) => self.sized(uuid()?.as_bytes()),
            Schema::Uuid(UuidSchema::Fixed(_)) => self.out.extend(uuid()?.as_bytes()),
            // A default has the number itself.
            _ if self.is_in_default && is_time(schema) && value.is_i64() => self.long(long()?),
            Schema::Date => self.long(times::date(value)?.into()),
            Schema::TimestampMillis | Schema::TimestampMicros | Schema::TimestampNanos => {
                self.long(self.times.timestamp(value, units(schema))?);
            }
            Schema::LocalTimestampMillis
            | Schema::LocalTimestampMicros
            | Schema::LocalTimestampNanos => {
                self.long(times::local_timestamp(value, units(schema))?);
            }
            Schema::Duration(_) => {
                let parts = value.as_array().filter(|it| it.len() == 3);
                for part in expect(parts, value, "[months, days, milliseconds]")? {
                    self.out
                        .extend(parse::<u32>(part, "a count")?.to_le_bytes());
                }
            }
            _ => return Err(EncodeError::new("its type cannot be written from JSON")),
        }
        Ok(())
    }

    fn decimal(&mut self, value: &Value, schema: &DecimalSchema) -> Result<()> {
        let size = match &schema.inner {
            InnerDecimalSchema::Fixed(fixed) => Some(fixed.size),
            InnerDecimalSchema::Bytes => None,
        };
        if schema.scale.max(size.unwrap_or(0)) > MAX_DECIMAL_DIGITS {
            return Err(EncodeError::new("its type has too many digits"));
        }
        let units = if self.is_in_default {
            self.bytes(value)?
        } else {
            let number = decimal(value)?;
            let scaled = number.with_scale(schema.scale as i64);
            let (precision, scale) = (usize::from(schema.precision), schema.scale);
            if scaled != number || scaled.digits() > precision as u64 {
                let expected =
                    format!("a decimal of {precision} digits, with {scale} after the point");
                return Err(mismatch(value, &expected));
            }
            scaled.into_bigint_and_scale().0.to_signed_bytes_be()
        };
        let Some(size) = size else {
            self.sized(&units);
            return Ok(());
        };
        let padding = expect(size.checked_sub(units.len()), value, "small enough")?;
        let sign = if units.first() >= Some(&0x80) {
            0xff
        } else {
            0
        };
        self.out
            .extend(std::iter::repeat_n(sign, padding).chain(units));
        Ok(())
    }

    fn fixed(&mut self, value: &Value, size: usize) -> Result<()> {
        let bytes = Some(self.bytes(value)?).filter(|it| it.len() == size);
        self.out
            .extend(expect(bytes, value, &format!("{size} bytes in Base64"))?);
        Ok(())
    }

    fn bytes(&self, value: &Value) -> Result<Vec<u8>> {
        match value.as_str().filter(|_| self.is_in_default) {
            Some(text) => Ok(text.chars().map(|it| it as u8).collect()),
            None => base64(value),
        }
    }

    fn sized(&mut self, bytes: &[u8]) {
        self.long(bytes.len() as i64);
        self.out.extend(bytes);
    }

    fn long(&mut self, number: i64) {
        encode_varint(
            ((number << 1) ^ (number >> 63)).cast_unsigned(),
            &mut self.out,
        );
    }
}

fn is_named(record: &RecordSchema, name: &Value) -> bool {
    name == record.name.name() || *name == record.name.fullname(None)
}

fn is_time(schema: &Schema) -> bool {
    matches!(schema, Schema::Date) || units(schema) > 1
}

/// Returns the number of a type's units in a second.
fn units(schema: &Schema) -> i64 {
    match schema {
        Schema::TimeMillis | Schema::TimestampMillis | Schema::LocalTimestampMillis => 1000,
        Schema::TimeMicros | Schema::TimestampMicros | Schema::LocalTimestampMicros => 1_000_000,
        Schema::TimestampNanos | Schema::LocalTimestampNanos => 1_000_000_000,
        _ => 1,
    }
}
