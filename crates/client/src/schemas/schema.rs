//! Schemas and their versions.

use std::{fmt, str::FromStr};

use quipu_proto::v1;

use crate::error::{Error, Result};

/// The language of a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SchemaFormat {
    /// An Avro schema in JSON.
    Avro,
    /// The source of a `.proto` file.
    Protobuf,
    /// A JSON Schema.
    Json,
}

/// Prints `AVRO`, `PROTOBUF` or `JSON`.
impl fmt::Display for SchemaFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Avro => "AVRO",
            Self::Protobuf => "PROTOBUF",
            Self::Json => "JSON",
        })
    }
}

impl FromStr for SchemaFormat {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        match name.to_ascii_uppercase().as_str() {
            "AVRO" => Ok(Self::Avro),
            "PROTOBUF" => Ok(Self::Protobuf),
            "JSON" => Ok(Self::Json),
            _ => Err(Error::invalid(format_args!(
                "{name:?} is not a format of schemas: use avro, protobuf or json"
            ))),
        }
    }
}

/// A schema with its references to registered schemas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schema {
    /// The language of the text.
    pub format: SchemaFormat,
    /// At most 1 MiB.
    pub text: String,
    /// The schemas that the text uses directly.
    pub references: Vec<SchemaReference>,
}

/// A registered schema that another one uses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaReference {
    /// The name of an Avro type, the path of a Protobuf import, or the `$ref` of a JSON Schema.
    pub name: String,
    /// The subject that has the schema.
    pub subject: String,
    /// `None` selects the version that is the latest at the registration.
    pub version: Option<u32>,
}

/// Reads `NAME=SUBJECT` or `NAME=SUBJECT:VERSION`.
impl FromStr for SchemaReference {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let pair = text
            .rsplit_once('=')
            .filter(|it| !it.0.is_empty() && !it.1.is_empty());
        let (name, target) =
            pair.ok_or_else(|| Error::invalid("write NAME=SUBJECT or NAME=SUBJECT:VERSION"))?;
        match target
            .rsplit_once(':')
            .map(|(subject, number)| (subject, number.parse()))
        {
            Some((_, Ok(0))) => Err(Error::invalid("versions start at 1")),
            Some((subject, Ok(number))) => Ok(Self::new(name, subject, Some(number))),
            _ => Ok(Self::new(name, target, None)),
        }
    }
}

impl SchemaReference {
    /// Creates a reference.
    pub fn new(name: impl Into<String>, subject: impl Into<String>, version: Option<u32>) -> Self {
        Self {
            name: name.into(),
            subject: subject.into(),
            version,
        }
    }
}

impl Schema {
    /// Creates a schema without references. The broker checks the text.
    pub fn new(format: SchemaFormat, text: impl Into<String>) -> Self {
        Self {
            format,
            text: text.into(),
            references: Vec::new(),
        }
    }

    /// Adds references.
    #[must_use]
    pub fn with_references(
        mut self,
        references: impl IntoIterator<Item = SchemaReference>,
    ) -> Self {
        self.references.extend(references);
        self
    }

    pub(super) fn to_proto(&self, subject: &str) -> v1::SchemaVersion {
        let references = self.references.iter().map(|it| v1::SchemaReference {
            name: it.name.clone(),
            subject: it.subject.clone(),
            version: it.version.unwrap_or(0),
        });
        v1::SchemaVersion {
            subject: subject.to_owned(),
            format: self.format.to_string(),
            text: self.text.clone(),
            references: references.collect(),
            ..Default::default()
        }
    }
}

/// A schema as a version of a subject.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaVersion {
    /// The values of a topic usually have the subject `TOPIC-value`.
    pub subject: String,
    /// The number within the subject, from 1.
    pub version: u32,
    /// The number by which records name the schema. It never gets another meaning.
    pub id: u32,
    /// The UUID by which headers of records name the schema.
    pub guid: String,
    /// A list has only its format.
    pub schema: Schema,
    /// A deleted version is hidden, but its id still resolves.
    pub is_deleted: bool,
}

impl TryFrom<v1::SchemaVersion> for SchemaVersion {
    type Error = Error;

    fn try_from(version: v1::SchemaVersion) -> Result<Self> {
        let format = match version.format.as_str() {
            "" => SchemaFormat::Avro,
            name => name.parse()?,
        };
        let references = version.references.into_iter().map(|it| {
            SchemaReference::new(it.name, it.subject, (it.version > 0).then_some(it.version))
        });
        Ok(Self {
            subject: version.subject,
            version: version.version,
            id: version.id,
            guid: version.guid,
            schema: Schema::new(format, version.text).with_references(references),
            is_deleted: version.is_deleted,
        })
    }
}

impl From<SchemaVersion> for v1::SchemaVersion {
    fn from(version: SchemaVersion) -> Self {
        Self {
            version: version.version,
            id: version.id,
            guid: version.guid,
            is_deleted: version.is_deleted,
            ..version.schema.to_proto(&version.subject)
        }
    }
}
