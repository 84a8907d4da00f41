//! Reads keys and values that name their schema.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    hash::Hash,
    sync::Arc,
};

use apache_avro::Uuid;
use parking_lot::Mutex;
use prost::encoding::decode_varint;
use quipu_model::headers;
use serde::de::DeserializeOwned;

use super::{
    avro::{Avro, History},
    codec::{Codec, referenced_texts},
    registry::SchemaRegistry,
    schema::{Schema, SchemaFormat, SchemaVersion},
};
use crate::{
    consumer::ConsumerRecord,
    decode_error::DecodeError,
    error::{Error, Result},
};

/// A cache of this size is cleared.
const MAX_CACHED_SCHEMAS: usize = 1000;
/// No schema nests its messages so deeply.
const MAX_PATH_LENGTH: u32 = 100;

/// Finds the schemas of records, and requests each one once. Its clones share their cache.
/// [`SchemaRegistry::reader`] creates it.
#[derive(Clone, Debug)]
pub struct SchemaReader {
    registry: SchemaRegistry,
    /// The schema of the program's type.
    expected: Option<Arc<Avro>>,
    codecs: Arc<Cache<Name, Codec>>,
    readings: Arc<Cache<Use, Reading>>,
}

#[derive(Debug)]
struct Cache<K, V>(Mutex<HashMap<K, Arc<V>>>);

impl<K: Eq + Hash, V> Cache<K, V> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::default()))
    }

    fn get(&self, key: &K) -> Option<Arc<V>> {
        self.0.lock().get(key).cloned()
    }

    fn insert(&self, key: K, value: V) -> Arc<V> {
        let (mut entries, value) = (self.0.lock(), Arc::new(value));
        if entries.len() >= MAX_CACHED_SCHEMAS {
            entries.clear();
        }
        entries.insert(key, Arc::clone(&value));
        value
    }
}

/// A schema in the keys or the values of a topic. Several subjects can have one schema.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Use {
    schema: Name,
    topic: Arc<str>,
    part: &'static str,
}

/// All that is needed to read the data of one schema.
#[derive(Debug)]
struct Reading {
    codec: Arc<Codec>,
    expected: Option<Arc<Avro>>,
    history: History,
}

/// A key or a value with its schema.
#[derive(Debug)]
pub struct Framed<'a> {
    place: Place<'a>,
    reading: Arc<Reading>,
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
            expected: None,
            codecs: Cache::new(),
            readings: Cache::new(),
        }
    }
}

