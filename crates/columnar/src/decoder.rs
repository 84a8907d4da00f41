//! Turns the value of a record into a JSON object.

use std::{collections::HashMap, fmt, sync::Arc};

use jiter::{Jiter, JiterError, Peek};

use crate::avro::AvroSchema;

/// The id of a schema in a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SchemaId(u32);

impl SchemaId {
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
    /// The data is JSON.
    Json,
    /// The data cannot be decoded, for this reason.
    Unusable(Arc<str>),
}

/// The encoding of the values.
#[derive(Clone, Debug)]
pub enum Decoder {
    /// Values are not decoded.
    Raw,
    /// Each value is a JSON object. `NaN` and `Infinity` are accepted as numbers.
    Json,
    /// Each value is an Avro record without a header.
    Avro(Arc<AvroSchema>),
    /// A value names its schema, as described at [`SchemaId::split`], or is a JSON object. The
    /// caller adds the schemas before it decodes the values that name them.
    Confluent(HashMap<SchemaId, RegisteredSchema>),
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
    /// The value names a schema, but the decoder does not use a registry.
    #[error("the value refers to schema {0} of a schema registry")]
    NeedsRegistry(SchemaId),
    /// The value names a schema that is [`RegisteredSchema::Unusable`].
    #[error("the value refers to schema {0}, {1}")]
    UnusableSchema(SchemaId, Arc<str>),
}

impl From<JiterError> for DecodeError {
    fn from(error: JiterError) -> Self {
        Self::Json(error.to_string())
    }
}

/// A decoded value.
pub(crate) struct Object<'a> {
    /// Text that begins as a JSON object. The rest of its syntax is not checked.
    pub(crate) json: &'a str,
    /// The writer's schema, if the value was Avro.
    pub(crate) avro: Option<(Option<SchemaId>, &'a AvroSchema)>,
}

impl Decoder {
    /// Returns `None` for [`Decoder::Raw`]. Avro is converted to JSON in `buffer`.
    pub(crate) fn decode<'a>(
        &'a self,
        value: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<Object<'a>>, DecodeError> {
        let (data, avro) = match (self, SchemaId::split(value)) {
            (Self::Raw, _) => return Ok(None),
            (Self::Avro(schema), _) => (value, Some((None, &**schema))),
            (Self::Json | Self::Confluent(_), None) => (value, None),
            (Self::Json, Some((id, _))) => return Err(DecodeError::NeedsRegistry(id)),
            (Self::Confluent(schemas), Some((id, data))) => match schemas.get(&id) {
                Some(RegisteredSchema::Avro(schema)) => (data, Some((Some(id), &**schema))),
                Some(RegisteredSchema::Json) => (data, None),
                Some(RegisteredSchema::Unusable(reason)) => {
                    return Err(DecodeError::UnusableSchema(id, Arc::clone(reason)));
                }
                None => return Err(DecodeError::NeedsRegistry(id)),
            },
        };
        let json = match avro {
            Some((_, schema)) => {
                buffer.clear();
                schema.to_json(data, buffer).map_err(DecodeError::Avro)?;
                &buffer[..]
            }
            None => data,
        };
        match str::from_utf8(json) {
            Ok(json) if matches!(parser(json).peek(), Ok(Peek::Object)) => {
                Ok(Some(Object { json, avro }))
            }
            _ => Err(DecodeError::NotAnObject),
        }
    }
}

pub(crate) fn parser(json: &str) -> Jiter<'_> {
    Jiter::new(json.as_bytes()).with_allow_inf_nan()
}
