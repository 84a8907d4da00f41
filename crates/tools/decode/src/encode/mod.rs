//! Turns JSON into a value that names its schema. The JSON has the form that decoding gives.

mod avro;
mod cells;
mod json;
mod protobuf;
mod scalars;
#[cfg(test)]
mod tests;
mod times;

use apache_avro::Schema;
use prost_reflect::{MessageDescriptor, prost::Message};
use serde_json::Value;

pub use self::scalars::EncodeError;
use self::{json::JsonFormat, times::Times};
use crate::{
    avro::parse_with_references, decoder::SchemaId, json_schema::JsonSchema,
    protobuf::ProtobufSchema, time::Zone,
};

/// Writes values in Confluent's wire format.
#[derive(Debug)]
pub struct Encoder {
    prefix: Vec<u8>,
    format: Format,
    times: Times,
}

#[derive(Debug)]
enum Format {
    /// With the referenced schemas.
    Avro(Box<Schema>, Vec<Schema>),
    Protobuf(MessageDescriptor),
    Json(JsonFormat),
}

impl Encoder {
    fn new(id: SchemaId, path: &[u8], format: Format) -> Self {
        let prefix = [&[0], &id.get().to_be_bytes()[..], path].concat();
        let times = Times::default();
        Self {
            prefix,
            format,
            times,
        }
    }

    /// Takes the arguments of [`AvroSchema::parse`](crate::AvroSchema::parse).
    ///
    /// # Errors
    /// Returns an error if the schema is invalid.
    pub fn avro(id: SchemaId, text: &str, references: &[String]) -> Result<Self, EncodeError> {
        quipu_schema::configure_avro_library();
        let (root, references) =
            parse_with_references(text, references).map_err(EncodeError::new)?;
        Ok(Self::new(id, &[], Format::Avro(Box::new(root), references)))
    }

    /// Writes the message with this name, or else the first one.
    ///
    /// # Errors
    /// Returns an error if the schema has no such message.
    pub fn protobuf(
        id: SchemaId,
        schema: &ProtobufSchema,
        name: Option<&str>,
    ) -> Result<Self, EncodeError> {
        let (first, _) = schema
            .select(&[0])
            .map_err(|_| EncodeError::new("it has no message"))?;
        let message = match name {
            Some(name) => protobuf::find(&first.descriptor().parent_file(), name)?,
            None => first.descriptor().clone(),
        };
        Ok(Self::new(
            id,
            &protobuf::path(&message),
            Format::Protobuf(message),
        ))
    }

    /// Writes JSON that is valid under the schema.
    ///
    /// # Errors
    /// Returns an error if values cannot be checked against the schema.
    pub fn json(id: SchemaId, schema: JsonSchema) -> Result<Self, EncodeError> {
        Ok(Self::new(id, &[], Format::Json(JsonFormat::new(schema)?)))
    }

    /// Sets the zone of the times that name none. Without it, they are in UTC.
    #[must_use]
    pub fn with_time_zone(mut self, zone: Option<Zone>) -> Self {
        self.times.zone = zone;
        self
    }

    /// Returns whether a time so far was taken for UTC, because no zone was given.
    pub fn has_assumed_utc(&self) -> bool {
        self.times.has_assumed_utc()
    }

    /// Encodes one value.
    ///
    /// # Errors
    /// Returns an error if the text is not JSON, or if it does not match the schema.
    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
        let value: Value = serde_json::from_slice(json)
            .map_err(|error| EncodeError::new(format_args!("it is not JSON: {error}")))?;
        let times = &self.times;
        let data = match &self.format {
            Format::Avro(root, references) => avro::encode(&value, root, references, times)?,
            Format::Protobuf(message) => protobuf::fields(&value, message, times)?.encode_to_vec(),
            Format::Json(format) => format.encode(&value, json, times)?,
        };
        Ok([&self.prefix[..], &data].concat())
    }
}
