//! Serves a port.

use std::{net::SocketAddr, sync::Arc};

use futures::future::BoxFuture;
use quipu_broker::api::{BrokerApi, Front, Opened, Port};
use quipu_model::Holder;
use quipu_transport::{Alpn, ConnectionSlot, ConnectionSlots, LogLimit, Stream};
use tokio::time::Instant;

use crate::{
    client::Client,
    config::KafkaConfig,
    connection::{Connection, ConnectionError},
    frame::FrameReader,
    refusal,
    sasl::Sasl,
    share_sessions::ShareSessions,
    unauthenticated::Unauthenticated,
};

/// Serves Kafka clients until the node stops. Requests that have started are still answered.
pub fn serve(port: Port, api: BrokerApi, config: KafkaConfig) -> BoxFuture<'static, ()> {
    let shared = Arc::new(Shared {
        api: api.clone(),
        slots: api.connection_slots(config.max_connections),
        config: Arc::new(config),
        share_sessions: Arc::default(),
        refusals: LogLimit::new(),
    });
    let stopping = Box::pin(api.stopping());
    port.serve(api, shared, stopping)
}

/// The state that all connections of a listener share.
struct Shared {
    api: BrokerApi,
    config: Arc<KafkaConfig>,
    slots: ConnectionSlots,
    share_sessions: Arc<ShareSessions>,
    /// Anyone who reaches the port can fail to authenticate.
    refusals: LogLimit,
}

/// A connection whose client is known.
type Authenticated = (FrameReader<Stream>, Arc<Client>, ConnectionSlot);

impl Front for Shared {
    fn connection_name(&self) -> &'static str {
        "a Kafka connection"
    }

    fn alpn(&self) -> Alpn {
        Alpn::None
    }

    fn slots(&self) -> Option<&ConnectionSlots> {
        Some(&self.slots)
    }

    fn is_open(&self) -> bool {
        self.api.is_ready()
    }

    fn serve(self: Arc<Self>, opened: Opened) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let peer = opened.peer;
            let (frames, client, _slot) = tokio::select! {
                () = self.api.stopping() => return,
                // The box keeps the state of the handshakes out of the memory of idle connections.
                result = Box::pin(self.authenticate(opened)) => match result {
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
    async fn authenticate(&self, opened: Opened) -> Result<Authenticated, ConnectionError> {
        let Opened {
            mut stream,
            origin,
            peer,
            pending,
            mut slot,
        } = opened;
        let (api, config) = (&self.api, &self.config);
        // A client with a certificate may stay idle after ApiVersions, before it is clear whether
        // it also uses SASL.
        if let Some(certified) = &origin.certificate {
            let holder = Holder::of(&certified.principal, peer.ip());
            slot = Some(self.take_slot(holder, &mut stream, peer).await?);
            pending.authenticated();
        }
        let mut sasl = Sasl::new(api.authenticator(origin));
        let (caller, mut frames) = if api.is_secure() {
            let connection = Unauthenticated {
                stream: &mut stream,
                sasl: &mut sasl,
                peer,
                api,
                config,
                slots: &self.slots,
                slot: &mut slot,
            };
            let (caller, received) = connection.authenticate().await?;
            (caller, FrameReader::after_authentication(stream, &received))
        } else {
            (sasl.skip()?, FrameReader::new(stream))
        };
        let slot = match slot {
            Some(slot) => slot,
            None => {
                self.take_slot(caller.holder(), frames.stream(), peer)
                    .await?
            }
        };
        pending.authenticated();
        let (config, share_sessions) = (Arc::clone(config), Arc::clone(&self.share_sessions));
        let client = Client::new(peer, api.clone(), caller, sasl, config, share_sessions);
        Ok((frames, Arc::new(client), slot))
    }

    async fn take_slot(
        &self,
        holder: Holder,
        stream: &mut Stream,
        peer: SocketAddr,
    ) -> Result<ConnectionSlot, ConnectionError> {
        let Some(slot) = self.slots.take(holder) else {
            refusal::explain(stream, peer).await;
            return Err(ConnectionError::NoSlot);
        };
        Ok(slot)
    }

    fn log_refusal(&self, peer: SocketAddr, error: &ConnectionError) {
        // The port of an insecure node has looked for a slot first, and has logged its absence.
        if matches!(error, ConnectionError::NoSlot) && !self.api.is_secure() {
            return;
        }
        match !error.is_expected() && self.refusals.allows(Instant::now()) {
            true => tracing::warn!(%peer, %error, "a Kafka connection was refused"),
            false => tracing::debug!(%peer, %error, "a Kafka connection ended without a session"),
        }
    }
}
