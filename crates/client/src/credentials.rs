//! Passwords and tokens, and the `authorization` header that contains them.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::HeaderValue;
use parking_lot::Mutex;
use quipu_model::text;
use secrecy::{ExposeSecret, SecretString};
use tokio::{
    io::AsyncReadExt,
    time::{Instant, timeout},
};

use crate::error::{Error, Result};

/// Brokers accept 16 KiB for all headers of a call.
const MAX_HEADER_BYTES: usize = 15 << 10;
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);

/// The password or the tokens with which a client authenticates. They require TLS.
///
/// If a token expires, the client gets a new one and reopens its streams. Producers, consumers and
/// workers continue without an error, unless the broker refuses the new token too.
#[derive(Clone)]
pub struct Credentials(Source);

#[derive(Clone)]
enum Source {
    Password {
        user: String,
        password: SecretString,
    },
    Tokens(Arc<TokenCache>),
}

/// Token providers cannot be compared, so only clones of such credentials are equal.
impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (
                Source::Password { user, password },
                Source::Password {
                    user: other_user,
                    password: other_password,
                },
            ) => user == other_user && password.expose_secret() == other_password.expose_secret(),
            (Source::Tokens(cache), Source::Tokens(other)) => Arc::ptr_eq(cache, other),
            _ => false,
        }
    }
}

impl Eq for Credentials {}

/// The header of one call.
pub(crate) struct Authorization {
    pub(crate) header: HeaderValue,
    /// Whether the header contains a token that is older than the call.
    pub(crate) may_be_outdated: bool,
}

impl Credentials {
    /// Authenticates as a user that `quipu user create` has created. The name must have no colon.
    pub fn password(user: impl Into<String>, password: impl Into<SecretString>) -> Self {
        Self(Source::Password {
            user: user.into(),
            password: password.into(),
        })
    }

    /// Authenticates with the token in a file that another process renews.
    ///
    /// The client reads the file whenever it would call a [provider](Self::token_provider).
    pub fn token_file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        Self::token_provider(move || {
            let path = path.clone();
            async move {
                read_token(&path)
                    .await
                    .map_err(|error| format!("{}: {error}", path.display()))
            }
        })
    }

    /// Authenticates with the tokens that `provider` returns. A token must be smaller than 15 KiB.
    ///
    /// The client calls the provider when it connects, every 30 s while it makes calls, and after a
    /// broker has refused the token. If the provider fails or takes more than 10 s, the client
    /// keeps its token for as long as brokers accept it.
    pub fn token_provider<F, E>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<SecretString, E>> + Send + 'static,
        E: fmt::Display + 'static,
    {
        Self(Source::Tokens(Arc::new(TokenCache {
            provider: Box::new(move || provider().map_err(no_token_error).boxed()),
            current: Mutex::default(),
            loading: Arc::default(),
        })))
    }

    pub(crate) async fn authorization(&self) -> Result<Authorization> {
        match &self.0 {
            Source::Tokens(cache) => cache.get().await,
            Source::Password { user, .. } if user.contains(':') => {
                Err(Error::invalid(format_args!(
                    "the user name {user:?} contains a colon: use a name without `User:`, or a certificate"
                )))
            }
            Source::Password { user, password } => {
                let encoded =
                    BASE64_STANDARD.encode(format!("{user}:{}", password.expose_secret()));
                let header = sensitive_header("Basic", &encoded).ok_or_else(|| {
                    Error::invalid("the password is too long: use at most 1,024 bytes")
                })?;
                Ok(Authorization {
                    header,
                    may_be_outdated: false,
                })
            }
        }
    }

    /// Forgets a token that a broker has refused, unless it is already replaced.
    pub(crate) fn discard(&self, refused: &Authorization) {
        if let Source::Tokens(cache) = &self.0 {
            cache
                .current
                .lock()
                .take_if(|(header, _)| *header == refused.header);
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Password { user, .. } => f
                .debug_struct("Password")
                .field("user", user)
                .finish_non_exhaustive(),
            Source::Tokens(_) => f.debug_struct("Tokens").finish_non_exhaustive(),
        }
    }
}

