//! The settings and the short-lived credentials for S3 that a catalog gives with a table.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use object_store::{
    CredentialProvider,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential},
};
use tokio::{sync::Mutex, time::Instant};

use super::{Rest, login::parse_url};
use crate::{clock::now_ms, iceberg::metadata::Properties};

/// Credentials whose lifetime is unknown serve the requests of one commit.
const MIN_REUSE: Duration = Duration::from_secs(1);
/// The clock of the catalog can differ from this one.
const MAX_REUSE: Duration = Duration::from_secs(60);

/// Replaces the environment's settings by those that the catalog has given.
pub(super) fn apply(
    mut s3: AmazonS3Builder,
    settings: &Properties,
    rest: &Arc<Rest>,
) -> AmazonS3Builder {
    // The library panics on values that are invalid in a request.
    let is_name = |it: &&String| it.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    let region = settings.get("s3.region").or(settings.get("client.region"));
    if let Some(region) = region.filter(is_name) {
        s3 = s3.with_region(region);
    }
    if credential(settings).is_some() {
        // Only the catalog's own credentials go to a host that it names.
        if let Some(Ok(url)) = settings
            .get("s3.endpoint")
            .map(|it| parse_url(it, "s3.endpoint"))
        {
            s3 = s3.with_config(
                AmazonS3ConfigKey::S3Endpoint,
                url.as_str().trim_end_matches('/'),
            );
        }
        let (rest, cached) = (Arc::clone(rest), Mutex::default());
        s3 = s3.with_credentials(Arc::new(Vended { rest, cached }));
    }
    s3
}

fn credential(settings: &Properties) -> Option<AwsCredential> {
    let get = |name: &str| {
        settings
            .get(name)
            .filter(|it| !it.contains(char::is_control))
            .cloned()
    };
    Some(AwsCredential {
        key_id: get("s3.access-key-id")?,
        secret_key: get("s3.secret-access-key")?,
        token: get("s3.session-token"),
    })
}

/// Loads the table again for new credentials.
struct Vended {
    rest: Arc<Rest>,
    /// With the time of their renewal.
    cached: Mutex<Option<(Arc<AwsCredential>, Instant)>>,
}

impl fmt::Debug for Vended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Vended")
    }
}

#[async_trait]
impl CredentialProvider for Vended {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (mut cached, asked) = (self.cached.lock().await, Instant::now());
        if let Some((credential, _)) = cached.as_ref().filter(|it| asked < it.1) {
            return Ok(Arc::clone(credential));
        }
        let failed = |cause: String| object_store::Error::Generic {
            store: "catalog",
            source: cause.into(),
        };
        let table = self
            .rest
            .read()
            .await
            .map_err(|error| failed(format!("{error:#}")))?;
        let settings = table.map(|it| it.1).unwrap_or_default();
        let renewed = credential(&settings)
            .ok_or_else(|| failed("the catalog gives no credentials for the table".into()))?;
        let expiry_ms = settings
            .get("s3.session-token-expires-at-ms")
            .and_then(|it| it.parse::<i64>().ok());
        let left = expiry_ms
            .map(|it| Duration::from_millis(it.saturating_sub(now_ms()).max(0).unsigned_abs()));
        let reuse = left.map_or(MIN_REUSE, |it| (it / 2).min(MAX_REUSE));
        Ok(Arc::clone(
            &cached.insert((Arc::new(renewed), asked + reuse)).0,
        ))
    }
}
