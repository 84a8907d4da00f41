//! Decodes the records whose schema is known.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use quipu_client::{SchemaRegistry, SchemaVersion, StoredRecord};
use quipu_decode::DecodeError;
use quipu_model::headers;
use quipu_resolver::{Lookup, Registry, SchemaKey, SchemaSource, ValueDecoder};
use tokio::sync::OnceCell;

use crate::visit::Visit;

/// The part of a record that can name a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Value,
}

impl Part {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    /// The header in which Confluent's serializers can name the schema.
    pub(crate) fn header(self) -> &'static str {
        match self {
            Self::Key => quipu_model::headers::KEY_SCHEMA_ID,
            Self::Value => quipu_model::headers::VALUE_SCHEMA_ID,
        }
    }
}

/// Binary values can each seem to name another id. After so many requests for single ids, one list
/// says which of them exist.
const MAX_BLIND_LOOKUPS: usize = 32;

/// No cache outlives the request, so each page obeys the present rights of its visitor.
pub(crate) fn registry(visit: &Visit, was_refused: Arc<AtomicBool>) -> Arc<Registry> {
    Arc::new(Registry::of_cluster(Box::new(VisibleSchemas {
        registry: visit.client().schemas(),
        lookups: AtomicUsize::new(0),
        ids: OnceCell::new(),
        was_refused,
    })))
}

/// How a value relates to the known schemas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fit {
    /// It names none of them.
    #[default]
    Plain,
    Decoded,
    /// It seems to name one that the visitor may not read.
    Hidden,
    /// It cannot be decoded, for this reason.
    Broken(String),
}

/// The schema with which a key or a value was written.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) id: u32,
    /// Empty unless the schema is Protobuf.
    pub(crate) message: String,
}

fn names_schema_in_header(record: &StoredRecord) -> bool {
    headers::value(&record.headers, Part::Value.header()).is_some()
}

/// The decoding for one request.
#[derive(Debug, Default)]
pub(crate) struct Decoding {
    decoder: Option<ValueDecoder>,
    /// The error of the registry. It is not asked again, so that a page waits for it only once.
    failure: Option<String>,
    /// Whether the visitor lacks the right to a schema.
    was_refused: Arc<AtomicBool>,
}

impl Decoding {
    pub(crate) fn new(visit: &Visit, topic: &str) -> Self {
        let schemas = visit.console.config.registry.as_ref();
        let was_refused = Arc::default();
        let configured = schemas.and_then(|it| it.decoder(topic));
        Self {
            decoder: Some(
                configured.unwrap_or_else(|| registry(visit, Arc::clone(&was_refused)).into()),
            ),
            failure: None,
            was_refused,
        }
    }

    /// Replaces Avro and Protobuf with JSON.
    pub(crate) async fn apply(&mut self, record: &mut StoredRecord) -> Fit {
        let (Some(decoder), stored) = (&mut self.decoder, record.value.clone()) else {
            return Fit::Plain;
        };
        match decoder.convert(record).await {
            Ok(None) if stored != record.value || names_schema_in_header(record) => Fit::Decoded,
            Ok(Some(DecodeError::NeedsRegistry(_))) if self.was_refused.load(Relaxed) => {
                Fit::Hidden
            }
            // Any binary value can begin with a zero byte.
            Ok(None | Some(DecodeError::NeedsRegistry(_))) => Fit::Plain,
            Ok(Some(problem)) => Fit::Broken(problem.to_string()),
            Err(error) => {
                self.decoder = None;
                Fit::Broken(self.failure.insert(format!("{error:#}")).clone())
            }
        }
    }

    /// Returns the schema that a part of a stored record names.
    pub(crate) async fn schema_of(&mut self, record: &StoredRecord, part: Part) -> Option<Written> {
        let decoder = self.decoder.as_mut()?;
        let (decoder, bytes) = match (part, &record.key, &record.value) {
            (Part::Key, Some(key), _) => (decoder.decoder_for_key(record, key).await, key),
            (Part::Value, _, Some(value)) => (decoder.decoder_for(record).await, value),
            _ => return None,
        };
        let encoded = decoder.ok()?.select(bytes).ok()??;
        Some(Written {
            id: encoded.id?.get(),
            message: encoded.writer?.message().to_owned(),
        })
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}

/// The schemas of the cluster that the visitor may read. Other records are shown as they are.
#[derive(Debug)]
struct VisibleSchemas {
    registry: SchemaRegistry,
    lookups: AtomicUsize,
    ids: OnceCell<HashSet<u32>>,
    was_refused: Arc<AtomicBool>,
}

impl VisibleSchemas {
    async fn by_id(&self, id: u32) -> quipu_client::Result<Option<SchemaVersion>> {
        let is_listed = self.lookups.fetch_add(1, Relaxed) >= MAX_BLIND_LOOKUPS;
        if is_listed
            && !self
                .ids
                .get_or_try_init(|| self.list_ids())
                .await?
                .contains(&id)
        {
            return Ok(None);
        }
        self.registry.by_id(id).await
    }

    async fn list_ids(&self) -> quipu_client::Result<HashSet<u32>> {
        let versions = self.registry.versions(None).await?;
        Ok(versions.iter().map(|it| it.id).collect())
    }
}

impl SchemaSource for VisibleSchemas {
    fn get<'a>(&'a self, key: &'a SchemaKey) -> Lookup<'a> {
        Box::pin(async move {
            let found = match key {
                SchemaKey::Id(id) => self.by_id(*id).await,
                SchemaKey::Guid(guid) => self.registry.by_guid(&guid.to_string()).await,
                SchemaKey::Version(subject, number) => {
                    self.registry.version(subject, Some(*number)).await
                }
            };
            match found {
                Err(error) if error.is_forbidden() => {
                    self.was_refused.store(true, Relaxed);
                    Ok(None)
                }
                found => Ok(found?.map(Into::into)),
            }
        })
    }
}