struct TokenCache {
    provider: Box<dyn Fn() -> BoxFuture<'static, Result<SecretString>> + Send + Sync>,
    /// The header with the token, and the time of the last attempt to refresh it.
    current: Mutex<Option<(HeaderValue, Instant)>>,
    /// Makes concurrent calls without a token share one request to the provider.
    loading: Arc<tokio::sync::Mutex<()>>,
}

impl TokenCache {
    async fn get(self: &Arc<Self>) -> Result<Authorization> {
        if let Some(header) = self.cached() {
            return Ok(Authorization {
                header,
                may_be_outdated: true,
            });
        }
        let guard = Arc::clone(&self.loading).lock_owned().await;
        let header = match self.cached() {
            Some(header) => header,
            // A slow provider must be able to finish although this call times out.
            None => tokio::spawn(Arc::clone(self).load().inspect(|_| drop(guard)))
                .await
                .map_err(no_token_error)??,
        };
        Ok(Authorization {
            header,
            may_be_outdated: false,
        })
    }

    /// Returns the current header, and refreshes an old one in the background.
    fn cached(self: &Arc<Self>) -> Option<HeaderValue> {
        let mut current = self.current.lock();
        let (header, refreshed_at) = current.as_mut()?;
        if refreshed_at.elapsed() >= REFRESH_INTERVAL {
            *refreshed_at = Instant::now();
            tokio::spawn(Arc::clone(self).load().inspect_err(|error| {
                tracing::warn!(%error, "the token was not refreshed: the client keeps the old one");
            }));
        }
        Some(header.clone())
    }

    async fn load(self: Arc<Self>) -> Result<HeaderValue> {
        let token = timeout(PROVIDER_TIMEOUT, (self.provider)())
            .await
            .map_err(no_token_error)??;
        let header = sensitive_header("Bearer", token.expose_secret().trim())
            .ok_or_else(|| no_token_error("a token is one line of less than 15 KiB"))?;
        *self.current.lock() = Some((header.clone(), Instant::now()));
        Ok(header)
    }
}

async fn read_token(path: &Path) -> io::Result<SecretString> {
    let file = tokio::fs::File::open(path).await?;
    let mut bytes = Vec::new();
    // UTF-16 has two bytes for each character of a token.
    file.take(2 * MAX_HEADER_BYTES as u64)
        .read_to_end(&mut bytes)
        .await?;
    Ok(text::decode(&bytes).map_err(io::Error::other)?.into())
}

fn no_token_error(cause: impl fmt::Display) -> Error {
    Error::unsent(format_args!(
        "cannot get a token ({cause}): check the token file or provider"
    ))
}

/// Logs and the header compression of HTTP/2 omit sensitive headers.
fn sensitive_header(scheme: &str, secret: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(format!("{scheme} {secret}")).ok()?;
    header.set_sensitive(true);
    (1..MAX_HEADER_BYTES)
        .contains(&secret.len())
        .then_some(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn debug_output_has_no_password() {
        let credentials = Credentials::password("ada", "secret");
        let header = credentials.authorization().await.unwrap().header;
        assert_eq!(header, "Basic YWRhOnNlY3JldA==");
        assert!(header.is_sensitive());
        assert!(!format!("{credentials:?}").contains("secret"));
    }

    #[tokio::test(start_paused = true)]
    async fn token_is_refreshed_and_outlasts_a_failure_of_its_provider() {
        let results = Mutex::new([Ok("a"), Err("down"), Ok("b\n")].into_iter());
        let credentials = Credentials::token_provider(move || {
            std::future::ready(results.lock().next().unwrap().map(SecretString::from))
        });
        for expected in ["Bearer a", "Bearer a", "Bearer b"] {
            credentials.authorization().await.unwrap();
            tokio::time::sleep(REFRESH_INTERVAL / 2).await;
            assert_eq!(credentials.authorization().await.unwrap().header, expected);
            tokio::time::sleep(REFRESH_INTERVAL / 2).await;
        }
    }

    #[tokio::test]
    async fn missing_empty_and_endless_token_files_are_errors() {
        for path in ["/no/such/token", "/dev/null", "/dev/zero"] {
            let error = Credentials::token_file(path)
                .authorization()
                .await
                .err()
                .unwrap();
            assert!(
                error.to_string().starts_with("cannot get a token"),
                "{error}"
            );
        }
    }
}
