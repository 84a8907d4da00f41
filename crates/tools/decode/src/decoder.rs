//! Turns the value of a record into JSON.

use std::{collections::HashMap, fmt, sync::Arc};

use crate::{
    avro::AvroSchema,
    expected::Expected,
    json_schema::JsonSchema,
    outline::{self, Outline},
    protobuf::{ProtobufMessage, ProtobufSchema},
};

/// The id of a schema in a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SchemaId(u32);

impl SchemaId {
    /// Takes the number.
    pub fn new(number: u32) -> Self {
        Self(number)
    }

    /// Returns the number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Splits a value in Confluent's wire format into the id of its schema and the data. The format
    /// is a zero byte, the id in four big-endian bytes, and the data.
    pub fn split(value: &[u8]) -> Option<(Self, &[u8])> {
        let (id, data) = value.strip_prefix(&[0])?.split_first_chunk()?;
        Some((Self(u32::from_be_bytes(*id)), data))
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The response of a registry for a [`SchemaId`].
#[derive(Clone, Debug)]
pub enum RegisteredSchema {
    /// The data is Avro that was written with this schema.
    Avro(Arc<AvroSchema>),
    /// The data is the path to a message of this schema, and then such a message.
    Protobuf(ProtobufSchema),
    /// The data is JSON.
    Json(Arc<JsonSchema>),
    /// The data cannot be decoded, for this reason.
    Unusable(Arc<str>),
    /// The id may belong to another registry.
    Unknown,
}

impl RegisteredSchema {
    /// Returns whether data with this schema can be decoded.
    pub fn is_usable(&self) -> bool {
        !matches!(self, Self::Unusable(_) | Self::Unknown)
    }

    /// Splits the bytes after an id into the writer's schema and the data.
    fn select<'a>(
        &'a self,
        id: SchemaId,
        data: &'a [u8],
    ) -> Result<(Option<Writer<'a>>, &'a [u8]), DecodeError> {
        match self {
            Self::Avro(schema) => Ok((Some(Writer::Avro(schema)), data)),
            Self::Protobuf(schema) => {
                let (message, data) = schema.select(data).map_err(DecodeError::Protobuf)?;
                Ok((Some(Writer::Protobuf(message)), data))
            }
            Self::Json(schema) => Ok((Some(Writer::Json(schema)), data)),
            Self::Unusable(reason) => Err(DecodeError::UnusableSchema(id, Arc::clone(reason))),
            Self::Unknown => Err(DecodeError::NeedsRegistry(id)),
        }
    }
}

/// The encoding of the values.
#[derive(Clone, Debug)]
pub enum Decoder {
    /// Values are not decoded.
    Raw,
    /// Each value is a JSON object. `NaN` and `Infinity` are accepted as numbers.
    Json,
    /// Each value is in Avro, without a header.
    Avro(Arc<AvroSchema>),
    /// Each value is such a message, with or without Confluent's header. No message begins with a
    /// zero byte.
    Protobuf(ProtobufMessage),
    /// A value names its schema, as described at [`SchemaId::split`], or is a JSON object. The
    /// caller adds the schemas before it decodes the values that name them.
    Confluent(HashMap<SchemaId, RegisteredSchema>),
    /// The value has only data. A header of its record has named this schema, and for Protobuf this
    /// path to a message.
    Named(SchemaId, RegisteredSchema, Vec<u8>),
}

/// The reason why a value cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The value is not UTF-8, is another kind of JSON value, or is not JSON at all.
    #[error("the value is not a JSON object")]
    NotAnObject,
    /// The value begins as a JSON object, but has a syntax error.
    #[error("the value is not valid JSON: {0}")]
    Json(String),
    /// The value does not match its Avro schema.
    #[error("the value is not valid Avro: {0}")]
    Avro(String),
    /// The value does not match its Protobuf schema.
    #[error("the value is not valid Protobuf: {0}")]
    Protobuf(String),
    /// The value names a schema, but the decoder does not use its registry.
    #[error("the value refers to schema {0} of a schema registry")]
    NeedsRegistry(SchemaId),
    /// The value names a schema that is [`RegisteredSchema::Unusable`].
    #[error("the value refers to schema {0}, {1}")]
    UnusableSchema(SchemaId, Arc<str>),
}

/// A value without its header, and its schema.
#[derive(Debug)]
pub struct Encoded<'a> {
    data: &'a [u8],
    /// The id in the header of the value, if the decoder has used it.
    pub id: Option<SchemaId>,
    /// The writer's schema, unless the value is plain JSON.
    pub writer: Option<Writer<'a>>,
}

