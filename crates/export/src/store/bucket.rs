//! A store in a bucket of S3, Google Cloud or Azure.

use std::{fmt, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::{
    Error, GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, PutPayload,
    PutResult, RetryConfig, UpdateVersion, UploadPart, WriteMultipart, aws::AmazonS3Builder,
    path::Path,
};
use quipu_bucket::{describe_error, is_refusal, open_store, s3_builder};

use super::{Listed, Object, Write};
use crate::transient::Transient;

const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// S3 needs at least 5 MiB in each part but the last.
pub(super) const PART_BYTES: usize = 8 << 20;
const PARTS_IN_FLIGHT: usize = 2;
const PROBE_FILE: &str = "_probe";

#[derive(Clone)]
pub(super) struct Bucket {
    store: Arc<dyn ObjectStore>,
    scheme: String,
    name: String,
    prefix: Path,
}

/// The store would show its credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}/{}", self.scheme, self.name, self.prefix)
    }
}

impl Bucket {
    /// Takes the endpoint, the region and the credentials from the environment, as a node does.
    pub(super) fn new(
        url: &str,
        adjust: impl FnOnce(AmazonS3Builder) -> AmazonS3Builder,
    ) -> Result<Self> {
        let (scheme, location) = url.split_once("://").unwrap_or_default();
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let store: Arc<dyn ObjectStore> = if scheme == "s3" {
            let builder = s3_builder().map_err(anyhow::Error::msg)?;
            Arc::new(adjust(builder.with_bucket_name(name).with_retry(retry)).build()?)
        } else {
            let opened = open_store(&format!("{scheme}://{name}"), retry);
            opened.map_err(|error| anyhow!("{error}"))?.0.into()
        };
        Ok(Self {
            store,
            scheme: scheme.to_owned(),
            name: name.to_owned(),
            prefix: Path::parse(prefix.trim_matches('/'))?,
        })
    }

    pub(super) fn location(&self) -> Result<String> {
        if self.scheme != "az" {
            return Ok(format!("{self:?}"));
        }
        let account = std::env::var("AZURE_STORAGE_ACCOUNT_NAME");
        let account = account.context("an Iceberg table needs AZURE_STORAGE_ACCOUNT_NAME")?;
        let (name, prefix) = (&self.name, &self.prefix);
        Ok(format!(
            "abfss://{name}@{}.dfs.core.windows.net/{prefix}",
            account.trim()
        ))
    }

    /// Returns the place of a URL, if it is in this bucket.
    pub(super) fn moved(&self, url: &str) -> Result<Option<Self>> {
        let path = url.strip_prefix(&format!("{}://{}", self.scheme, self.name));
        let Some(path) = path.filter(|it| it.is_empty() || it.starts_with('/')) else {
            return Ok(None);
        };
        let prefix = Path::parse(path.trim_matches('/'))?;
        Ok(Some(Self {
            prefix,
            ..self.clone()
        }))
    }

    pub(super) fn parent(&self) -> Option<String> {
        let prefix = Some(self.prefix.as_ref()).filter(|it| !it.is_empty())?;
        let parent = prefix.rsplit_once('/').map_or("", |it| it.0);
        Some(format!("{}://{}/{parent}", self.scheme, self.name))
    }

