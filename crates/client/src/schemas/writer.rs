//! Writes keys and values that name their schema.

use std::{fmt::Display, sync::Arc};

use prost::encoding::encode_varint;
use serde::Serialize;

use super::{codec::Codec, registry::SchemaRegistry, schema::SchemaVersion};
use crate::error::{Error, Result};

/// Encodes keys or values as a zero byte, the id of their schema and the data. It makes no calls.
/// [`SchemaRegistry::writer`] creates it.
#[derive(Clone, Debug)]
pub struct SchemaWriter {
    codec: Arc<Codec>,
}

impl SchemaRegistry {
    /// Returns the writer for a result of [`register`](Self::register), [`find`](Self::find) or
    /// [`version`](Self::version). This needs the feature `schemas`.
    ///
    /// # Errors
    /// Returns an error if a referenced schema cannot be read.
    pub async fn writer(&self, version: SchemaVersion) -> Result<SchemaWriter> {
        let codec = Arc::new(Codec::load(self, version).await?);
        Ok(SchemaWriter { codec })
    }
}

impl SchemaWriter {
    /// Encodes a value with an Avro schema.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the value does not match it. The
    /// variants of an enum need the order of their union.
    pub fn avro(&self, value: &impl Serialize) -> Result<Vec<u8>> {
        let mut bytes = self.prefix();
        let written = self.codec.avro().and_then(|it| it.write(value, &mut bytes));
        written.map_err(|it| self.refusal(it))?;
        Ok(bytes)
    }

    /// Encodes a value with a JSON Schema. It is not validated against the schema.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if JSON cannot represent the value.
    pub fn json(&self, value: &impl Serialize) -> Result<Vec<u8>> {
        self.codec.json().map_err(|it| self.refusal(it))?;
        let mut bytes = self.prefix();
        serde_json::to_writer(&mut bytes, value).map_err(|it| self.refusal(it))?;
        Ok(bytes)
    }

    /// Encodes a message. `path` is the position of its type in the schema: `[0]` is the first
    /// message, and `[1, 0]` is the first one that is nested in the second.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if `M` has the name of another of its
    /// messages.
    pub fn protobuf<M: prost::Message>(&self, path: &[u32], message: &M) -> Result<Vec<u8>> {
        let fits = self.codec.protobuf().and_then(|it| it.require::<M>(path));
        fits.map_err(|it| self.refusal(it))?;
        let mut bytes = self.prefix();
        // The first message has the empty path. All numbers are in ZigZag form.
        let path = if path == [0] { &[] } else { path };
        encode_varint(2 * path.len() as u64, &mut bytes);
        for &position in path {
            encode_varint(2 * u64::from(position), &mut bytes);
        }
        message.encode(&mut bytes).map_err(|it| self.refusal(it))?;
        Ok(bytes)
    }

    fn prefix(&self) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(self.codec.version.id.to_be_bytes());
        bytes
    }

    fn refusal(&self, problem: impl Display) -> Error {
        let SchemaVersion { id, subject, .. } = &self.codec.version;
        Error::invalid(format_args!(
            "the value cannot be written with schema {id} of subject {subject:?}: {problem}"
        ))
    }
}
