//! A store in an S3 bucket.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::{
    ClientConfigKey, Error, GetOptions, GetRange, ObjectStore, PutMode, RetryConfig, UpdateVersion,
    aws::{AmazonS3, AmazonS3ConfigKey},
    path::Path,
};
use quipu_bucket::{is_refusal, s3_from_env};
use reqwest::Url;

use super::{Object, Write};
use crate::transient::Transient;

/// One request uploads a whole file.
const REQUEST_TIMEOUT: &str = "15m";
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_FILE: &str = "_probe";

#[derive(Clone, Debug)]
pub(super) struct Bucket {
    s3: Arc<AmazonS3>,
    prefix: Path,
}

impl Bucket {
    /// Takes the endpoint, the region and the credentials from the `AWS_…` variables.
    pub(super) fn new(bucket: &str, prefix: &str) -> Result<Self> {
        let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let builder = s3_from_env().map_err(anyhow::Error::msg)?;
        for key in [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint] {
            // The library panics on its first request to such an endpoint.
            let is_valid = |url: String| Url::parse(&url).is_ok_and(|url| url.has_host());
            ensure!(
                builder.get_config_value(&key).is_none_or(is_valid),
                "AWS_ENDPOINT_URL is not a URL: use https://HOST or http://HOST:PORT"
            );
        }
        let s3 = builder
            .with_bucket_name(bucket)
            .with_allow_http(true)
            .with_config(timeout, REQUEST_TIMEOUT)
            .with_retry(RetryConfig {
                retry_timeout: RETRY_TIMEOUT,
                ..RetryConfig::default()
            })
            .build()?;
        Ok(Self {
            s3: Arc::new(s3),
            prefix: Path::parse(prefix)?,
        })
    }

    fn key(&self, path: &str) -> Result<Path> {
        Ok(Path::parse(format!("{}/{path}", self.prefix))?)
    }

    /// Returns the whole object, or at most its last `length` bytes.
    pub(super) async fn read(&self, path: &str, length: Option<u64>) -> Result<Option<Object>> {
        let options = GetOptions::default().with_range(length.map(GetRange::Suffix));
        let response = match self.s3.get_opts(&self.key(path)?, options).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            response => response.map_err(classify)?,
        };
        let e_tag = response.meta.e_tag.clone();
        let bytes = response.bytes().await.map_err(classify)?;
        Ok(Some(Object { bytes, e_tag }))
    }

    pub(super) async fn list(&self, path: &str, first: &str) -> Result<Vec<String>> {
        let (directory, first) = (self.key(path)?, self.key(&format!("{path}/{first}"))?);
        let objects = self.s3.list_with_offset(Some(&directory), &first);
        let names = objects.map_ok(|it| it.location.filename().unwrap_or_default().to_owned());
        names.try_collect().await.map_err(classify)
    }

    pub(super) async fn write(
        &self,
        path: &str,
        bytes: Bytes,
        expected: Option<&Object>,
    ) -> Result<Write> {
        let mode = expected.map_or(PutMode::Create, |expected| {
            PutMode::Update(UpdateVersion {
                e_tag: expected.e_tag.clone(),
                version: None,
            })
        });
        let key = self.key(path)?;
        match self.s3.put_opts(&key, bytes.into(), mode.into()).await {
            Ok(_) => Ok(Write::Done),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(Write::Conflict),
            Err(error) => Err(classify(error)),
        }
    }

    /// Creates an empty object if it is missing, and tries two writes that must be refused. The
    /// object stays, so the exporter needs no permission to delete.
    pub(super) async fn check_conditional_writes(&self) -> Result<()> {
        let outdated = Object {
            bytes: Bytes::new(),
            e_tag: Some(format!("\"{:032x}\"", 0)),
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
}

/// The library has specific errors for most refusals that a retry cannot change.
fn classify(error: Error) -> anyhow::Error {
    match error {
        Error::Generic { source, .. } => match source.to_string() {
            text if is_refusal(&text) => anyhow::anyhow!(
                "{text}: check the bucket, AWS_REGION and the credentials, then start the export again"
            ),
            text => Transient(text).into(),
        },
        // The text of these errors already includes their causes.
        _ => anyhow::anyhow!("{error}"),
    }
}
