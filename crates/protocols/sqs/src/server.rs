//! The listener and its connections.

use std::{
    io,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use http::{
    HeaderValue,
    header::{CONNECTION, X_CONTENT_TYPE_OPTIONS},
};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use quipu_broker::api::BrokerApi;
use quipu_transport::{
    Accepted, Admission, Alpn, ConnectionSlot, Front, PendingConnection, Stream, serve_front,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

use crate::{
    client::{Client, Shared},
    config::SqsConfig,
};

/// The size of a connection's buffer, which limits the URL and the headers of a request.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// The time in which a stopping node still answers the requests that have started.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A bound listener for SQS clients.
#[derive(Debug)]
pub struct SqsListener {
    listener: TcpListener,
    address: SocketAddr,
    config: SqsConfig,
}

impl SqsListener {
    /// Binds the listener to `address`. Port 0 selects any free port.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    pub async fn bind(address: SocketAddr, config: SqsConfig) -> io::Result<Self> {
        let listener = quipu_transport::bind(address)?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            config,
        })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients until the node stops. Requests that have started get 2 more seconds.
    pub fn serve(self, api: BrokerApi) -> BoxFuture<'static, ()> {
        let shared = Arc::new(Shared::new(api.clone(), self.config));
        serve_front(
            self.listener,
            api.acceptor(),
            shared,
            Box::pin(api.stopping()),
        )
    }
}

impl Front for Shared {
    fn admit(&self, peer: SocketAddr) -> Admission {
        if self.api.is_secure() {
            return Admission::WithoutSlot;
        }
        let Some(slot) = self.slots.take(peer.ip()) else {
            tracing::warn!(%peer, "SQS connection limit reached (total or per address): closing the new connection");
            return Admission::Refused;
        };
        Admission::WithSlot(slot)
    }

    fn serve(self: Arc<Self>, connection: Accepted) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Accepted {
                stream,
                peer,
                pending,
                slot,
            } = connection;
            let slot = slot.map_or_else(OnceLock::new, OnceLock::from);
            if let Err(error) = self.api.admit_connection(peer.ip()).await {
                return tracing::debug!(%peer, %error, "an SQS connection was refused");
            }
            if let Err(error) = serve_connection(stream, self, pending, slot).await {
                tracing::debug!(%peer, %error, "an SQS connection ended");
            }
        })
    }
}

async fn serve_connection(
    stream: TcpStream,
    shared: Arc<Shared>,
    pending: PendingConnection,
    slot: OnceLock<ConnectionSlot>,
) -> io::Result<()> {
    let acceptor = shared.api.acceptor();
    let (stream, origin) = tokio::select! {
        accepted = acceptor.handshake(stream, Alpn::Http1, &pending) => accepted?,
        () = shared.api.stopping() => return Ok(()),
    };
    let client = Client {
        address: origin.address,
        is_encrypted: origin.is_encrypted,
        authenticator: shared.api.authenticator(origin),
        shared,
        pending,
        slot,
    };
    serve_requests(stream, Arc::new(client)).await
}

async fn serve_requests(stream: Stream, client: Arc<Client>) -> io::Result<()> {
    let is_busy = watch::Sender::new(false);
    let service = service_fn(|request| async {
        is_busy.send_replace(true);
        let response = client.respond(request).await;
        is_busy.send_replace(false);
        response.map(|mut response| {
            let headers = response.headers_mut();
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            // A load balancer chooses another node only for a new connection.
            if client.shared.api.is_cut_off() {
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    });
    let mut connection = pin!(
        http1::Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), service)
    );
    tokio::select! {
        served = &mut connection => return served.map_err(io::Error::other),
        () = stalled(is_busy.subscribe(), client.shared.config.client_timeout) => {
            return Err(io::ErrorKind::TimedOut.into());
        }
        () = client.shared.api.stopping() => {}
    }
    connection.as_mut().graceful_shutdown();
    timeout(SHUTDOWN_TIMEOUT, connection)
        .await?
        .map_err(io::Error::other)
}

/// Resolves when no request was in progress for `limit`. The client is then idle, sends its headers
/// too slowly, or does not read its response.
async fn stalled(mut is_busy: watch::Receiver<bool>, limit: Duration) {
    while timeout(limit, is_busy.changed()).await.is_ok() || *is_busy.borrow() {}
}
