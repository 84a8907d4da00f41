//! Decodes values with the schemas that they name.

use std::{collections::HashMap, future::Future, pin::Pin, sync::Arc, time::Duration};

use anyhow::Result;
use quipu_decode::{DecodeError, Decoder, RegisteredSchema, SchemaId};
use quipu_model::batch::Record;
use tokio::time::Instant;

use crate::api::{MAX_CACHED_SCHEMAS, Part, Registry};

/// A number in big-endian bytes looks like a header, and each number names another schema. After
/// this many keys without a schema, keys cause one request in each [`KEY_REQUEST_INTERVAL`].
const MAX_KEY_MISSES: usize = 8;
const KEY_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A [`Decoder`], and the registry from which it gets its schemas.
#[derive(Clone, Debug)]
pub struct ValueDecoder {
    decoder: Decoder,
    registry: Option<Arc<Registry>>,
    /// The number of requests for keys that found no schema, and the time of the last one.
    key_misses: Option<(usize, Instant)>,
}

impl From<Decoder> for ValueDecoder {
    fn from(decoder: Decoder) -> Self {
        Self {
            decoder,
            registry: None,
            key_misses: None,
        }
    }
}

impl From<Arc<Registry>> for ValueDecoder {
    fn from(registry: Arc<Registry>) -> Self {
        Self {
            decoder: Decoder::Confluent(HashMap::new()),
            registry: Some(registry),
            key_misses: None,
        }
    }
}

impl ValueDecoder {
    /// Returns the decoder with the schemas that it has so far.
    pub fn decoder(&self) -> &Decoder {
        &self.decoder
    }

    /// Returns a decoder that knows the schema of this value, if the value names one.
    ///
    /// # Errors
    /// Returns an error if the registry does not respond, or refuses the request.
    pub async fn decoder_for(&mut self, value: Option<&[u8]>) -> Result<&Decoder> {
        if let Some((id, _)) = value.and_then(|value| self.missing_schema(value)) {
            self.load(id, Part::Value).await?;
        }
        Ok(&self.decoder)
    }

    async fn decoder_for_key(&mut self, key: &[u8]) -> Result<&Decoder> {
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
        let schema = request(registry, id, part).await?;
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
            if let Some(key) = record.key.as_mut().filter(|_| self.registry.is_some())
                && let Ok(Some(json)) = self.decoder_for_key(key).await?.to_json(key)
            {
                *key = json.into();
            }
            let Some(value) = &mut record.value else {
                return Ok(None);
            };
            match self.decoder_for(Some(value)).await?.to_json(value) {
                Ok(Some(json)) => *value = json.into(),
                Ok(None) => {}
                Err(error) => return Ok(Some(error)),
            }
            Ok(None)
        })
    }
}

/// Keeps the code of the HTTP client in this crate.
fn request(
    registry: &Registry,
    id: SchemaId,
    part: Part,
) -> BoxFuture<'_, Result<RegisteredSchema>> {
    Box::pin(registry.schema(id, part))
}
