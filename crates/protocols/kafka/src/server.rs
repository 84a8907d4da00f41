//! The listener for Kafka clients.

use std::{io, net::SocketAddr, sync::Arc};

use futures::future::BoxFuture;
use quipu_broker::api::BrokerApi;
use quipu_transport::{
    Accepted, Admission, Alpn, ConnectionSlot, ConnectionSlots, Front, LogLimit, Stream,
    serve_front,
};
use tokio::{net::TcpListener, time::Instant};

use crate::{
    client::Client,
    config::KafkaConfig,
    connection::{Connection, ConnectionError},
    frame::{FrameError, FrameReader},
    sasl::Sasl,
    share_sessions::ShareSessions,
    unauthenticated::Unauthenticated,
};

/// A bound listener for Kafka clients.
#[derive(Debug)]
pub struct KafkaListener {
    listener: TcpListener,
    address: SocketAddr,
    config: KafkaConfig,
}

impl KafkaListener {
    /// Binds the listener to `address`. Port 0 selects any free port.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    pub async fn bind(address: SocketAddr, config: KafkaConfig) -> io::Result<Self> {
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

    /// Serves clients until the node stops. Requests that have started are still answered.
    pub fn serve(self, api: BrokerApi) -> BoxFuture<'static, ()> {
        let shared = Arc::new(Shared {
            api: api.clone(),
            slots: ConnectionSlots::new(self.config.max_connections),
            config: Arc::new(self.config),
            share_sessions: Arc::default(),
            refusals: LogLimit::new(),
        });
        serve_front(
            self.listener,
            api.acceptor(),
            shared,
            Box::pin(api.stopping()),
        )
    }
}

/// The state that all connections of a listener share.
struct Shared {
    api: BrokerApi,
    config: Arc<KafkaConfig>,
    slots: ConnectionSlots,
    share_sessions: Arc<ShareSessions>,
    /// Anyone who reaches the port can cause refusals.
    refusals: LogLimit,
}

/// A connection whose client is known.
type Authenticated = (FrameReader<Stream>, Arc<Client>, ConnectionSlot);

impl Front for Shared {
    fn admit(&self, peer: SocketAddr) -> Admission {
        // Close the connection if the node is not ready, so that the client tries another broker.
        if !self.api.is_ready() {
            tracing::debug!(%peer, "a Kafka client connected before the node was ready");
            return Admission::Refused;
        }
        // An insecure node has no separate limit for new connections.
        if self.api.is_secure() {
            return Admission::WithoutSlot;
        }
        let slot = self
            .take_slot(peer)
            .inspect_err(|error| self.log_refusal(peer, error));
        slot.map_or(Admission::Refused, Admission::WithSlot)
    }

    fn serve(self: Arc<Self>, accepted: Accepted) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let peer = accepted.peer;
            let (frames, client, _slot) = tokio::select! {
                () = self.api.stopping() => return,
                // The box keeps the state of the handshakes out of the memory of idle connections.
                result = Box::pin(self.authenticate(accepted)) => match result {
                    Ok(authenticated) => authenticated,
                    Err(error) => return self.log_refusal(peer, &error),
                },
            };
            let served = Connection::new(frames, Arc::clone(&client)).serve().await;
            client.end_share_sessions().await;
            match served {
                Ok(()) => {}
                Err(error) if error.is_expected() => {
                    tracing::debug!(%peer, %error, "a Kafka connection ended");
                }
                Err(error) => tracing::warn!(%peer, %error, "a Kafka connection was closed"),
            }
        })
    }
}

impl Shared {
    async fn authenticate(&self, accepted: Accepted) -> Result<Authenticated, ConnectionError> {
        let Accepted {
            stream,
            peer,
            pending,
            mut slot,
        } = accepted;
        let (api, config) = (&self.api, &self.config);
        api.admit_connection(peer.ip()).await?;
        let handshake = api.acceptor().handshake(stream, Alpn::None, &pending).await;
        let (mut stream, origin) = handshake.map_err(FrameError::Io)?;
        // A client with a certificate may stay idle after ApiVersions, before it is clear whether
        // it also uses SASL.
        if origin.certificate.is_some() {
            slot = Some(self.take_slot(peer)?);
            pending.authenticated();
        }
        let mut sasl = Sasl::new(api.authenticator(origin));
        let (caller, frames) = if api.is_secure() {
            let connection = Unauthenticated {
                stream: &mut stream,
                sasl: &mut sasl,
                peer,
                api,
                config,
            };
            let (caller, received) = connection.authenticate().await?;
            (caller, FrameReader::after_authentication(stream, &received))
        } else {
            (sasl.skip()?, FrameReader::new(stream))
        };
        let slot = slot.map_or_else(|| self.take_slot(peer), Ok)?;
        pending.authenticated();
        let (config, share_sessions) = (Arc::clone(config), Arc::clone(&self.share_sessions));
        let client = Client::new(peer, api.clone(), caller, sasl, config, share_sessions);
        Ok((frames, Arc::new(client), slot))
    }

    fn take_slot(&self, peer: SocketAddr) -> Result<ConnectionSlot, ConnectionError> {
        self.slots.take(peer.ip()).ok_or(ConnectionError::NoSlot)
    }

    fn log_refusal(&self, peer: SocketAddr, error: &ConnectionError) {
        match !error.is_expected() && self.refusals.allows(Instant::now()) {
            true => tracing::warn!(%peer, %error, "a Kafka connection was refused"),
            false => tracing::debug!(%peer, %error, "a Kafka connection ended without a session"),
        }
    }
}
