//! Decodes values with the schemas that they name.

use std::{collections::HashMap, future::Future, pin::Pin, sync::Arc};

use anyhow::Result;
use quipu_decode::{DecodeError, Decoder, RegisteredSchema, SchemaId};
use quipu_model::batch::Record;

use crate::api::{MAX_CACHED_SCHEMAS, Registry};

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A [`Decoder`], and the registry from which it gets its schemas.
#[derive(Clone, Debug)]
pub struct ValueDecoder {
    decoder: Decoder,
    registry: Option<Arc<Registry>>,
}

impl From<Decoder> for ValueDecoder {
    fn from(decoder: Decoder) -> Self {
        let registry = None;
        Self { decoder, registry }
    }
}

impl From<Arc<Registry>> for ValueDecoder {
    fn from(registry: Arc<Registry>) -> Self {
        Self {
            decoder: Decoder::Confluent(HashMap::new()),
            registry: Some(registry),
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
        if let (Decoder::Confluent(schemas), Some(registry)) = (&mut self.decoder, &self.registry)
            && let Some((id, _)) = value.and_then(SchemaId::split)
            && !schemas.get(&id).is_some_and(RegisteredSchema::is_usable)
        {
            if schemas.len() >= MAX_CACHED_SCHEMAS {
                schemas.clear();
            }
            schemas.insert(id, request(registry, id).await?);
        }
        Ok(&self.decoder)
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
                && let Ok(Some(json)) = self.decoder_for(Some(key)).await?.to_json(key)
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
fn request(registry: &Registry, id: SchemaId) -> BoxFuture<'_, Result<RegisteredSchema>> {
    Box::pin(registry.schema(id))
}
