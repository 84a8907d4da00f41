//! Converts Avro schemas to column types.

use apache_avro::schema::{Name, NamesRef, RecordSchema, Schema};
use quipu_decode::{AvroSchema, definition};

use crate::{
    object::VALUE_FIELD,
    schema::Scalar,
    shape::{MAX_EXPANDED_FIELDS, Members, Shape},
};

/// Adds the fields of a schema's records to the members of a table.
pub(crate) fn describe(schema: &AvroSchema, members: &mut Members) {
    let Ok(resolved) = schema.resolve() else {
        return;
    };
    let names = resolved.get_names();
    let mut walk = Walk {
        names,
        parents: Vec::new(),
        fields_left: MAX_EXPANDED_FIELDS,
    };
    for variant in schema.variants() {
        if let Schema::Record(record) = definition(variant, names) {
            walk.record(members, record, 0);
        } else if !schema.has_records()
            && let Some(shape) = members.entry(VALUE_FIELD)
        {
            walk.value(shape, variant, 0);
        }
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
