//! What the versions of a subject say about a type that a program reads without its own schema.
//!
//! The program's type names the fields, branches and symbols that it expects. If the record lacks
//! one, the newest version that has it supplies its aliases and its default.

use std::sync::Arc;

use apache_avro::{
    Schema,
    schema::{Name, RecordField, RecordSchema},
};

use super::{
    datum::{Datum, Unit, default_of, position_of},
    schema::{Avro, answers_to},
};

#[derive(Debug, Default)]
pub(in crate::schemas) struct History {
    /// The newest one is the first.
    versions: Vec<Arc<Avro>>,
    /// The writer's fields that have another unit in some version. A number in a program's type
    /// does not say which of them it means.
    ambiguous: Vec<FieldName>,
}

#[derive(Debug)]
struct FieldName {
    record: Name,
    field: String,
}

/// The value of a field that a record lacks.
#[derive(Debug)]
pub(super) enum Substitute<'a> {
    /// The position of the field under its former name.
    Renamed(usize),
    Default(Datum<'a>),
}

impl History {
    pub(in crate::schemas) fn new(writer: &Avro, newest_first: Vec<Arc<Avro>>) -> Self {
        let mut history = Self {
            versions: newest_first,
            ambiguous: Vec::new(),
        };
        let mut ambiguous = Vec::new();
        for schema in writer.named.values() {
            let Schema::Record(written) = schema else {
                continue;
            };
            for (version, field) in history.fields(written) {
                let Some(own) = position_of(field, written).map(|at| &written.fields[at]) else {
                    continue;
                };
                let units = unit(&own.schema, writer).zip(unit(&field.schema, version));
                if units.is_some_and(|(own, other)| own != other) {
                    ambiguous.push(FieldName {
                        record: written.name.clone(),
                        field: own.name.clone(),
                    });
                }
            }
        }
        history.ambiguous = ambiguous;
        history
    }

    pub(super) fn has_several_units(&self, record: &RecordSchema, field: &str) -> bool {
        let mut ambiguous = self.ambiguous.iter();
        ambiguous.any(|it| it.record == record.name && it.field == field)
    }

    /// Returns the types of all versions that stand for the writer's type with this name.
    fn types<'a>(&'a self, name: &Name) -> impl Iterator<Item = (&'a Avro, &'a Schema)> {
        self.versions.iter().flat_map(move |version| {
            // Types of different namespaces can have one name, and the table has no order.
            let same = version.named.get(name);
            let others = version.named.values();
            let others = others.filter(move |it| same.is_none() && answers_to(it, name));
            let found = same.or(others.min_by_key(|it| it.name().map(|it| it.namespace())));
            found.map(|it| (&**version, it))
        })
    }

    fn fields<'a>(
        &'a self,
        written: &RecordSchema,
    ) -> impl Iterator<Item = (&'a Avro, &'a RecordField)> {
        self.types(&written.name).flat_map(|(version, schema)| {
            let fields = match schema {
                Schema::Record(record) => &record.fields[..],
                _ => &[],
            };
            fields.iter().map(move |it| (version, it))
        })
    }

    pub(super) fn substitute(&self, written: &RecordSchema, name: &str) -> Option<Substitute<'_>> {
        let mut fields = self.fields(written).filter(|(_, it)| it.name == name);
        // A version can drop an alias or a default that an older record still needs.
        fields.find_map(|(version, field)| match position_of(field, written) {
            Some(position) => Some(Substitute::Renamed(position)),
            None => default_of(field, version).ok().map(Substitute::Default),
        })
    }

    /// Returns the names that the writer's type has in other versions.
    pub(super) fn names<'a>(&'a self, name: &Name) -> impl Iterator<Item = &'a Name> {
        self.types(name).filter_map(|(_, it)| it.name())
    }

    /// Returns the defaults of the versions of an enum that lack a symbol.
    pub(super) fn defaults<'a>(
        &'a self,
        name: &Name,
        symbol: &str,
    ) -> impl Iterator<Item = &'a str> {
        self.types(name)
            .filter_map(move |(_, schema)| match schema {
                Schema::Enum(it) if !it.symbols.iter().any(|it| it == symbol) => {
                    it.default.as_deref()
                }
                _ => None,
            })
    }
}

fn unit(schema: &Schema, avro: &Avro) -> Option<Unit> {
    match avro.definition(schema) {
        Schema::Union(union) => union.variants().iter().find_map(|it| unit(it, avro)),
        Schema::Array(array) => unit(&array.items, avro),
        Schema::Map(map) => unit(&map.types, avro),
        other => Unit::of(other),
    }
}
