//! Reads keys and values that name their schema.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    sync::Arc,
};

use apache_avro::{Schema as AvroSchema, Uuid, reader::datum::GenericDatumReader, types::Value};
use parking_lot::Mutex;
use prost::encoding::decode_varint;
use quipu_model::headers;
use serde::de::DeserializeOwned;

use super::{
    codec::Codec,
    registry::SchemaRegistry,
    schema::{SchemaFormat, SchemaVersion},
};
use crate::{consumer::ConsumerRecord, decode_error::DecodeError, error::Result};

/// A cache of this size is cleared.
const MAX_CACHED_SCHEMAS: usize = 1000;
/// No schema nests its messages so deeply.
const MAX_PATH_LENGTH: u32 = 100;

/// Finds the schemas of records, and requests each one once. Its clones share their cache.
/// [`SchemaRegistry::reader`] creates it.
#[derive(Clone, Debug)]
pub struct SchemaReader {
    registry: SchemaRegistry,
    codecs: Arc<Mutex<HashMap<Name, Arc<Codec>>>>,
}

/// A key or a value with its schema.
#[derive(Debug)]
pub struct Framed<'a> {
    place: Place<'a>,
    codec: Arc<Codec>,
    path: Vec<u32>,
    data: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Name {
    Id(u32),
    Guid(Uuid),
}

impl Name {
    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        match bytes.split_first()? {
            (0, rest) => rest
                .split_first_chunk()
                .map(|(id, rest)| (Self::Id(u32::from_be_bytes(*id)), rest)),
            (1, rest) => rest
                .split_first_chunk()
                .map(|(guid, rest)| (Self::Guid(Uuid::from_bytes(*guid)), rest)),
            _ => None,
        }
    }
}

impl Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Guid(guid) => guid.fmt(f),
        }
    }
}

/// Names a key or a value in an error.
#[derive(Clone, Copy, Debug)]
struct Place<'a>(&'static str, &'a ConsumerRecord);

impl Place<'_> {
    fn error(self, problem: impl Display) -> DecodeError {
        let Self(part, it) = self;
        DecodeError::new(
            format_args!(
                "the {part} of {}/{} at offset {}",
                it.topic, it.partition, it.offset
            ),
            "the expected data with a registered schema",
            problem,
        )
    }
}

impl SchemaRegistry {
    /// Returns a reader with an empty cache. This needs the feature `schemas`.
    pub fn reader(&self) -> SchemaReader {
        SchemaReader {
            registry: self.clone(),
            codecs: Arc::default(),
        }
    }
}

impl SchemaReader {
    /// Returns the value with the schema that its first bytes or the header `__value_schema_id`
    /// name.
    ///
    /// # Errors
    /// Returns a converted [`DecodeError`] if there is no value, or if it names no known schema.
    /// Other errors are those of the registry.
    pub async fn value<'a>(&self, record: &'a ConsumerRecord) -> Result<Framed<'a>> {
        let header = headers::value(&record.headers, headers::VALUE_SCHEMA_ID);
        self.read(Place("value", record), header, record.value.as_deref())
            .await
    }

    /// Like [`value`](Self::value), for the key and the header `__key_schema_id`.
    ///
    /// # Errors
    /// Returns the errors of [`value`](Self::value).
    pub async fn key<'a>(&self, record: &'a ConsumerRecord) -> Result<Framed<'a>> {
        let header = headers::value(&record.headers, "__key_schema_id");
        self.read(Place("key", record), header, record.key.as_deref())
            .await
    }

    async fn read<'a>(
        &self,
        place: Place<'a>,
        header: Option<&'a [u8]>,
        bytes: Option<&'a [u8]>,
    ) -> Result<Framed<'a>> {
        let bytes = bytes.ok_or_else(|| place.error("there is none"))?;
        let named = Name::split(header.unwrap_or(bytes));
        let (name, mut rest) = named.ok_or_else(|| place.error("it names no schema"))?;
        let unknown = || place.error(format_args!("the registry has no schema {name}"));
        let codec = self.codec(name).await?.ok_or_else(unknown)?;
        let path = match codec.version.schema.format {
            SchemaFormat::Protobuf => {
                read_path(&mut rest).ok_or_else(|| place.error("it names no message"))?
            }
            _ => Vec::new(),
        };
        let data = if header.is_some() { bytes } else { rest };
        Ok(Framed {
            place,
            codec,
            path,
            data,
        })
    }

    async fn codec(&self, name: Name) -> Result<Option<Arc<Codec>>> {
        if let Some(known) = self.codecs.lock().get(&name) {
            return Ok(Some(Arc::clone(known)));
        }
        let found = match name {
            Name::Id(id) => self.registry.by_id(id).await?,
            Name::Guid(guid) => self.registry.by_guid(&guid.to_string()).await?,
        };
        let Some(version) = found else {
            return Ok(None);
        };
        let codec = Arc::new(Codec::load(&self.registry, version).await?);
        let mut codecs = self.codecs.lock();
        if codecs.len() >= MAX_CACHED_SCHEMAS {
            codecs.clear();
        }
        codecs.insert(name, Arc::clone(&codec));
        Ok(Some(codec))
    }
}

