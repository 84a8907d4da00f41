//! Opens the store that a URL names.

use std::{fmt, sync::Arc, time::Duration};

use object_store::{
    BackoffConfig, ClientConfigKey, ObjectStore, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::AzureConfigKey,
    gcp::GoogleConfigKey,
    local::LocalFileSystem,
    path::Path,
};
use quipu_remote::{Bucket, BucketError, BucketErrorKind};
use tokio::sync::Mutex;

use crate::{
    environment::{azure_from_env, google_from_env, s3_from_env},
    link::Link,
    network::Network,
    requests::{build_azure, build_google, build_s3},
    store::Store,
    uploader::Uploader,
};

/// [`Store`] sets the time limit of each request, which depends on its size.
const CLIENT_TIMEOUT: &str = "15m";

/// Opens buckets. The simulator has its own.
pub trait BucketOpener: fmt::Debug + Send + Sync + 'static {
    /// Sends no request yet.
    ///
    /// # Errors
    /// Returns an error if the URL or the settings in the environment are invalid.
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError>;
}

/// Opens directories and the stores of S3, Google Cloud and Azure. The endpoint, the region and the
/// credentials come from the environment or from the machine's identity.
#[derive(Clone, Copy, Debug)]
pub struct ObjectStores;

impl BucketOpener for ObjectStores {
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        let refused = |message: String| BucketError::new(BucketErrorKind::Refused, message);
        if url.contains("://") && url.contains(['@', '?', '#']) {
            return Err(refused("the URL of a bucket has no credentials or options: give them to the nodes in environment variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL".to_owned()));
        }
        // The callers retry for longer, and report the failure meanwhile.
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_secs(5),
            backoff: BackoffConfig::default(),
        };
        let open = || {
            open_store(url, retry.clone())
                .map_err(|cause| refused(format!("cannot use the bucket {url:?}: {cause}")))
        };
        let ((store, prefix), (for_uploads, _)) = (open()?, open()?);
        let url = url.trim_end_matches('/').to_owned();
        let path = url.strip_prefix("file://").unwrap_or(&url);
        let directory = path.starts_with('/').then(|| path.into());
        Ok(Arc::new(Store {
            store: store.into(),
            uploader: Some(Uploader::new(for_uploads.into())),
            prefix,
            url,
            directory,
            link: Link::default(),
            copy_turn: Mutex::default(),
            has_conditions: false.into(),
        }))
    }
}

type Opened = Result<(Box<dyn ObjectStore>, Path), Box<dyn std::error::Error>>;

/// Returns the store of a URL, and the prefix within it.
///
/// # Errors
/// Returns an error if the URL or the settings in the environment are invalid.
pub fn open_store(url: &str, retry: RetryConfig) -> Opened {
    let (scheme, location) = url.split_once("://").unwrap_or(("file", url));
    let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
    let is_name = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    let has_name = !name.is_empty() && name.chars().all(is_name);
    let store: Box<dyn ObjectStore> = match scheme {
        "file" if location.starts_with('/') => {
            if !std::path::Path::new(location).is_dir() {
                return Err("it is not a directory: check the path, which must exist on each node".into());
            }
            let directory = LocalFileSystem::new_with_prefix(location)?;
            return Ok((Box::new(directory.with_fsync(true).with_automatic_cleanup(true)), Path::default()));
        }
        "s3" if has_name => Box::new(with_checksum(s3_builder()?.with_bucket_name(name).with_retry(retry))?),
        "gs" if has_name => {
            let timeout = GoogleConfigKey::Client(ClientConfigKey::Timeout);
            let builder = google_from_env()?.with_config(timeout, CLIENT_TIMEOUT);
            let builder = builder.with_bucket_name(name).with_retry(retry);
            Box::new(build_google(builder, Network)?)
        }
        "az" if has_name => {
            let timeout = AzureConfigKey::Client(ClientConfigKey::Timeout);
            let builder = azure_from_env()?.with_config(timeout, CLIENT_TIMEOUT);
            let builder = builder.with_container_name(name).with_retry(retry);
            Box::new(build_azure(builder, Network)?)
        }
        _ => return Err("use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or the absolute path of a directory".into()),
    };
    Ok((store, Path::parse(prefix)?))
}

/// Either checksum costs a fraction of the processor time of a signed payload. Other servers than
/// those of AWS may ignore or refuse the CRC.
fn with_checksum(builder: AmazonS3Builder) -> object_store::Result<AmazonS3> {
    let value = |key| builder.get_config_value(&key);
    let endpoint = value(AmazonS3ConfigKey::S3Endpoint).or(value(AmazonS3ConfigKey::Endpoint));
    if value(AmazonS3ConfigKey::Checksum).is_some() {
        builder.build()
    } else if endpoint.is_some_and(|it| !it.contains(".amazonaws.com")) {
        build_s3(builder, Network)
    } else {
        let builder = builder.with_checksum_algorithm(Checksum::CRC64NVME);
        builder.with_unsigned_payload(true).build()
    }
}

/// Returns a builder with the settings of the environment.
///
/// # Errors
/// Returns a message without the value if a variable is invalid.
pub fn s3_builder() -> Result<AmazonS3Builder, String> {
    let builder = s3_from_env()?;
    for key in [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint] {
        // The library panics on its first request to such an endpoint.
        let is_valid = |url: String| {
            url.parse::<http::Uri>()
                .is_ok_and(|it| it.scheme().is_some())
        };
        if !builder.get_config_value(&key).is_none_or(is_valid) {
            return Err(
                "AWS_ENDPOINT_URL is not a URL: use https://HOST or http://HOST:PORT".into(),
            );
        }
    }
    let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
    Ok(builder
        .with_allow_http(true)
        .with_config(timeout, CLIENT_TIMEOUT))
}
