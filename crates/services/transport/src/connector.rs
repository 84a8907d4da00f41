//! Connects to other nodes.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::{BoxFuture, select_ok};
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{InvalidMessage, pki_types::ServerName};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, ServiceExt};

use crate::{
    name_lookups::NameLookups,
    pending::PendingConnection,
    security::TransportSecurity,
    socket::Socket,
    stream::Stream,
    tls::{Role, server_name},
};

const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(50);

/// Opens the connections to the gRPC ports of other nodes. Cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Connector {
    security: Option<Arc<TransportSecurity>>,
    lookups: Arc<NameLookups>,
}

impl Connector {
    /// Creates a connector. Without `security`, it uses plaintext.
    pub fn new(security: Option<Arc<TransportSecurity>>) -> Self {
        let lookups = Arc::new(NameLookups::new());
        Self { security, lookups }
    }

    /// Connects to an endpoint, whose scheme must be `http` even with TLS.
    ///
    /// # Errors
    /// Returns an error if the endpoint is unreachable, or does not prove that it is a node.
    pub fn connect(
        &self,
        endpoint: Endpoint,
    ) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
        Box::pin(async move {
            let (connector, target) = (self.clone(), self.find(endpoint.uri()).await);
            let mut first = Some(target);
            // The first lookup precedes the endpoint's timeout. A channel can connect again.
            let dialer = tower::service_fn(move |uri: Uri| {
                let (connector, first) = (connector.clone(), first.take());
                async move {
                    let target = match first {
                        Some(target) => target?,
                        None => connector.find(&uri).await?,
                    };
                    connector.dial(target).await
                }
            });
            endpoint
                .connect_with_connector(dialer.map_response(TokioIo::new))
                .await
        })
    }

    /// Like [`Self::connect`], without HTTP/2.
    pub(crate) async fn stream(&self, uri: Uri, timeout: Duration) -> Result<Stream, BoxError> {
        let dialing = self.dial(self.find(&uri).await?);
        let dialed = tokio::time::timeout(timeout, dialing).await;
        Ok(dialed.map_err(io::Error::from)??)
    }

    async fn find(&self, uri: &Uri) -> io::Result<Target> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or(80);
        Ok(Target {
            addresses: self.lookups.resolve(host, port).await?,
            uri: uri.clone(),
        })
    }

    async fn dial(&self, target: Target) -> io::Result<Stream> {
        let tcp = connect_tcp(&target.addresses).await?;
        let Some(security) = &self.security else {
            return Ok(Stream::plaintext(tcp, PendingConnection::EXEMPT));
        };
        let name = server_name(target.uri.host().unwrap_or_default()).map_err(io::Error::other)?;
        match encrypt(security, tcp, name).await {
            Err(error) if is_plaintext_response(&error) => {}
            encrypted => return encrypted,
        }
        if security.authenticates_nodes {
            return Err(io::Error::other(
                "the node does not use TLS: give it certificates, or run this node with `--tls optional --authorize log` until all nodes have them",
            ));
        }
        let tcp = connect_tcp(&target.addresses).await?;
        let stream = Stream::plaintext(tcp, PendingConnection::EXEMPT);
        Ok(stream.counted_in(&security.plaintext_connections))
    }
}

/// A node with the addresses of its name.
struct Target {
    uri: Uri,
    addresses: Vec<SocketAddr>,
}

/// Tries the addresses in turn. One that does not answer must not use up the time of the next.
async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let attempts = (0..).zip(addresses).map(|(number, address)| {
        Box::pin(async move {
            if number > 0 {
                tokio::time::sleep(NEXT_ADDRESS_DELAY * number).await;
            }
            TcpStream::connect(address).await
        })
    });
    let (tcp, _others) = select_ok(attempts).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

async fn encrypt(
    security: &TransportSecurity,
    tcp: TcpStream,
    name: ServerName<'static>,
) -> io::Result<Stream> {
    let (address, cutoff) = (tcp.peer_addr()?.ip(), Arc::default());
    let handshake = security.certificates.handshake();
    let socket = Socket::new(tcp, PendingConnection::EXEMPT);
    let tls = handshake.connector().connect(name.clone(), socket).await?;
    let holder = handshake.finish(tls.get_ref().1, Role::Server(name), address, &cutoff)?;
    if !holder.is_some_and(|holder| holder.is_node) {
        return Err(io::Error::other(
            "the server's certificate does not belong to a node: check the address and --node-principals",
        ));
    }
    Ok(Stream::encrypted(
        tls.into(),
        PendingConnection::EXEMPT,
        cutoff,
    ))
}

/// An insecure node starts with its HTTP/2 settings, which are not a TLS record.
fn is_plaintext_response(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType
        ))
    )
}
