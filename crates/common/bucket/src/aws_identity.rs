//! The credentials of a node for other services of AWS than its bucket.

use std::{fmt, sync::Arc, time::Duration};

use object_store::{
    RetryConfig,
    aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider},
};

use crate::environment::s3_from_env;

/// A machine without a role must say so before its caller gives up.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Provides credentials, and renews those of a role.
pub struct AwsIdentity(Result<AwsCredentialProvider, String>);

impl AwsIdentity {
    /// Uses an access key with its secret, or else the environment and the machine's role.
    pub fn new(key: Option<(&str, &str)>, region: &str) -> Self {
        let builder = key.map_or_else(s3_from_env, |(id, secret)| {
            let builder = AmazonS3Builder::new().with_access_key_id(id);
            Ok(builder.with_secret_access_key(secret))
        });
        let retry = RetryConfig {
            max_retries: 1,
            ..RetryConfig::default()
        };
        // The library offers its chain of providers only as a part of a store.
        let store = builder.and_then(|builder| {
            let builder = builder.with_bucket_name("unused").with_region(region);
            builder
                .with_retry(retry)
                .build()
                .map_err(|it| it.to_string())
        });
        Self(store.map(|it| Arc::clone(it.credentials())))
    }

    /// Returns credentials that are valid for some minutes.
    ///
    /// # Errors
    /// Returns the cause if the node has none.
    pub async fn credential(&self) -> Result<Arc<AwsCredential>, String> {
        let getting = tokio::time::timeout(TIMEOUT, self.0.as_ref()?.get_credential());
        let answer = getting
            .await
            .map_err(|_| "their provider does not answer")?;
        // The library's error can repeat a request with its token.
        answer.map_err(|_| "their provider is unreachable, or refuses the node".to_owned())
    }
}

impl fmt::Debug for AwsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AwsIdentity")
    }
}
