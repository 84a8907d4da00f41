//! The connections on which the real links between nodes run, and the real Rust client.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream};
use http::{Request, Response, Uri};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quipu_model::NodeId;
use quipu_transport::peer::{self, Io, PeerLinks};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    time::timeout,
};
use tonic::body::Body;
use tower::{BoxError, Service, ServiceExt};

use super::{calls::Servers, node::node_at};
use crate::network::Link;

/// So little memory allows one link for records.
pub(crate) const MAX_LINK_BYTES: usize = 1 << 20;
const SOCKET_BYTES: usize = 64 << 10;
const MAX_PACKETS_IN_FLIGHT: usize = 64;

/// Returns the links of a process that runs as `node`.
pub(crate) fn links(node: NodeId, own: Link, servers: Arc<dyn Servers>) -> Arc<PeerLinks> {
    PeerLinks::over(Arc::new(Sockets { own, servers }), node, MAX_LINK_BYTES)
}

#[derive(Debug)]
struct Sockets {
    own: Link,
    servers: Arc<dyn Servers>,
}

impl peer::Network for Sockets {
    fn socket(&self, uri: Uri, within: Duration) -> BoxFuture<'_, Result<Box<dyn Io>, BoxError>> {
        Box::pin(async move {
            let to = uri.authority().and_then(|it| node_at(it.as_str()));
            let link = Link {
                to: to.ok_or("the address is unknown")?,
                ..self.own.clone()
            };
            let to = link.to;
            let socket = connect(link, within, || self.servers.routes(to)).await?;
            Ok(Box::new(socket) as Box<dyn Io>)
        })
    }
}

/// What answers the requests of a connection.
pub(crate) trait Server:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + 'static
{
}

impl<S> Server for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static
{
}

/// Opens a connection of HTTP/2. `accept` runs when its handshake has reached a running process.
pub(crate) async fn connect<S: Server>(
    link: Link,
    within: Duration,
    accept: impl FnOnce() -> Option<S>,
) -> Result<DuplexStream, BoxError> {
    let handshake = async { deliver(&link, link.from).await && deliver(&link, link.to).await };
    if timeout(within, handshake).await != Ok(true) || !link.is_sender_up() {
        return Err("the connection timed out".into());
    }
    let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
    let boot = link.network.boot(link.to).ok_or_else(refused)?;
    let service = accept().ok_or("the node is starting")?;
    let ((client, near), (far, server)) = (duplex(SOCKET_BYTES), duplex(SOCKET_BYTES));
    tokio::spawn(serve(service, server));
    tokio::spawn(async move {
        let (near, far) = (split(near), split(far));
        tokio::select! {
            () = carry(&link, (link.from, link.boot), near.0, far.1) => {}
            () = carry(&link, (link.to, boot), far.0, near.1) => {}
        }
    });
    Ok(client)
}

async fn serve(service: impl Server, socket: DuplexStream) {
    let call = move |request: Request<Incoming>| service.clone().oneshot(request.map(Body::new));
    let mut server = http2::Builder::new(TokioExecutor::new());
    // The real date would make two runs differ.
    server.auto_date_header(false);
    // The links report the end of their connections.
    drop(
        server
            .serve_connection(TokioIo::new(socket), service_fn(call))
            .await,
    );
}

/// Waits until a packet from one end of a connection has arrived at the other.
async fn deliver(link: &Link, from: NodeId) -> bool {
    let to = if from == link.from {
        link.to
    } else {
        link.from
    };
    link.network.deliver(from, to, link.to).await
}

/// Carries the bytes of one direction in their order, and then the end of the connection.
async fn carry(
    link: &Link,
    (from, boot): (NodeId, u64),
    source: ReadHalf<DuplexStream>,
    mut sink: WriteHalf<DuplexStream>,
) {
    let written = stream::unfold(
        (source, vec![0; SOCKET_BYTES]),
        |(mut source, mut buffer)| async {
            let len = source.read(&mut buffer).await.ok().filter(|it| *it > 0)?;
            Some((buffer[..len].to_vec(), (source, buffer)))
        },
    );
    // The remaining tasks of a process that has ended send nothing.
    let sent = written.take_until(link.network.wait_for_exit(from, boot));
    let arriving = sent.map(|packet| async move { deliver(link, from).await.then_some(packet) });
    let mut arrived = arriving.buffered(MAX_PACKETS_IN_FLIGHT).boxed();
    while let Some(packet) = arrived.next().await {
        let Some(packet) = packet else { return };
        // A receiver that has left ends the connection in its own direction.
        drop(sink.write_all(&packet).await);
    }
    deliver(link, from).await;
}
