//! The listener and its connections.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use quipu_broker::api::BrokerApi;
use quipu_transport::ConnectionSlots;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{config::SqsConfig, exchange::Client};

/// The size of a connection's buffer, which limits the URL and the headers of a request.
const MAX_HEAD_BYTES: usize = 32 << 10;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The time in which a stopping node still answers the requests that have started.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A bound listener for SQS clients.
#[derive(Debug)]
pub struct SqsListener {
    listener: TcpListener,
    address: SocketAddr,
    config: Arc<SqsConfig>,
}

impl SqsListener {
    /// Binds the listener to `address`. Port 0 selects any free port.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    pub async fn bind(address: SocketAddr, config: SqsConfig) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            config: Arc::new(config),
        })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients until the node stops. Requests that have started get 2 more seconds.
    pub async fn serve(self, api: BrokerApi) {
        let slots = ConnectionSlots::new(self.config.max_connections);
        let mut connections = JoinSet::new();
        let mut stopping = pin!(api.stopping());
        loop {
            let accepted = tokio::select! {
                () = &mut stopping => break,
                accepted = self.listener.accept() => accepted,
                Some(_) = connections.join_next() => continue,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "an SQS connection could not be accepted");
                    sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let Some(slot) = slots.take(peer.ip()) else {
                tracing::warn!(%peer, "SQS connection limit reached (total or per address): closing the new connection");
                continue;
            };
            let client = Arc::new(Client {
                api: api.clone(),
                config: Arc::clone(&self.config),
                address: peer.ip(),
                _slot: slot,
            });
            connections.spawn(async move {
                if let Err(error) = serve_connection(stream, client).await {
                    tracing::debug!(%peer, %error, "an SQS connection ended");
                }
            });
        }
        drop(self.listener);
        while connections.join_next().await.is_some() {}
    }
}

async fn serve_connection(stream: TcpStream, client: Arc<Client>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let is_busy = watch::Sender::new(false);
    let service = service_fn(|request| async {
        is_busy.send_replace(true);
        let response = client.respond(request).await;
        is_busy.send_replace(false);
        response
    });
    let mut connection = pin!(
        http1::Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), service)
    );
    tokio::select! {
        served = &mut connection => return served.map_err(io::Error::other),
        () = stalled(is_busy.subscribe(), client.config.client_timeout) => {
            return Err(io::ErrorKind::TimedOut.into());
        }
        () = client.api.stopping() => {}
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
