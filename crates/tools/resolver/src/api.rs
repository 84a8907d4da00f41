//! A registry, and the cache of its schemas.

use std::{collections::HashMap, fmt, time::Duration};

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use quipu_decode::{Encoder, RegisteredSchema, SchemaId};
use quipu_proto::v1::SchemaVersion;
use quipu_registry::RestClient;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use crate::origin::{Origin, SchemaKey, SchemaSource, unusable};

/// Corrupt records can name any number of ids, so a cache of this size is cleared.
pub(crate) const MAX_CACHED_SCHEMAS: usize = 10_000;

/// The instances of another registry learn of a new schema at different times. A schema that is
/// missing is requested again after these pauses.
const PAUSES: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_millis(700),
];
/// Corrupt records must not slow a reader down, so only one miss in this time gets the pauses.
const PAUSE_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which the cache remembers that a schema cannot be used.
const UNUSABLE_LIFETIME: Duration = Duration::from_secs(1);

/// The part of a record that names a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A key often only looks as if it named a schema, so no reader waits for one.
    Key,
    Value,
}

/// A schema registry.
pub struct Registry {
    origin: Origin,
    cache: Mutex<Cache>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.origin)
    }
}

type Found = Option<(SchemaId, RegisteredSchema)>;

#[derive(Default)]
struct Cache {
    /// Each response with its time.
    schemas: HashMap<SchemaKey, (Found, Instant)>,
    paused_at: Option<Instant>,
}

impl Registry {
    /// Takes the value of `--registry`, and sends no request.
    ///
    /// # Errors
    /// Returns an error if the text is not an HTTP URL.
    pub fn new(url: &str) -> Result<Self> {
        Ok(Self {
            origin: Origin::Rest(RestClient::new(url, "--registry")?),
            cache: Mutex::default(),
        })
    }

    /// Refers to the registry of a cluster. A value whose id it lacks is treated as if there were
    /// no registry.
    pub fn of_cluster(source: Box<dyn SchemaSource>) -> Self {
        Self {
            origin: Origin::Cluster(source),
            cache: Mutex::default(),
        }
    }

    /// Returns the encoder for one of the registry's schemas. `message` selects another Protobuf
    /// message than the first.
    ///
    /// # Errors
    /// Returns an error if a referenced schema cannot be read, or if there is no such message.
    pub fn encoder<'a>(
        &'a self,
        version: SchemaVersion,
        message: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Encoder>> {
        Box::pin(self.origin.encoder(version, message))
    }

    /// Returns what a decoder keeps for an id that the registry lacks.
    pub(crate) fn missing(&self) -> RegisteredSchema {
        match self.origin {
            Origin::Rest(_) => unusable("which the registry does not have"),
            Origin::Cluster(_) => RegisteredSchema::Unknown,
        }
    }

    /// Fails if the registry does not respond. Otherwise, an outage of the registry would leave
    /// undecoded records in files that never change.
    pub(crate) fn schema(&self, key: SchemaKey, part: Part) -> BoxFuture<'_, Result<Found>> {
        Box::pin(async move {
            let mut cache = self.cache.lock().await;
            if let Some((found, received)) = cache.schemas.get(&key)
                && (found.as_ref().is_some_and(|it| it.1.is_usable())
                    || received.elapsed() < UNUSABLE_LIFETIME)
            {
                return Ok(found.clone());
            }
            let failed = || format!("cannot read schema {key} from {}", self.origin);
            let mut found = self.origin.fetch(&key).await.with_context(failed)?;
            let is_due = |at: Instant| at.elapsed() > PAUSE_INTERVAL;
            let may_lag = matches!((&self.origin, &key), (Origin::Rest(_), SchemaKey::Id(_)));
            let may_pause = may_lag && part == Part::Value && cache.paused_at.is_none_or(is_due);
            for pause in PAUSES {
                if found.is_some() || !may_pause {
                    break;
                }
                cache.paused_at = Some(Instant::now());
                sleep(pause).await;
                found = self.origin.fetch(&key).await.with_context(failed)?;
            }
            if cache.schemas.len() >= MAX_CACHED_SCHEMAS {
                cache.schemas.clear();
            }
            cache.schemas.insert(key, (found.clone(), Instant::now()));
            Ok(found)
        })
    }
}
