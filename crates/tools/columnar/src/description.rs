//! What a writer's schema says about the rows of its records.

use quipu_decode::{
    Encoded, RECORD_TYPE, SchemaId,
    outline::{Field, Outline, Record, of_connect},
};

/// The field for the values of an Avro schema that describes no record.
pub(crate) const VALUE_FIELD: &str = "value";
pub(crate) const KEY_FIELD: &str = "_decoded_key";
const SCHEMA_ID: &str = "_schema_id";

/// The part of a record that has a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Part {
    Key,
    Value,
}

impl Part {
    /// Returns the field that has the whole key or value, unless its own fields are columns.
    pub(crate) fn wrapper(self, encoded: &Encoded<'_>) -> Option<&'static str> {
        match (self, &encoded.writer) {
            (Self::Key, _) => Some(KEY_FIELD),
            (Self::Value, Some(writer)) if !writer.has_fields() => Some(VALUE_FIELD),
            (Self::Value, _) => None,
        }
    }
}

/// Columns that have the same JSON in all rows of a schema.
pub(crate) type Labels = Vec<(&'static str, String)>;

/// The fields that the keys or the values of one schema give to a row.
#[derive(Clone, Debug)]
pub(crate) struct Description {
    pub(crate) id: Option<SchemaId>,
    /// Its records have the fields.
    pub(crate) row: Outline,
    pub(crate) labels: Labels,
}

impl Description {
    /// Returns `None` for plain JSON.
    pub(crate) fn of(part: Part, encoded: &Encoded<'_>) -> Option<Self> {
        let (mut row, mut labels) = (encoded.writer.as_ref()?.outline(), Labels::new());
        if let (Part::Value, Some(id)) = (part, encoded.id) {
            if let Some(Outline::Record(record)) = row.single()
                && !record.name.is_empty()
            {
                labels.push((RECORD_TYPE, serde_json::json!(record.name).to_string()));
            }
            labels.push((SCHEMA_ID, id.to_string()));
        }
        if let Some(name) = part.wrapper(encoded) {
            row = Outline::Record(Record {
                name: format!("${name}"),
                fields: vec![Field::new(name, row)],
            });
        }
        name_records(&mut row, "$");
        let id = encoded.id;
        Some(Self { id, row, labels })
    }

    /// Describes the payload of an [`Envelope`](crate::envelope::Envelope) with this schema.
    pub(crate) fn of_envelope(schema: &str) -> Self {
        let mut row = of_connect(&serde_json::from_str(schema).unwrap_or_default());
        name_records(&mut row, "$");
        Self {
            id: None,
            row,
            labels: Labels::new(),
        }
    }

    /// Returns the fields of the labels.
    pub(crate) fn label_record(&self) -> Record {
        let field = |(name, _): &(&str, String)| match *name {
            SCHEMA_ID => Field::new(name, Outline::Integer),
            _ => Field::new(name, Outline::Text),
        };
        Record {
            name: String::new(),
            fields: self.labels.iter().map(field).collect(),
        }
    }
}

/// An object of a JSON Schema needs no title. Its place then identifies it across versions.
fn name_records(outline: &mut Outline, path: &str) {
    match outline {
        Outline::Union(branches) => branches.iter_mut().for_each(|it| name_records(it, path)),
        Outline::List(item) => name_records(item, path),
        Outline::Record(record) => {
            if record.name.is_empty() {
                path.clone_into(&mut record.name);
            }
            for field in &mut record.fields {
                name_records(&mut field.outline, &format!("{path}.{}", field.name));
            }
        }
        _ => {}
    }
}
