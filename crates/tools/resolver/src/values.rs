//! Decodes values with the schemas that they name.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::Result;
use futures::future::BoxFuture;
use quipu_decode::{DecodeError, Decoder, RegisteredSchema, SchemaId};
use quipu_model::{batch::Record, headers};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    api::{MAX_CACHED_SCHEMAS, Part, Registry},
    origin::SchemaKey,
};

/// A number in big-endian bytes looks like a header, and each number names another schema. After
/// this many keys without a schema, keys cause one request in each [`KEY_REQUEST_INTERVAL`].
const MAX_KEY_MISSES: usize = 8;
const KEY_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

const MAX_HEADER_BYTES: usize = 256;
const KEY_HEADER: &str = "__key_schema_id";

/// A [`Decoder`], and the registry from which it gets its schemas.
#[derive(Clone, Debug)]
pub struct ValueDecoder {
    decoder: Decoder,
    registry: Option<Arc<Registry>>,
    /// The number of requests for keys that found no schema, and the time of the last one.
    key_misses: Option<(usize, Instant)>,
    /// The decoder for each header that has named a usable schema.
    by_header: HashMap<Vec<u8>, Decoder>,
}

impl From<Decoder> for ValueDecoder {
    fn from(decoder: Decoder) -> Self {
        Self {
            decoder,
            registry: None,
            key_misses: None,
            by_header: HashMap::new(),
        }
    }
}

impl From<Arc<Registry>> for ValueDecoder {
    fn from(registry: Arc<Registry>) -> Self {
        Self {
            decoder: Decoder::Confluent(HashMap::new()),
            registry: Some(registry),
            key_misses: None,
            by_header: HashMap::new(),
        }
    }
}

impl ValueDecoder {
    /// Returns the decoder with the schemas that it has so far.
    pub fn decoder(&self) -> &Decoder {
        &self.decoder
    }

    /// Returns a decoder that knows the schema of the value, if the record names one.
    ///
    /// # Errors
    /// Returns an error if the registry does not respond, or refuses the request.
    pub async fn decoder_for(&mut self, record: &Record) -> Result<&Decoder> {
        if let Some(header) = headers::value(&record.headers, headers::VALUE_SCHEMA_ID)
            && self.load_header(header).await?
        {
            return Ok(&self.by_header[header]);
        }
        let value = record.value.as_deref();
        if let Some((id, _)) = value.and_then(|value| self.missing_schema(value)) {
            self.load(id, Part::Value).await?;
        }
        Ok(&self.decoder)
    }

    /// Like [`decoder_for`](Self::decoder_for), for the key of the record.
    ///
    /// # Errors
    /// Returns an error if the registry does not respond, or refuses the request.
    pub async fn decoder_for_key(&mut self, record: &Record, key: &[u8]) -> Result<&Decoder> {
        if let Some(header) = headers::value(&record.headers, KEY_HEADER)
            && self.load_header(header).await?
        {
            return Ok(&self.by_header[header]);
        }
        if let Some((id, was_requested)) = self.missing_schema(key) {
            let may_request = self.key_misses.is_none_or(|(misses, last)| {
                (misses < MAX_KEY_MISSES && !was_requested)
                    || last.elapsed() >= KEY_REQUEST_INTERVAL
            });
            if may_request && !self.load(id, Part::Key).await? {
                let misses = self.key_misses.map_or(0, |(misses, _)| misses);
                self.key_misses = Some((misses + 1, Instant::now()));
            }
        }
        Ok(&self.decoder)
    }

    /// Returns whether there is a decoder for a header. Such a header has the byte 1, the GUID of a
    /// schema, and for Protobuf the path to a message.
    async fn load_header(&mut self, header: &[u8]) -> Result<bool> {
        if self.by_header.contains_key(header) {
            return Ok(true);
        }
        let named = header
            .strip_prefix(&[1])
            .and_then(<[u8]>::split_first_chunk);
        let named = named.filter(|_| header.len() <= MAX_HEADER_BYTES);
        let (Some(registry), Some((guid, path))) = (&self.registry, named) else {
            return Ok(false);
        };
        let key = SchemaKey::Guid(Uuid::from_bytes(*guid));
        let found = registry.schema(key, Part::Value).await?;
        let Some((id, schema)) = found.filter(|it| it.1.is_usable()) else {
            return Ok(false);
        };
        if self.by_header.len() >= MAX_CACHED_SCHEMAS {
            self.by_header.clear();
        }
        let decoder = Decoder::Named(id, schema, path.to_vec());
        self.by_header.insert(header.to_vec(), decoder);
        Ok(true)
    }

    /// Returns the id in the header, unless the decoder can use that schema. Also returns whether
    /// the decoder has requested it before.
    fn missing_schema(&self, bytes: &[u8]) -> Option<(SchemaId, bool)> {
        let Decoder::Confluent(schemas) = &self.decoder else {
            return None;
        };
        let (id, _) = SchemaId::split(bytes)?;
        let known = schemas.get(&id);
        (!known.is_some_and(RegisteredSchema::is_usable)).then_some((id, known.is_some()))
    }

    /// Adds a schema to the decoder, and returns whether it is usable.
    async fn load(&mut self, id: SchemaId, part: Part) -> Result<bool> {
        let (Decoder::Confluent(schemas), Some(registry)) = (&mut self.decoder, &self.registry)
        else {
            return Ok(false);
        };
        let found = registry.schema(SchemaKey::Id(id.get()), part).await?;
        let schema = found.map_or_else(|| registry.missing(), |it| it.1);
        let is_usable = schema.is_usable();
        if schemas.len() >= MAX_CACHED_SCHEMAS {
            schemas.clear();
        }
        schemas.insert(id, schema);
        Ok(is_usable)
    }

    /// Replaces the value of a record with its JSON, and also a key that names its schema. Returns
    /// the reason if the value stays as it is although it should be decoded.
    ///
    /// # Errors
    /// Returns the errors of [`decoder_for`](Self::decoder_for).
    pub fn convert<'a>(
        &'a mut self,
        record: &'a mut Record,
    ) -> BoxFuture<'a, Result<Option<DecodeError>>> {
        Box::pin(async move {
            // A number in big-endian bytes looks like a header too, so an error means nothing.
            if let Some(key) = record.key.as_ref().filter(|_| self.registry.is_some())
                && let Ok(Some(json)) = self.decoder_for_key(record, key).await?.to_json(key)
            {
                record.key = Some(json.into());
            }
            let Some(value) = &record.value else {
                return Ok(None);
            };
            match self.decoder_for(record).await?.to_json(value) {
                Ok(Some(json)) => record.value = Some(json.into()),
                Ok(None) => {}
                Err(error) => return Ok(Some(error)),
            }
            Ok(None)
        })
    }
}
