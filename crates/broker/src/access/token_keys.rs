//! Loads the public keys of the identity provider and keeps them fresh.

use std::{error::Error, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use quipu_auth::{AuthenticationError, Identity, KeySet, SecretString};
use quipu_model::TimestampMs;
use quipu_transport::tls::download;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{sleep, timeout},
};

use crate::config::{KeySource, OidcConfig};

const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The minimum interval between downloads, because any client can send an unknown key id.
const MIN_DOWNLOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between attempts until the node has keys.
const FIRST_LOAD_BACKOFF: Duration = Duration::from_secs(2);

/// The maximum number of clients that wait for a download. Waiting connections cannot be evicted.
const MAX_WAITING: usize = 7;

#[derive(Debug)]
pub(super) struct TokenKeys {
    config: OidcConfig,
    /// The cluster's CA, which downloads trust in addition to the system's.
    ca: PathBuf,
    keys: ArcSwapOption<KeySet>,
    unknown_key: Notify,
    waiting: Semaphore,
    /// Whether the keys were loaded so recently that an unknown key starts no download.
    is_fresh: watch::Sender<bool>,
}

impl TokenKeys {
    pub(super) fn new(config: OidcConfig, ca: PathBuf) -> Self {
        Self {
            config,
            ca,
            keys: ArcSwapOption::empty(),
            unknown_key: Notify::new(),
            waiting: Semaphore::new(MAX_WAITING),
            is_fresh: watch::Sender::new(false),
        }
    }

    /// Verifies a token. Returns `None` if the node is still loading keys.
    pub(super) async fn verify(
        &self,
        token: &SecretString,
        now: TimestampMs,
    ) -> Option<Result<Identity, AuthenticationError>> {
        let verify = || {
            Some(
                self.config
                    .rules
                    .verify(token, &*self.keys.load_full()?, now),
            )
        };
        match verify() {
            None | Some(Err(AuthenticationError::UnknownKey)) => {
                self.unknown_key.notify_one();
                let _permit = self.waiting.try_acquire().ok()?;
                // The sender is part of `self`, so this cannot fail.
                let _ = self
                    .is_fresh
                    .subscribe()
                    .wait_for(|is_fresh| *is_fresh)
                    .await;
                verify()
            }
            verified => verified,
        }
    }

    pub(super) async fn keep_fresh(&self) {
        loop {
            let loaded = self.load().await.inspect_err(|error| {
                tracing::warn!(source = ?self.config.keys, %error, "could not load the keys for tokens: check --oidc-keys");
            });
            self.is_fresh.send_replace(true);
            let has_keys = self.keys.load().is_some();
            sleep(if has_keys {
                MIN_DOWNLOAD_INTERVAL
            } else {
                FIRST_LOAD_BACKOFF
            })
            .await;
            self.is_fresh.send_replace(false);
            if loaded.is_ok() {
                let _ = timeout(REFRESH_INTERVAL, self.unknown_key.notified()).await;
            }
        }
    }

    async fn load(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let keys = match &self.config.keys {
            KeySource::File(path) => KeySet::parse(&tokio::fs::read(path).await?)?,
            KeySource::Url(url) => KeySet::parse(&download(url, &self.ca).await?)?,
        };
        self.keys.store(Some(Arc::new(keys)));
        Ok(())
    }
}
