//! The requests to a registry, and the cache of its responses.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_decode::{AvroSchema, RegisteredSchema, SchemaId};
use reqwest::{StatusCode, Url};
use serde::Deserialize;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const MAX_REFERENCES: usize = 1000;
/// Corrupt records can name any number of ids, so a cache of this size is cleared.
pub(crate) const MAX_CACHED_SCHEMAS: usize = 10_000;
/// The registry's error codes for an unknown subject, version or id. A wrong URL has the same HTTP
/// status.
const NOT_FOUND_CODES: RangeInclusive<u32> = 40401..=40403;

/// The instances of a registry learn of a new schema at different times. A schema that is missing
/// is requested again after these pauses.
const PAUSES: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_millis(700),
];
/// Corrupt records must not slow a reader down, so only one miss in this time gets the pauses.
const PAUSE_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which the cache remembers that a schema cannot be used.
const UNUSABLE_LIFETIME: Duration = Duration::from_secs(1);

/// The error of a request that can succeed later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(String);

/// The part of a record that names a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A key often only looks as if it named a schema, so no reader waits for one.
    Key,
    Value,
}

/// A schema registry.
pub struct Registry {
    http: reqwest::Client,
    url: Url,
    /// The URL without its credentials, for messages.
    name: String,
    cache: Mutex<Cache>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Registry").field(&self.name).finish()
    }
}

#[derive(Default)]
struct Cache {
    /// Each schema with the time of its response.
    schemas: HashMap<SchemaId, (RegisteredSchema, Instant)>,
    paused_at: Option<Instant>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    schema: String,
    /// Absent for Avro.
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
struct Reference {
    subject: String,
    version: i32,
}

#[derive(Debug, Deserialize)]
struct Failure {
    error_code: u32,
}

impl Registry {
    /// Takes the value of `--registry`, and sends no request.
    ///
    /// # Errors
    /// Returns an error if the text is not an HTTP URL.
    pub fn new(url: &str) -> Result<Self> {
        let url = Url::parse(url).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.context("--registry is not a URL: use http://HOST:PORT or https://HOST")?;
        Ok(Self {
            http: reqwest::Client::builder()
                .timeout(REQUEST_TIMEOUT)
                .build()?,
            name: url.origin().ascii_serialization() + url.path().trim_end_matches('/'),
            url,
            cache: Mutex::default(),
        })
    }

    /// Fails if the registry does not respond. Otherwise, an outage of the registry would leave
    /// undecoded records in files that never change.
    pub(crate) async fn schema(&self, id: SchemaId, part: Part) -> Result<RegisteredSchema> {
        let mut cache = self.cache.lock().await;
        if let Some((schema, received)) = cache.schemas.get(&id)
            && (schema.is_usable() || received.elapsed() < UNUSABLE_LIFETIME)
        {
            return Ok(schema.clone());
        }
        let failed = || format!("cannot read schema {id} from the registry {}", self.name);
        let mut schema = self.fetch(id).await.with_context(failed)?;
        let is_due = |at: Instant| at.elapsed() > PAUSE_INTERVAL;
        let may_pause = part == Part::Value && cache.paused_at.is_none_or(is_due);
        for pause in PAUSES {
            if schema.is_some() || !may_pause {
                break;
            }
            cache.paused_at = Some(Instant::now());
            sleep(pause).await;
            schema = self.fetch(id).await.with_context(failed)?;
        }
        let missing = || RegisteredSchema::Unusable("which the registry does not have".into());
        let schema = schema.unwrap_or_else(missing);
        if cache.schemas.len() >= MAX_CACHED_SCHEMAS {
            cache.schemas.clear();
        }
        cache.schemas.insert(id, (schema.clone(), Instant::now()));
        Ok(schema)
    }

    async fn fetch(&self, id: SchemaId) -> Result<Option<RegisteredSchema>> {
        let unusable = |reason: String| RegisteredSchema::Unusable(reason.into());
        // Registries take signed ids, and refuse the path of a larger one.
        let entry = match i32::try_from(id.get()) {
            Ok(id) => self.get(&["schemas", "ids", &id.to_string()], None).await?,
            Err(_) => None,
        };
        let Some(entry) = entry else {
            return Ok(None);
        };
        Ok(Some(match entry.schema_type.as_deref() {
            None | Some("AVRO") => {
                let references = self.references(entry.references.unwrap_or_default());
                let references = references.await?;
                match references.map(|texts| AvroSchema::parse(&entry.schema, &texts)) {
                    Some(Ok(schema)) => RegisteredSchema::Avro(Arc::new(schema)),
                    Some(Err(error)) => unusable(format!("which is {error}")),
                    None => unusable("whose references are missing or too many".into()),
                }
            }
            Some("JSON") => RegisteredSchema::Json,
            Some(other) => unusable(format!("which has the unsupported type {other}")),
        }))
    }

    /// Returns the schemas that a schema uses, each after the schemas that it uses itself. Returns
    /// `None` if one is missing, or if there are too many.
    async fn references(&self, direct: Vec<Reference>) -> Result<Option<Vec<String>>> {
        let mut seen = HashSet::new();
        let mut ordered = Vec::new();
        let mut path = vec![(None, direct)];
        while let Some((schema, mut pending)) = path.pop() {
            let Some(reference) = pending.pop() else {
                ordered.extend(schema);
                continue;
            };
            path.push((schema, pending));
            if !seen.insert(reference.clone()) {
                continue;
            }
            let (subject, version) = (reference.subject, reference.version.to_string());
            // Old records still need a version that was deleted softly.
            let query = Some("deleted=true");
            let location = ["subjects", &subject, "versions", &version];
            let entry = self.get(&location, query).await?;
            let Some(entry) = entry.filter(|_| seen.len() <= MAX_REFERENCES) else {
                return Ok(None);
            };
            path.push((Some(entry.schema), entry.references.unwrap_or_default()));
        }
        Ok(Some(ordered))
    }

    async fn get(&self, path: &[&str], query: Option<&str>) -> Result<Option<Entry>> {
        let mut url = self.url.clone();
        let parameters: Vec<_> = self.url.query().into_iter().chain(query).collect();
        url.set_query(
            (!parameters.is_empty())
                .then(|| parameters.join("&"))
                .as_deref(),
        );
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        let failed = |error: reqwest::Error| {
            Unavailable(format!("{:#}", anyhow::Error::new(error.without_url())))
        };
        let mut response = self.http.get(url).send().await.map_err(failed)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            ensure!(
                body.len() <= MAX_RESPONSE_BYTES,
                "the response is larger than 16 MiB: check --registry"
            );
        }
        let error_code = serde_json::from_slice(&body).map(|it: Failure| it.error_code);
        match response.status() {
            StatusCode::OK => serde_json::from_slice(&body)
                .context("the response is not a schema: check --registry"),
            StatusCode::NOT_FOUND if error_code.is_ok_and(|it| NOT_FOUND_CODES.contains(&it)) => {
                Ok(None)
            }
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                bail!(Unavailable(format!("it responded with {status}")))
            }
            status => bail!("it responded with {status}: check the URL and the credentials"),
        }
    }
}
