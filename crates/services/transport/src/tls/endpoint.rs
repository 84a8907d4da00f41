//! Sends HTTP/1.1 requests to a server outside the cluster.

use std::{
    error::Error,
    iter,
    net::ToSocketAddrs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use reqwest::{
    Body, Client, Response,
    dns::{Addrs, Name, Resolve, Resolving},
    redirect,
};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::CertificateDer};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{destination::allowed, files::read_pem, url::HttpUrl};

/// The maximum size of the headers of a response, and of a body that is read and discarded.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// How long a body may take to arrive before its connection is closed instead of reused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// An older idle connection is not reused, because a firewall may have dropped it silently.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

/// The time after which a request reads the CAs again.
const MAX_CA_AGE: Duration = Duration::from_secs(30);

pub(super) type Cause = Box<dyn Error + Send + Sync>;

/// A request that received no response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RequestError(Cause);

/// The parts of a response that the sender of a webhook uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Posted {
    pub status: StatusCode,
    /// The delay that the header `Retry-After` requests.
    pub retry_after: Option<Duration>,
}

/// Parses `Retry-After`: a number of seconds, or a date. A date counts from the header `Date` if
/// the response has one, so that a wrong clock of the server has no effect.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(header::RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let sent_at = date(header::DATE).unwrap_or(now);
    date(header::RETRY_AFTER)?.duration_since(sent_at).ok()
}

/// A URL with its idle connections. It follows no redirects, presents no certificate, and calls no
/// [refused destination](super::RefusedDestination).
#[derive(Debug)]
pub struct HttpEndpoint {
    url: HttpUrl,
    extra_ca: Option<PathBuf>,
    /// The client, with the time at which its CAs were read.
    client: Mutex<Option<(Client, Instant)>>,
    /// Whether the last request had a response, and so can have left an idle connection.
    has_responded: AtomicBool,
    resolver: Resolver,
}

/// A lookup cannot be cancelled, so a slow name server gets one thread at most.
#[derive(Clone, Debug, Default)]
struct Resolver(Arc<tokio::sync::Mutex<()>>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let turn = Arc::clone(&self.0).lock_owned();
        Box::pin(async move {
            let turn = turn.await;
            let lookup = spawn_blocking(move || {
                let _turn = turn;
                (name.as_str(), 0).to_socket_addrs()
            });
            Ok(Box::new(allowed(lookup.await??)?.into_iter()) as Addrs)
        })
    }
}

impl HttpEndpoint {
    /// Creates an endpoint that trusts the system's CAs and those in the PEM file `extra_ca`.
    pub fn new(url: HttpUrl, extra_ca: Option<PathBuf>) -> Self {
        Self {
            url,
            extra_ca,
            client: Mutex::default(),
            has_responded: AtomicBool::new(false),
            resolver: Resolver::default(),
        }
    }