/// Reads a length and so many positions, as varints in ZigZag form.
fn read_path(bytes: &mut &[u8]) -> Option<Vec<u32>> {
    let mut next = || {
        let number = decode_varint(bytes)
            .ok()
            .filter(|it| it.is_multiple_of(2))?;
        u32::try_from(number / 2).ok()
    };
    match next()? {
        0 => Some(vec![0]),
        length @ 1..=MAX_PATH_LENGTH => (0..length).map(|_| next()).collect(),
        _ => None,
    }
}

impl<'a> Framed<'a> {
    /// Returns the schema with which the data was written.
    pub fn schema(&self) -> &SchemaVersion {
        &self.codec.version
    }

    /// Returns the position of a Protobuf message in its schema. It is empty for other formats.
    pub fn message_path(&self) -> &[u32] {
        &self.path
    }

    /// Returns the data without the id and the path.
    pub fn data(&self) -> &'a [u8] {
        self.data
    }

    /// Decodes Avro. Fields are matched by name, so `T` can omit some. A field that older versions
    /// lack must be an `Option` or have `#[serde(default)]`.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not a `T`.
    pub fn avro<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        apache_avro::from_value(&self.avro_value()?).map_err(|it| self.place.error(it))
    }

    fn avro_value(&self) -> Result<Value, DecodeError> {
        let (schema, names) = self.codec.avro().map_err(|it| self.place.error(it))?;
        // Confluent's serializers write such a value without its length.
        if matches!(schema, AvroSchema::Bytes) {
            return Ok(Value::Bytes(self.data.into()));
        }
        let mut rest = self.data;
        let reader = GenericDatumReader::builder(schema)
            .resolved_writer_schemata(names)
            .build();
        let value = reader.and_then(|it| it.read_value(&mut rest));
        match (value.map_err(|it| self.place.error(it))?, rest.len()) {
            (value, 0) => Ok(value),
            (_, left) => Err(self.place.error(format_args!("{left} bytes follow it"))),
        }
    }

    /// Decodes JSON.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not a `T`.
    pub fn json<T: serde::Deserialize<'a>>(&self) -> Result<T, DecodeError> {
        self.require(SchemaFormat::Json)?;
        serde_json::from_slice(self.data).map_err(|it| self.place.error(it))
    }

    /// Decodes a message. If a topic has several types, check the [path](Self::message_path) first.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not an `M`.
    pub fn protobuf<M: prost::Message + Default>(&self) -> Result<M, DecodeError> {
        self.require(SchemaFormat::Protobuf)?;
        M::decode(self.data).map_err(|it| self.place.error(it))
    }

    fn require(&self, format: SchemaFormat) -> Result<(), DecodeError> {
        self.codec
            .require(format)
            .map_err(|it| self.place.error(it))
    }
}