impl<'a> Encoded<'a> {
    /// Converts Avro and Protobuf to JSON in `buffer`. Data that is JSON stays unchanged, and its
    /// syntax is not checked.
    ///
    /// # Errors
    /// Returns an error if the value does not match its schema.
    pub fn to_json<'b>(
        &self,
        expected: &Expected,
        buffer: &'b mut Vec<u8>,
    ) -> Result<&'b [u8], DecodeError>
    where
        'a: 'b,
    {
        buffer.clear();
        match &self.writer {
            None | Some(Writer::Json(_)) => return Ok(self.data),
            Some(Writer::Avro(schema)) => schema
                .to_json(self.data, self.id.is_some(), expected, buffer)
                .map_err(|error| DecodeError::Avro(error.to_string()))?,
            Some(Writer::Protobuf(message)) => message
                .to_json(self.data, expected, buffer)
                .map_err(|error| DecodeError::Protobuf(error.to_string()))?,
        }
        Ok(buffer)
    }
}

/// The schema with which a value was written.
#[derive(Debug)]
pub enum Writer<'a> {
    /// The value is Avro.
    Avro(&'a AvroSchema),
    /// The value is Protobuf.
    Protobuf(ProtobufMessage),
    /// The value is JSON, and names a schema.
    Json(&'a JsonSchema),
}

impl Writer<'_> {
    /// Returns whether values with this schema have fields.
    pub fn has_fields(&self) -> bool {
        match self {
            Self::Avro(schema) => schema.has_records(),
            Self::Protobuf(_) | Self::Json(_) => true,
        }
    }

    /// Returns the name of a Protobuf message, because one schema can have several.
    pub fn message(&self) -> &str {
        match self {
            Self::Protobuf(message) => message.descriptor().full_name(),
            Self::Avro(_) | Self::Json(_) => "",
        }
    }

    /// Describes the JSON of the values.
    pub fn outline(&self) -> Outline {
        match self {
            Self::Avro(schema) => outline::of_avro(schema),
            Self::Protobuf(message) => outline::of_protobuf(message.descriptor()),
            Self::Json(schema) => outline::of_json(schema),
        }
    }
}

impl Decoder {
    /// Finds the schema of a value. Returns `None` for [`Decoder::Raw`].
    ///
    /// # Errors
    /// Returns an error if the schema is not known.
    pub fn select<'a>(&'a self, value: &'a [u8]) -> Result<Option<Encoded<'a>>, DecodeError> {
        let (data, id, writer) = match (self, SchemaId::split(value)) {
            (Self::Raw, _) => return Ok(None),
            (Self::Avro(schema), _) => (value, None, Some(Writer::Avro(schema))),
            (Self::Protobuf(message), header) => {
                let data = header.map_or(Ok(value), |(_, data)| message.strip_path(data));
                let writer = Writer::Protobuf(message.clone());
                (data.map_err(DecodeError::Protobuf)?, None, Some(writer))
            }
            (Self::Json | Self::Confluent(_), None) => (value, None, None),
            (Self::Json, Some((id, _))) => return Err(DecodeError::NeedsRegistry(id)),
            (Self::Confluent(schemas), Some((id, data))) => {
                let schema = schemas.get(&id).ok_or(DecodeError::NeedsRegistry(id))?;
                let (writer, data) = schema.select(id, data)?;
                (data, Some(id), writer)
            }
            (Self::Named(id, schema, path), _) => (value, Some(*id), schema.select(*id, path)?.0),
        };
        Ok(Some(Encoded { data, id, writer }))
    }

    /// Returns a value as JSON, or `None` if it needs no decoding.
    ///
    /// # Errors
    /// Returns an error if the value does not match its schema, or if the schema is not known.
    pub fn to_json(&self, value: &[u8]) -> Result<Option<Vec<u8>>, DecodeError> {
        let is_unchanged = |it: &Encoded<'_>| {
            matches!(it.writer, None | Some(Writer::Json(_))) && it.data.len() == value.len()
        };
        let Some(encoded) = self.select(value)?.filter(|it| !is_unchanged(it)) else {
            return Ok(None);
        };
        let mut buffer = Vec::new();
        Ok(Some(encoded.to_json(&Expected::Any, &mut buffer)?.to_vec()))
    }
}
