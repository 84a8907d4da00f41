//! Opens connections to brokers, and explains failed TLS handshakes.

mod frames;
mod liveness;

use std::{io, sync::Arc, time::Duration};

use futures::TryFutureExt;
use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls::{AlertDescription, CertificateError, pki_types::ServerName};
use tokio::{io::AsyncBufReadExt, net::TcpStream, time::timeout};
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, ServiceExt, service_fn};

pub(crate) use self::liveness::Silence;
use self::liveness::Watched;
use crate::{
    config::ClientConfig,
    duration::bounded,
    error::{Error, Result},
    tls::{ALPN_HTTP2, TlsConfig},
};

/// The flow-control window of a connection: how many bytes of all its streams a broker may send
/// before the client reads them. It exceeds the window of a stream, 2 MiB, so that a few unread
/// streams do not stop the others.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Handshakes queue up at a broker when all its clients reconnect at the same time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client waits for the rejection of its certificate if the server stays silent.
/// Brokers send their first frame immediately, but a proxy may wait for the client's.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Creates a channel to `host:port`. The channel connects when it is first used, and reconnects
/// after its connection breaks.
pub(crate) type Dial = Arc<dyn Fn(&str, Link) -> Result<Channel> + Send + Sync>;

/// The settings of one channel.
pub(crate) struct Link {
    /// The flow-control window.
    pub(crate) window_bytes: u32,
    pub(crate) patience: Patience,
    /// Shared by all channels to the broker.
    pub(crate) silence: Arc<Silence>,
}

/// How long a connection outlasts the silence of its broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Patience {
    /// For work that can be repeated, here or on another broker.
    KeepAlive,
    /// For calls that cannot be repeated. To close their connection would only lose the answer.
    RequestTimeout,
}

pub(crate) fn dial_tcp(config: &ClientConfig) -> Dial {
    let connect_timeout = bounded(config.connect_timeout);
    let keep_alive_interval = bounded(config.keep_alive_interval);
    let tls = config.tls.clone();
    let request_timeout = bounded(config.request_timeout);
    Arc::new(move |address, link| {
        let Link {
            window_bytes,
            patience,
            silence,
        } = link;
        let allowed = match patience {
            Patience::KeepAlive => keep_alive_interval,
            Patience::RequestTimeout => keep_alive_interval.max(request_timeout),
        };
        let uri = |scheme| {
            Uri::try_from(format!("{scheme}://{address}")).map_err(|e| {
                Error::invalid(format_args!(
                    "{address:?} is not a broker address ({e}): use host:port"
                ))
            })
        };
        let endpoint = Endpoint::from(uri("http")?)
            // The receiver's frame size determines the throughput of downloads. HTTP/2's default of
            // 16 KiB halves it.
            .max_frame_size(1 << 20)
            .initial_connection_window_size(window_bytes)
            .http2_keep_alive_interval(keep_alive_interval)
            // `Watched` decides when a ping has failed.
            .keep_alive_timeout(bounded(Duration::MAX));
        let Some(tls) = tls.clone() else {
            let connector = service_fn(move |uri| {
                let silence = Arc::clone(&silence);
                connect_tcp(uri, connect_timeout, Arc::clone(&silence))
                    .map_ok(move |tcp| TokioIo::new(Watched::new(tcp, allowed, silence)))
            });
            return Ok(endpoint.connect_with_connector_lazy(connector));
        };
        let connector = service_fn(move |uri| {
            let silence = Arc::clone(&silence);
            connect_tls(uri, tls.clone(), connect_timeout, Arc::clone(&silence))
                .map_ok(move |tls| TokioIo::new(Watched::new(tls, allowed, silence)))
        });
        Ok(endpoint
            .origin(uri("https")?)
            .connect_with_connector_lazy(connector))
    })
}

/// An address that does not answer counts as silent, unlike one that refuses. It can be that of a
/// load balancer, which sends some connections to a dead machine.
async fn connect_tcp(
    uri: Uri,
    connect_timeout: Duration,
    silence: Arc<Silence>,
) -> Result<TcpStream, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(connect_timeout));
    let connected = tcp.oneshot(uri).await.inspect_err(|error| {
        let cause = std::error::Error::source(error).and_then(|it| it.downcast_ref::<io::Error>());
        if cause.is_some_and(|it| it.kind() == io::ErrorKind::TimedOut) {
            silence.begin();
        }
    });
    Ok(connected?.into_inner())
}

