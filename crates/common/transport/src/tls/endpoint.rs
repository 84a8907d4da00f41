//! Sends HTTP/1.1 requests to a server outside the cluster.

use std::{
    error::Error,
    net::ToSocketAddrs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::CertificateDer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::spawn_blocking,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::{files::read_pem, url::HttpUrl};

/// The maximum size of the headers of a response, and of a body that is read and discarded.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// How long a body may take to arrive before its connection is closed instead of reused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// An older idle connection is not reused, because a firewall may have dropped it silently.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);

/// The time after which a new connection reads the CAs again.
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

/// A URL with its idle connections. It follows no redirects and presents no certificate.
#[derive(Debug)]
pub struct HttpEndpoint {
    url: HttpUrl,
    extra_ca: Option<PathBuf>,
    /// The TLS settings, with the time at which their CAs were read.
    tls: Mutex<Option<(Arc<ClientConfig>, Instant)>>,
    lookup: Arc<tokio::sync::Mutex<()>>,
    /// At most one for each concurrent request, with the time of its last response.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

/// Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    _task: AbortOnDropHandle<hyper::Result<()>>,
}

impl HttpEndpoint {
    /// Creates an endpoint that trusts the system's CAs and those in the PEM file `extra_ca`.
    pub fn new(url: HttpUrl, extra_ca: Option<PathBuf>) -> Self {
        Self {
            url,
            extra_ca,
            tls: Mutex::default(),
            lookup: Arc::default(),
            idle: Mutex::default(),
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
            let deadline = Instant::now() + limit;
            let posting = async {
                let send = |connection| self.send(connection, Method::POST, headers, body.clone());
                if let Some(idle) = self.take_idle()
                    && let Ok(sent) = send(idle).await
                {
                    return Ok(sent);
                }
                send(self.connect().await?).await
            };
            let (response, connection) = timeout_at(deadline, posting)
                .await
                .unwrap_or_else(|_| Err(format!("no response within {limit:?}").into()))
                .map_err(RequestError)?;
            let posted = Posted {
                status: response.status(),
                retry_after: retry_after(response.headers(), now),
            };
            let discarding = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect();
            if let Ok(Ok(_)) = timeout(DISCARD_TIMEOUT.min(limit / 2), discarding).await {
                self.idle.lock().push((connection, Instant::now()));
            }
            Ok(posted)
        })
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(it, since)| !it.sender.is_closed() && since.elapsed() < MAX_IDLE_TIME);
        Some(idle.pop()?.0)
    }

    /// Returns the head of the response. Its body arrives only while the connection exists.
    pub(super) async fn send(
        &self,
        mut connection: Connection,
        method: Method,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<(Response<Incoming>, Connection), Cause> {
        let mut request = Request::builder()
            .method(method)
            .uri(&self.url.target)
            .header(header::HOST, self.url.authority.as_str())
            .header(header::USER_AGENT, "quipu")
            .body(Full::new(body))?;
        request.headers_mut().extend(headers.clone());
        connection.sender.ready().await?;
        Ok((connection.sender.send_request(request).await?, connection))
    }

    pub(super) async fn connect(&self) -> Result<Connection, Cause> {
        let tcp = self.connect_tcp().await?;
        if !self.url.uses_tls {
            return handshake(tcp).await;
        }
        let known = self.tls.lock().clone();
        let tcp = match known.filter(|(_, read_at)| read_at.elapsed() < MAX_CA_AGE) {
            Some((config, _)) => match self.connect_tls(config, tcp).await {
                // The CA of the server may have been added since the files were read.
                Err(_) => self.connect_tcp().await?,
                connected => return connected,
            },
            None => tcp,
        };
        let extra_ca = self.extra_ca.clone();
        let config = spawn_blocking(move || client_config(extra_ca.as_deref())).await??;
        *self.tls.lock() = Some((Arc::clone(&config), Instant::now()));
        self.connect_tls(config, tcp).await
    }

    async fn connect_tls(
        &self,
        config: Arc<ClientConfig>,
        tcp: TcpStream,
    ) -> Result<Connection, Cause> {
        let connector = TlsConnector::from(config);
        handshake(connector.connect(self.url.host.clone(), tcp).await?).await
    }

    async fn connect_tcp(&self) -> Result<TcpStream, Cause> {
        let (host, port) = (self.url.host.clone(), self.url.port);
        // A lookup cannot be cancelled, so a slow name server must not occupy many threads.
        let turn = Arc::clone(&self.lookup).lock_owned().await;
        let lookup = spawn_blocking(move || {
            let _turn = turn;
            (&*host.to_str(), port).to_socket_addrs()
        });
        let tcp = TcpStream::connect(lookup.await??.as_slice()).await?;
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Connection, Cause> {
    let (sender, connection) = http1::Builder::new()
        .max_buf_size(MAX_RESPONSE_BYTES)
        .handshake(TokioIo::new(stream))
        .await?;
    Ok(Connection {
        sender,
        _task: AbortOnDropHandle::new(tokio::spawn(connection)),
    })
}

fn client_config(extra_ca: Option<&Path>) -> Result<Arc<ClientConfig>, Cause> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(path) = extra_ca {
        roots.add_parsable_certificates(read_pem::<CertificateDer<'_>>(path, "certificate")?);
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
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
