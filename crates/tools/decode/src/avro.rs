//! Parses Avro schemas, and reads the values that were written with them.

use std::error::Error;

use apache_avro::{
    error::Details,
    reader::datum::GenericDatumReader,
    schema::{ResolvedSchema, Schema},
    types::Value,
};

use crate::{
    expected::Expected,
    json::{definition, write_json},
    lenient,
};

/// The schema with which Avro values were written.
#[derive(Debug)]
pub struct AvroSchema {
    root: Schema,
    references: Vec<Schema>,
    has_records: bool,
}

/// The error for text that is not an Avro schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an Avro schema: {0}")]
pub struct InvalidAvroSchema(String);

impl AvroSchema {
    /// Parses a schema. `references` define the named types that it uses without defining them.
    /// Each of them must come after the schemas that it uses itself.
    ///
    /// # Errors
    /// Returns an error if a schema is invalid or a type is not defined.
    pub fn parse(text: &str, references: &[String]) -> Result<Self, InvalidAvroSchema> {
        quipu_schema::configure_avro_library();
        let parse = || -> Result<Self, Box<dyn Error>> {
            let references = references.iter().map(|text| lenient::reduce(text));
            let references = references.collect::<Result<Vec<_>, _>>()?;
            let (root, references) = parse_with_references(&lenient::reduce(text)?, &references)?;
            let mut schema = Self {
                root,
                references,
                has_records: false,
            };
            let resolved = schema.resolve()?;
            let is_record = |it| matches!(definition(it, resolved.get_names()), Schema::Record(_));
            let has_records = schema.variants().iter().any(is_record);
            drop(resolved);
            schema.has_records = has_records;
            Ok(schema)
        };
        parse().map_err(|error| InvalidAvroSchema(error.to_string()))
    }

    /// Returns the types that a value can have. A topic with several event types has a union.
    pub(crate) fn variants(&self) -> &[Schema] {
        match &self.root {
            Schema::Union(union) => union.variants(),
            root => std::slice::from_ref(root),
        }
    }

    /// Returns whether a value can be a record.
    pub fn has_records(&self) -> bool {
        self.has_records
    }

    pub(crate) fn root(&self) -> &Schema {
        &self.root
    }

    /// Looks up the named types. This cannot fail, because [`parse`](Self::parse) has done it.
    pub(crate) fn resolve(&self) -> Result<ResolvedSchema<'_>, apache_avro::Error> {
        ResolvedSchema::new_with_schemata(self.references.iter().chain([&self.root]).collect())
    }

    /// Appends a value to `out` as JSON. `is_registered` says that it had Confluent's header.
    pub(crate) fn to_json(
        &self,
        data: &[u8],
        is_registered: bool,
        expected: &Expected,
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        let resolved = self.resolve()?;
        let names = resolved.get_names().clone();
        // Confluent's serializers write such a value without its length.
        if is_registered && matches!(self.root, Schema::Bytes) {
            return write_json(out, Value::Bytes(data.into()), &self.root, expected, &names);
        }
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
        write_json(out, value, &self.root, expected, &names)
    }
}

/// The library parses a list of references in random order, and then misses the types that are
/// nested in them. It parses the fields of a record in order.
pub(crate) fn parse_with_references(
    text: &str,
    references: &[String],
) -> Result<(Schema, Vec<Schema>), apache_avro::Error> {
    let texts = references.iter().map(String::as_str).chain([text]);
    let field = |(at, text): (usize, &str)| format!(r#"{{"name":"f{at}","type":{text}}}"#);
    let fields = texts.enumerate().map(field).collect::<Vec<_>>().join(",");
    let list = format!(r#"{{"type":"record","name":"__Schemas","fields":[{fields}]}}"#);
    let mut schemas = match Schema::parse_str(&list)? {
        Schema::Record(list) => list.fields.into_iter().map(|it| it.schema).collect(),
        other => vec![other],
    };
    Ok((schemas.pop().unwrap_or(Schema::Null), schemas))
}