async fn connect_tls(
    uri: Uri,
    tls: TlsConfig,
    connect_timeout: Duration,
    silence: Arc<Silence>,
) -> Result<TlsStream<TcpStream>, BoxError> {
    let address = uri.authority().map_or("", |authority| authority.as_str());
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned())?;
    let tcp = connect_tcp(uri.clone(), connect_timeout, Arc::clone(&silence)).await?;
    // The files were valid when the client started, so they are probably being replaced.
    let connector = tls.load().await.map_err(Error::unsent)?;
    let handshake = connector.connect(name, tcp);
    let time = HANDSHAKE_TIMEOUT.max(connect_timeout) + silence.grace();
    let mut stream = timeout(time, handshake)
        .await
        .inspect_err(|_| silence.begin())
        .map_err(|_| "the TLS handshake timed out")?
        .map_err(|error| handshake_error(address, &error))?;
    if stream.get_ref().1.alpn_protocol() != Some(ALPN_HTTP2) {
        return Err(other_port_error(address).into());
    }
    // In TLS 1.3, the server checks the certificate after the client has finished its handshake.
    // HTTP/2 would report a rejection as a broken connection.
    if tls.identity.is_some()
        && let Ok(Err(error)) = timeout(REJECTION_TIMEOUT, stream.fill_buf()).await
    {
        return Err(handshake_error(address, &error).into());
    }
    Ok(stream)
}

fn other_port_error(address: &str) -> Error {
    Error::tls(format_args!(
        "{address} does not serve gRPC: use the broker's gRPC port, by default {}",
        ClientConfig::DEFAULT_PORT
    ))
}

fn handshake_error(address: &str, error: &io::Error) -> Error {
    use AlertDescription as Alert;
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};

    let Some(cause) = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>())
    else {
        return Error::unsent(format_args!(
            "{address} closed the connection during the TLS handshake: check that the broker uses TLS and accepts the client certificate"
        ));
    };
    if let Some(cause) = quipu_model::pem::explain_error(cause) {
        return Error::tls(format_args!("cannot verify {address}: {cause}"));
    }
    match cause {
        InvalidMessage(_) => Error::tls(format_args!(
            "{address} does not use TLS: remove the client's TLS settings, or start the broker with certificates"
        )),
        InvalidCertificate(UnknownIssuer | BadSignature) => Error::tls(format_args!(
            "the certificate of {address} is signed by an unknown CA: give the client the ca.crt of this cluster"
        )),
        InvalidCertificate(cause @ (NotValidForName | NotValidForNameContext { .. })) => {
            Error::tls(format_args!(
                "the certificate of {address} is for another host ({cause}): use one of its names, or add this one with `quipu cert node`"
            ))
        }
        AlertReceived(Alert::NoApplicationProtocol) => other_port_error(address),
        AlertReceived(
            alert @ (Alert::AccessDenied
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate),
        ) => Error::certificate_rejected(format_args!(
            "{address} rejected the client certificate ({alert:?}): use a valid certificate from the CA of this cluster"
        )),
        cause => Error::tls(format_args!(
            "the TLS handshake with {address} failed ({cause}): check the certificates and the clocks of both sides"
        )),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn an_address_is_silent_if_it_does_not_answer_but_not_if_it_refuses() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let uri = Uri::try_from(format!("http://{}", socket.local_addr().unwrap())).unwrap();
        let silence = Arc::<Silence>::default();
        let connect = |ms| connect_tcp(uri.clone(), Duration::from_millis(ms), silence.clone());
        assert!(connect(60_000).await.is_err());
        assert!(!silence.has_begun());

        // Beyond its backlog, a listener ignores new connections.
        let (_listener, mut waiting) = (socket.listen(1).unwrap(), Vec::new());
        while let Ok(connection) = connect(100).await {
            waiting.push(connection);
        }
        assert!(silence.has_begun());
    }
}
