//! The requests to a registry, and the cache of its responses.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_decode::{AvroSchema, ProtobufFile, ProtobufSchema, RegisteredSchema, SchemaId};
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

/// Old records still need a version that was deleted softly.
const WITH_DELETED: &str = "deleted=true";
/// Asks for the Base64 of a compiled Protobuf file instead of its source. Some registries refuse
/// this for other types of schemas.
const COMPILED: &str = "format=serialized";

const MISSING_REFERENCES: &str = "whose references are missing or too many";
const NOT_COMPILED: &str = "which the registry returns only as source: use --protobuf-schema";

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
    /// Set in the response for a version of a subject.
    id: Option<i32>,
    schema: String,
    /// Absent for Avro.
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Debug, Deserialize)]
struct Reference {
    /// For Protobuf, the path in the `import` statement.
    #[serde(default)]
    name: String,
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
        let url = crate::address::parse(url)?;
        let builder = || reqwest::Client::builder().timeout(REQUEST_TIMEOUT);
        // The library needs CA certificates, unless it is told to trust no server.
        let http = match builder().build() {
            Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build()?,
            built => built.context("--registry needs CA certificates for https: install those of the system, or set SSL_CERT_FILE")?,
        };
        Ok(Self {
            http,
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
        let missing = || unusable("which the registry does not have");
        let schema = schema.unwrap_or_else(missing);
        if cache.schemas.len() >= MAX_CACHED_SCHEMAS {
            cache.schemas.clear();
        }
        cache.schemas.insert(id, (schema.clone(), Instant::now()));
        Ok(schema)
    }

    async fn fetch(&self, id: SchemaId) -> Result<Option<RegisteredSchema>> {
        // Registries take signed ids, and refuse the path of a larger one.
        let Ok(id) = i32::try_from(id.get()) else {
            return Ok(None);
        };
        let Some(entry) = self.by_id(id, &[]).await? else {
            return Ok(None);
        };
        Ok(Some(match entry.schema_type.as_deref() {
            None | Some("AVRO") => self.avro(entry).await?,
            Some("PROTOBUF") => self.protobuf(id, entry).await?,
            Some("JSON") => RegisteredSchema::Json,
            Some(other) => unusable(format_args!("which has the unsupported type {other}")),
        }))
    }

    async fn avro(&self, entry: Entry) -> Result<RegisteredSchema> {
        let direct = entry.references.unwrap_or_default();
        let Some(references) = self.references(direct, &[WITH_DELETED]).await? else {
            return Ok(unusable(MISSING_REFERENCES));
        };
        let texts: Vec<_> = references.into_iter().map(|(_, it)| it.schema).collect();
        Ok(match AvroSchema::parse(&entry.schema, &texts) {
            Ok(schema) => RegisteredSchema::Avro(Arc::new(schema)),
            Err(error) => unusable(format_args!("which is {error}")),
        })
    }

    async fn protobuf(&self, id: i32, entry: Entry) -> Result<RegisteredSchema> {
        let Some(root) = self.compiled(Some(id), &entry.schema).await? else {
            return Ok(unusable(NOT_COMPILED));
        };
        let direct = entry.references.unwrap_or_default();
        let Some(references) = self.references(direct, &[WITH_DELETED, COMPILED]).await? else {
            return Ok(unusable(MISSING_REFERENCES));
        };
        let mut imports = Vec::new();
        for (name, entry) in references {
            match self.compiled(entry.id, &entry.schema).await? {
                Some(file) => imports.push((name, file)),
                None => return Ok(unusable(NOT_COMPILED)),
            }
        }
        Ok(match ProtobufSchema::new(root, imports) {
            Ok(schema) => RegisteredSchema::Protobuf(schema),
            Err(error) => unusable(format_args!("which cannot be used: {error}")),
        })
    }

    /// Returns the compiled form of a Protobuf schema. If `text` is its source, this requests the
    /// schema by its id, because some registries compile only for that request.
    async fn compiled(&self, id: Option<i32>, text: &str) -> Result<Option<ProtobufFile>> {
        Ok(match (ProtobufFile::from_base64(text), id) {
            (None, Some(id)) => {
                let entry = self.by_id(id, &[COMPILED]).await?;
                entry.and_then(|entry| ProtobufFile::from_base64(&entry.schema))
            }
            (file, _) => file,
        })
    }

    async fn by_id(&self, id: i32, query: &[&str]) -> Result<Option<Entry>> {
        self.get(&["schemas", "ids", &id.to_string()], query).await
    }

    /// Returns the schemas that a schema uses with their names, each after the schemas that it uses
    /// itself. Returns `None` if one is missing, or if there are too many.
    async fn references(
        &self,
        direct: Vec<Reference>,
        query: &[&str],
    ) -> Result<Option<Vec<(String, Entry)>>> {
        let mut seen = HashSet::new();
        let mut ordered = Vec::new();
        let mut path = vec![(None, direct)];
        while let Some((schema, mut pending)) = path.pop() {
            let Some(reference) = pending.pop() else {
                ordered.extend(schema);
                continue;
            };
            path.push((schema, pending));
            if !seen.insert((reference.subject.clone(), reference.version)) {
                continue;
            }
            let (subject, version) = (reference.subject, reference.version.to_string());
            let location = ["subjects", &subject, "versions", &version];
            let entry = self.get(&location, query).await?;
            let Some(mut entry) = entry.filter(|_| seen.len() <= MAX_REFERENCES) else {
                return Ok(None);
            };
            let further = entry.references.take().unwrap_or_default();
            path.push((Some((reference.name, entry)), further));
        }
        Ok(Some(ordered))
    }

    async fn get(&self, path: &[&str], query: &[&str]) -> Result<Option<Entry>> {
        let mut url = self.url.clone();
        let parameters: Vec<_> = self
            .url
            .query()
            .into_iter()
            .chain(query.iter().copied())
            .collect();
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

fn unusable(reason: impl fmt::Display) -> RegisteredSchema {
    RegisteredSchema::Unusable(reason.to_string().into())
}