impl SchemaReader {
    /// Returns a reader that resolves Avro records to the schema of the program's type, which need
    /// not be registered. See [`Framed::avro`].
    ///
    /// # Errors
    /// Returns an error if this is no valid Avro schema, or if a referenced one cannot be read.
    pub async fn with_schema(&self, schema: &Schema) -> Result<Self> {
        let invalid = |problem: String| {
            Error::invalid(format_args!(
                "a reader needs a valid Avro schema: {problem}"
            ))
        };
        if schema.format != SchemaFormat::Avro {
            return Err(invalid(format!(
                "this one has the format {}",
                schema.format
            )));
        }
        let referenced = referenced_texts(&self.registry, schema).await?;
        let expected = Avro::parse(&referenced, &schema.text).map_err(invalid)?;
        Ok(Self {
            expected: Some(Arc::new(expected)),
            readings: Cache::new(),
            ..self.clone()
        })
    }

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
        let Place(part, record) = place;
        let key = Use {
            schema: name,
            topic: Arc::clone(&record.topic),
            part,
        };
        let reading = match self.readings.get(&key) {
            Some(known) => known,
            None => self.prepare(key).await?.ok_or_else(unknown)?,
        };
        let path = match reading.codec.version.schema.format {
            SchemaFormat::Protobuf => {
                read_path(&mut rest).ok_or_else(|| place.error("it names no message"))?
            }
            _ => Vec::new(),
        };
        let data = if header.is_some() { bytes } else { rest };
        Ok(Framed {
            place,
            reading,
            path,
            data,
        })
    }

    async fn prepare(&self, key: Use) -> Result<Option<Arc<Reading>>> {
        let Some(codec) = self.codec(key.schema).await? else {
            return Ok(None);
        };
        let history = match (codec.avro(), &self.expected) {
            (Ok(writer), None) => History::new(writer, self.versions(&key, &codec.version).await?),
            _ => History::default(),
        };
        let reading = Reading {
            codec,
            expected: self.expected.clone(),
            history,
        };
        Ok(Some(self.readings.insert(key, reading)))
    }

    /// Returns the Avro schemas of the subject that has the writer's, beginning with the newest.
    async fn versions(&self, key: &Use, writer: &SchemaVersion) -> Result<Vec<Arc<Avro>>> {
        let usual = format!("{}-{}", key.topic, key.part);
        let listed = match self.registry.versions(Some(&usual)).await {
            Ok(listed) if listed.iter().any(|it| it.id == writer.id) => listed,
            Err(error) if error.is_retryable() => return Err(error),
            _ => self.registry.versions(Some(&writer.subject)).await?,
        };
        let mut versions = Vec::new();
        for version in listed.iter().rev() {
            match self.codec(Name::Id(version.id)).await {
                Ok(codec) => versions.extend(codec.and_then(|it| it.avro().ok().cloned())),
                Err(error) if error.is_retryable() => return Err(error),
                // No program of this client has the types of a version that it cannot use.
                Err(_) => {}
            }
        }
        Ok(versions)
    }

    async fn codec(&self, name: Name) -> Result<Option<Arc<Codec>>> {
        if let Some(known) = self.codecs.get(&name) {
            return Ok(Some(known));
        }
        let found = match name {
            Name::Id(id) => self.registry.by_id(id).await?,
            Name::Guid(guid) => self.registry.by_guid(&guid.to_string()).await?,
        };
        let Some(version) = found else {
            return Ok(None);
        };
        let codec = Codec::load(&self.registry, version).await?;
        Ok(Some(self.codecs.insert(name, codec)))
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
        &self.reading.codec.version
    }

    /// Returns the full name of a Protobuf message, such as `shop.OrderPaid`.
    pub fn message_name(&self) -> Option<&str> {
        self.reading.codec.protobuf().ok()?.name(&self.path)
    }

    /// Returns the position of a Protobuf message in its schema. It is empty for other formats.
    /// Another version of the schema can have the message at another position.
    pub fn message_path(&self) -> &[u32] {
        &self.path
    }

    /// Returns the data without the id and the path.
    pub fn data(&self) -> &'a [u8] {
        self.data
    }

    /// Decodes Avro. Fields, the branches of unions and symbols are matched by name, so `T` can
    /// omit fields. Aliases and defaults are those of the [reader's](SchemaReader::with_schema)
    /// schema, or else of the subject's versions.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not a `T`.
    pub fn avro<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        let reading = &self.reading;
        let value = reading.codec.avro().and_then(|writer| {
            let expected = reading.expected.as_ref().unwrap_or(writer);
            writer.read(self.data, expected, &reading.history)
        });
        value.map_err(|it| self.place.error(it))
    }

    /// Decodes JSON.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not a `T`.
    pub fn json<T: serde::Deserialize<'a>>(&self) -> Result<T, DecodeError> {
        self.reading
            .codec
            .json()
            .map_err(|it| self.place.error(it))?;
        serde_json::from_slice(self.data).map_err(|it| self.place.error(it))
    }

    /// Decodes a message. If a topic has several types, check its [name](Self::message_name) first.
    ///
    /// # Errors
    /// Returns an error if the schema has another format, or if the data is not an `M`. That
    /// includes an `M` with the name of another message of the schema.
    pub fn protobuf<M: prost::Message + Default>(&self) -> Result<M, DecodeError> {
        let messages = self.reading.codec.protobuf();
        let fits = messages.and_then(|it| it.require::<M>(&self.path));
        fits.map_err(|it| self.place.error(it))?;
        M::decode(self.data).map_err(|it| self.place.error(it))
    }
}
