//! The requests to a registry with Confluent's REST API.

use std::{fmt, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::future::BoxFuture;
use quipu_proto::v1::{SchemaReference, SchemaVersion};
use reqwest::{StatusCode, Url};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The registry's error codes for an unknown subject, version, id or setting. A wrong URL has the
/// same HTTP status.
const NOT_FOUND_CODES: [u32; 4] = [40401, 40402, 40403, 40408];

/// Old records still need a version that was deleted softly.
pub(crate) const WITH_DELETED: &str = "deleted=true";

/// The form in which a registry returns a schema.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// The text that was registered.
    Source,
    /// The Base64 of a compiled Protobuf file. Some registries refuse this for other types of
    /// schemas, and some ignore it.
    Compiled,
}

impl Form {
    fn query(self) -> &'static [&'static str] {
        match self {
            Self::Source => &[],
            Self::Compiled => &["format=serialized"],
        }
    }
}

/// The error of a request that can succeed later.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(String);

/// The error for a schema that the user may not read.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Forbidden(pub String);

/// The client of a registry with Confluent's REST API. It prints as its URL without credentials.
pub struct RestClient {
    http: reqwest::Client,
    url: Url,
    option: &'static str,
}

impl fmt::Display for RestClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.url.origin().ascii_serialization();
        write!(f, "{origin}{}", self.url.path().trim_end_matches('/'))
    }
}

impl fmt::Debug for RestClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RestClient({self})")
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    /// Set in the response for a version of a subject.
    pub(crate) id: Option<u32>,
    guid: Option<String>,
    schema: String,
    /// Absent for Avro.
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    pub(crate) rule_set: Option<IgnoredAny>,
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

impl From<Entry> for SchemaVersion {
    fn from(entry: Entry) -> Self {
        let references = entry
            .references
            .into_iter()
            .flatten()
            .map(|it| SchemaReference {
                name: it.name,
                subject: it.subject,
                // The latest version is -1 there, and 0 here.
                version: it.version.try_into().unwrap_or(0),
            });
        Self {
            id: entry.id.unwrap_or(0),
            guid: entry.guid.unwrap_or_default(),
            format: entry.schema_type.unwrap_or_else(|| "AVRO".into()),
            text: entry.schema,
            references: references.collect(),
            ..Self::default()
        }
    }
}

impl RestClient {
    /// Sends no request. Errors name `option` as the place of the URL.
    ///
    /// # Errors
    /// Returns an error if the text is not an HTTP URL.
    pub fn new(url: &str, option: &'static str) -> Result<Self> {
        let url = crate::address::parse(url, option)?;
        let builder = || reqwest::Client::builder().timeout(REQUEST_TIMEOUT);
        // The library needs CA certificates, unless it is told to trust no server.
        let http = match builder().build() {
            Err(_) if url.scheme() == "http" => builder().tls_certs_only([]).build()?,
            built => built.with_context(|| {
                format!("{option} needs CA certificates for https: install those of the system, or set SSL_CERT_FILE")
            })?,
        };
        Ok(Self { http, url, option })
    }

    /// Returns the schema with an id, if the registry has it. The result may lack the id.
    ///
    /// # Errors
    /// Returns an error if the registry does not respond, or refuses the request.
    pub fn by_id(&self, id: u32, form: Form) -> BoxFuture<'_, Result<Option<SchemaVersion>>> {
        Box::pin(async move {
            let path = ["schemas", "ids", &id.to_string()];
            let entry: Option<Entry> = self.get(&path, form.query()).await?;
            Ok(entry.map(Into::into))
        })
    }

    /// Returns a version of a subject, also a deleted one. The number 0 selects the latest.
    ///
    /// # Errors
    /// Returns an error if the registry does not respond, or refuses the request.
    pub fn by_version<'a>(
        &'a self,
        subject: &'a str,
        number: u32,
        form: Form,
    ) -> BoxFuture<'a, Result<Option<SchemaVersion>>> {
        Box::pin(async move {
            let number = match number {
                0 => "latest".to_owned(),
                number => number.to_string(),
            };
            let path = ["subjects", subject, "versions", &number];
            let query = [&[WITH_DELETED], form.query()].concat();
            let entry: Option<Entry> = self.get(&path, &query).await?;
            Ok(entry.map(Into::into))
        })
    }

    /// Returns `None` if the registry says that it has no such thing.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[&str],
    ) -> Result<Option<T>> {
        let body = self.body(path, query).await?;
        let parsed = body.map(|it| serde_json::from_slice(&it)).transpose();
        parsed.with_context(|| format!("the response is not a schema: check {}", self.option))
    }

    async fn body(&self, path: &[&str], query: &[&str]) -> Result<Option<Vec<u8>>> {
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
                "the response is larger than 16 MiB: check {}",
                self.option
            );
        }
        let error_code = serde_json::from_slice(&body).map(|it: Failure| it.error_code);
        match response.status() {
            StatusCode::OK => Ok(Some(body)),
            StatusCode::NOT_FOUND if error_code.is_ok_and(|it| NOT_FOUND_CODES.contains(&it)) => {
                Ok(None)
            }
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                bail!(Unavailable(format!("it responded with {status}")))
            }
            status => {
                let problem =
                    format!("it responded with {status}: check the URL and the credentials");
                ensure!(status != StatusCode::FORBIDDEN, Forbidden(problem));
                bail!(problem)
            }
        }
    }
}