    pub(super) async fn find(&self, matches: fn(&str) -> bool) -> Result<Option<String>> {
        let mut objects = self.store.list(Some(&self.prefix));
        while let Some(object) = objects.try_next().await.map_err(|it| self.classify(&it))? {
            if let Some(name) = object.location.filename().filter(|it| matches(it)) {
                return Ok(Some(name.to_owned()));
            }
        }
        Ok(None)
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool> {
        match self.store.head(&self.key(path)?).await {
            Err(Error::NotFound { .. }) => Ok(false),
            found => found.map(|_| true).map_err(|it| self.classify(&it)),
        }
    }

    fn key(&self, path: &str) -> Result<Path> {
        Ok(Path::parse(format!("{}/{path}", self.prefix))?)
    }

    /// Returns the whole object, or at most its last `length` bytes.
    pub(super) async fn read(&self, path: &str, length: Option<u64>) -> Result<Option<Object>> {
        let key = self.key(path)?;
        let reading = async {
            let range = match length {
                // Azure has no ranges from the end.
                Some(length) if self.scheme == "az" => {
                    let size = self.store.head(&key).await?.size;
                    (size > length).then(|| GetRange::Offset(size - length))
                }
                length => length.map(GetRange::Suffix),
            };
            let options = GetOptions::default().with_range(range);
            let response = self.store.get_opts(&key, options).await?;
            let version = Some(UpdateVersion {
                e_tag: response.meta.e_tag.clone(),
                version: response.meta.version.clone(),
            });
            let bytes = response.bytes().await?;
            Ok(Object { bytes, version })
        };
        match reading.await {
            Err(Error::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(|it| self.classify(&it)),
        }
    }

    pub(super) async fn list(&self, path: &str, first: &str) -> Result<Vec<Listed>> {
        let (directory, first) = (self.key(path)?, self.key(&format!("{path}/{first}"))?);
        let objects = self.store.list_with_offset(Some(&directory), &first);
        let files = objects.map_ok(|it| Listed {
            name: it.location.filename().unwrap_or_default().to_owned(),
            modified: it.last_modified.into(),
        });
        files.try_collect().await.map_err(|it| self.classify(&it))
    }

    pub(super) async fn delete(&self, path: &str) -> Result<()> {
        match self.store.delete(&self.key(path)?).await {
            Err(Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(|it| self.classify(&it)),
        }
    }

    pub(super) async fn put(&self, path: &str, bytes: Bytes) -> Result<()> {
        let written = self.store.put(&self.key(path)?, bytes.into()).await;
        written.map(drop).map_err(|it| self.classify(&it))
    }

    pub(super) async fn begin_parts(&self, path: &str) -> Result<WriteMultipart> {
        let upload = self.store.put_multipart(&self.key(path)?).await;
        let upload = upload.map_err(|it| self.classify(&it))?;
        Ok(WriteMultipart::new_with_chunk_size(
            Box::new(QuietAbort(upload)),
            PART_BYTES,
        ))
    }

    pub(super) async fn add_parts(&self, parts: &mut WriteMultipart, bytes: Bytes) -> Result<()> {
        let waited = parts.wait_for_capacity(PARTS_IN_FLIGHT).await;
        waited.map_err(|it| self.classify(&it))?;
        parts.put(bytes);
        Ok(())
    }

    pub(super) async fn finish_parts(&self, parts: WriteMultipart) -> Result<()> {
        parts
            .finish()
            .await
            .map(drop)
            .map_err(|it| self.classify(&it))
    }

    pub(super) async fn write(
        &self,
        path: &str,
        bytes: Bytes,
        expected: Option<&Object>,
    ) -> Result<Write> {
        let version = expected.and_then(|it| it.version.clone());
        let mode = version.map_or(PutMode::Create, PutMode::Update);
        let key = self.key(path)?;
        match self.store.put_opts(&key, bytes.into(), mode.into()).await {
            Ok(_) => Ok(Write::Done),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(Write::Conflict),
            Err(error) => Err(self.classify(&error)),
        }
    }

    /// Creates an empty object if it is missing, and tries two writes that must be refused. The
    /// object stays, so the exporter needs no permission to delete.
    pub(super) async fn check_conditional_writes(&self) -> Result<()> {
        let outdated = Object {
            bytes: Bytes::new(),
            version: Some(UpdateVersion {
                e_tag: Some(format!("\"{:032x}\"", 0)),
                version: Some("1".to_owned()),
            }),
        };
        let _ = self.write(PROBE_FILE, Bytes::new(), None).await?;
        for (header, expected) in [("If-None-Match", None), ("If-Match", Some(&outdated))] {
            ensure!(
                self.write(PROBE_FILE, Bytes::new(), expected).await? == Write::Conflict,
                "the server ignores {header}, so two exporters could duplicate records: use a server with conditional writes, or export to a directory"
            );
        }
        Ok(())
    }

    /// The library has specific errors for most refusals that a retry cannot change.
    fn classify(&self, error: &Error) -> anyhow::Error {
        let (cause, region) = (
            describe_error(error),
            if self.scheme == "s3" {
                ", AWS_REGION"
            } else {
                ""
            },
        );
        match error {
            Error::Generic { source, .. } if !is_refusal(&source.to_string()) => {
                Transient(cause).into()
            }
            _ => anyhow!(
                "{cause}: check the bucket{region} and the credentials, then start the export again"
            ),
        }
    }
}

/// The library would report a refused abort in place of the failure that has caused it.
#[derive(Debug)]
struct QuietAbort(Box<dyn MultipartUpload>);

#[async_trait::async_trait]
impl MultipartUpload for QuietAbort {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.0.put_part(data)
    }

    async fn complete(&mut self) -> object_store::Result<PutResult> {
        self.0.complete().await
    }

    async fn abort(&mut self) -> object_store::Result<()> {
        self.0.abort().await.or(Ok(()))
    }
}