    /// Sends a POST request and returns the head of its response. If a reused connection breaks,
    /// the request is sent once more, so the server must tolerate duplicates.
    ///
    /// # Errors
    /// Returns an error if the connection fails or no status arrives within `limit`.
    pub fn post<'a>(
        &'a self,
        headers: &'a HeaderMap,
        body: &'a Bytes,
        limit: Duration,
        now: SystemTime,
    ) -> BoxFuture<'a, Result<Posted, RequestError>> {
        Box::pin(async move {
            let response = timeout(limit, self.send(Method::POST, headers, body))
                .await
                .unwrap_or_else(|_| Err(format!("no response within {limit:?}").into()))
                .map_err(RequestError)?;
            let posted = Posted {
                status: response.status(),
                retry_after: retry_after(response.headers(), now),
            };
            let discarding = Limited::new(Body::from(response), MAX_RESPONSE_BYTES).collect();
            // The client reuses the connection only if the whole body has arrived.
            let _ = timeout(DISCARD_TIMEOUT.min(limit / 2), discarding).await;
            Ok(posted)
        })
    }

    /// Like [`Self::post`], but returns the status and a body of at most 64 KiB.
    ///
    /// # Errors
    /// Returns an error if the connection fails or the body does not arrive within `limit`.
    pub fn ask<'a>(
        &'a self,
        headers: &'a HeaderMap,
        body: &'a Bytes,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(StatusCode, Bytes), RequestError>> {
        let asking = async move {
            let response = self.send(Method::POST, headers, body).await?;
            let status = response.status();
            let body = Limited::new(Body::from(response), MAX_RESPONSE_BYTES).collect();
            Ok((status, body.await?.to_bytes()))
        };
        Box::pin(async move {
            timeout(limit, asking)
                .await
                .unwrap_or_else(|_| Err(format!("no response within {limit:?}").into()))
                .map_err(RequestError)
        })
    }

    /// Returns the head of the response.
    pub(super) async fn send(
        &self,
        method: Method,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Result<Response, Cause> {
        // The client does not pass an address to the resolver.
        self.url.check_destination()?;
        let send = |client: Client| {
            let request = client.request(method.clone(), self.url.to_string());
            request.headers(headers.clone()).body(body.clone()).send()
        };
        let known = self.client.lock().clone();
        let may_reuse = self.has_responded.load(Ordering::Relaxed);
        let sent = match known.filter(|(_, read_at)| read_at.elapsed() < MAX_CA_AGE) {
            Some((client, _)) => match send(client).await {
                Err(error) if is_curable(&error, may_reuse) => send(self.renew().await?).await,
                sent => sent,
            },
            None => send(self.renew().await?).await,
        };
        self.has_responded.store(sent.is_ok(), Ordering::Relaxed);
        // The outer errors say little, and repeat the URL, whose query can be a secret.
        let response = sent.map_err(|error| root_cause(&error.without_url()).to_string())?;
        let sizes = response
            .headers()
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if sizes.sum::<usize>() > MAX_RESPONSE_BYTES {
            return Err(format!(
                "the response has more than {MAX_RESPONSE_BYTES} bytes of headers"
            )
            .into());
        }
        Ok(response)
    }

    /// Replaces the client by one with the current CAs and without connections.
    async fn renew(&self) -> Result<Client, Cause> {
        let (uses_tls, extra_ca) = (self.url.uses_tls, self.extra_ca.clone());
        let tls = spawn_blocking(move || client_config(uses_tls, extra_ca.as_deref())).await??;
        let client = Client::builder()
            .tls_backend_preconfigured(tls)
            .dns_resolver(self.resolver.clone())
            .http1_only()
            .no_proxy()
            .redirect(redirect::Policy::none())
            .pool_idle_timeout(MAX_IDLE_TIME)
            .user_agent("quipu")
            .build()?;
        *self.client.lock() = Some((client.clone(), Instant::now()));
        Ok(client)
    }
}

/// Returns whether a new client can succeed: the server's CA can have been added since the files
/// were read, or the server can have closed an idle connection.
fn is_curable(error: &reqwest::Error, may_reuse: bool) -> bool {
    if !error.is_connect() {
        return may_reuse;
    }
    let cause = root_cause(error).downcast_ref::<std::io::Error>();
    cause.is_none_or(|it| it.raw_os_error().is_none())
}

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    iter::successors(Some(error), |&it| it.source())
        .last()
        .unwrap_or(error)
}

fn client_config(uses_tls: bool, extra_ca: Option<&Path>) -> Result<ClientConfig, Cause> {
    let mut roots = RootCertStore::empty();
    if uses_tls {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if let Some(path) = extra_ca.filter(|_| uses_tls) {
        roots.add_parsable_certificates(read_pem::<CertificateDer<'_>>(path, "certificate")?);
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let (noon, later) = (
            "Sat, 26 Dec 2026 12:00:00 GMT",
            "Sat, 26 Dec 2026 12:02:00 GMT",
        );
        let now = httpdate::parse_http_date(noon).unwrap() + Duration::from_secs(20);
        for (given, date, seconds) in [
            ("3600", None, Some(3600)),
            (later, None, Some(100)),
            (later, Some(noon), Some(120)),
            (noon, None, None),
            ("-1", None, None),
            ("soon", None, None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::RETRY_AFTER, given.parse().unwrap());
            headers.extend(date.map(|date| (header::DATE, date.parse().unwrap())));
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(retry_after(&headers, now), expected, "{given}");
        }
    }
}
