//! A parsed Avro schema with the types that it uses.

use std::collections::HashMap;

use apache_avro::{
    Schema,
    reader::datum::GenericDatumReader,
    schema::{InnerDecimalSchema, Name, ResolvedSchema, UuidSchema},
    types::Value,
};

#[derive(Debug)]
pub(in crate::schemas) struct Avro {
    /// The referenced schemas, each after those that it uses.
    referenced: Vec<Schema>,
    pub(super) root: Schema,
    pub(super) named: HashMap<Name, Schema>,
}

impl Avro {
    /// Parses the referenced texts, each after those that it uses, and the schema's own text.
    pub(in crate::schemas) fn parse(referenced: &[String], text: &str) -> Result<Self, String> {
        // The library parses a list of schemas in random order, and then misses the types that are
        // nested in them. It parses the fields of a record in order.
        let texts = referenced.iter().map(String::as_str).chain([text]);
        let field = |(at, text)| format!(r#"{{"name":"f{at}","type":{text}}}"#);
        let fields = texts.enumerate().map(field).collect::<Vec<_>>().join(",");
        let list = format!(r#"{{"type":"record","name":"__Schemas","fields":[{fields}]}}"#);
        let mut schemas: Vec<Schema> = match Schema::parse_str(&list).map_err(text_of)? {
            Schema::Record(list) => list.fields.into_iter().map(|it| it.schema).collect(),
            other => vec![other],
        };
        let names = ResolvedSchema::new_with_schemata(schemas.iter().collect()).map_err(text_of)?;
        let named = names.get_names().iter();
        let named = named
            .map(|(name, &it)| (name.clone(), it.clone()))
            .collect();
        Ok(Self {
            root: schemas.pop().ok_or("it is empty")?,
            referenced: schemas,
            named,
        })
    }

    pub(super) fn names(&self) -> Result<ResolvedSchema<'_>, String> {
        let schemas = self.referenced.iter().chain([&self.root]).collect();
        ResolvedSchema::new_with_schemata(schemas).map_err(text_of)
    }

    /// Returns the definition of a type that is used by its name, or else the type itself.
    pub(super) fn definition<'a>(&'a self, schema: &'a Schema) -> &'a Schema {
        match schema {
            Schema::Ref { name } => self.named.get(name).unwrap_or(schema),
            _ => schema,
        }
    }

    pub(super) fn decode(&self, mut data: &[u8]) -> Result<Value, String> {
        // Confluent's serializers write such a value without its length.
        if matches!(self.root, Schema::Bytes) {
            return Ok(Value::Bytes(data.into()));
        }
        let reader = GenericDatumReader::builder(&self.root)
            .resolved_writer_schemata(self.names()?)
            .build();
        let value = reader.and_then(|it| it.read_value(&mut data));
        match (value.map_err(text_of)?, data.len()) {
            (value, 0) => Ok(value),
            (_, left) => Err(format!("{left} bytes follow it")),
        }
    }
}

pub(super) fn text_of(error: impl ToString) -> String {
    error.to_string()
}

/// Returns the specification's name of a type, without its logical type.
pub(super) fn kind(schema: &Schema) -> &'static str {
    use Schema as S;
    match schema {
        S::Null => "null",
        S::Boolean => "boolean",
        S::Int | S::Date | S::TimeMillis => "int",
        S::Long
        | S::TimeMicros
        | S::TimestampMillis
        | S::TimestampMicros
        | S::TimestampNanos
        | S::LocalTimestampMillis
        | S::LocalTimestampMicros
        | S::LocalTimestampNanos => "long",
        S::Float => "float",
        S::Double => "double",
        S::Bytes | S::BigDecimal | S::Uuid(UuidSchema::Bytes) => "bytes",
        S::String | S::Uuid(UuidSchema::String) => "string",
        S::Fixed(_) | S::Duration(_) | S::Uuid(UuidSchema::Fixed(_)) => "fixed",
        S::Decimal(it) => match it.inner {
            InnerDecimalSchema::Bytes => "bytes",
            InnerDecimalSchema::Fixed(_) => "fixed",
        },
        S::Array(_) => "array",
        S::Map(_) => "map",
        S::Union(_) => "union",
        S::Record(_) => "record",
        S::Enum(_) => "enum",
        S::Ref { .. } => "reference",
    }
}

/// Returns what tells a branch from the others of its union: its name, or else its kind.
pub(super) fn label(schema: &Schema) -> &str {
    schema.name().map_or(kind(schema), |it| it.name())
}

/// Returns whether a reader's type stands for the writer's type with this name.
pub(super) fn answers_to(reader: &Schema, name: &Name) -> bool {
    let mut aliases = reader.aliases().into_iter().flatten();
    reader.name().is_some_and(|it| it.name() == name.name())
        || aliases.any(|it| it.name() == name.name())
}
