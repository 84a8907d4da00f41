//! The one listener of the protocols that serve each connection in a task.
//!
//! A port accepts, applies the limits, shakes hands and logs refusals. Its [`Front`] only speaks
//! the protocol.

use std::{fmt::Display, io, net::SocketAddr, sync::Arc};

use futures::future::BoxFuture;
use quipu_auth::Origin;
use quipu_model::Holder;
use quipu_transport::{Alpn, ConnectionSlot, ConnectionSlots, LogLimit, PendingConnection, Stream};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::Instant,
};

use super::BrokerApi;

/// The reason for which a port or a front refuses a connection without a slot.
pub const NO_SLOT: &str = "the connection limit is reached (in total, or for this user or address): raise --max-connections";

/// So many connections without a slot reach their front, which tells their clients the reason. The
/// port closes further ones without a word.
const MAX_EXPLAINED_REFUSALS: usize = 32;

/// The server of a client protocol.
pub trait Front: Send + Sync {
    /// Names a connection in the log, such as "an AMQP connection".
    fn connection_name(&self) -> &'static str;

    fn alpn(&self) -> Alpn;

    /// The slots of which an insecure node takes one before it reads anything. A front without
    /// them takes its slot itself, as each front does on a secure node or for a connection that has
    /// found none.
    fn slots(&self) -> Option<&ConnectionSlots>;

    /// While this is false, the port closes new connections, so that clients try another node.
    fn is_open(&self) -> bool {
        true
    }

    /// Serves a connection until it ends. It must end soon after the node has begun to stop.
    fn serve(self: Arc<Self>, connection: Opened) -> BoxFuture<'static, ()>;
}

/// A new connection after its handshake.
#[derive(Debug)]
pub struct Opened {
    pub stream: Stream,
    pub origin: Origin,
    pub peer: SocketAddr,
    pub pending: PendingConnection,
    pub slot: Option<ConnectionSlot>,
}

/// A bound address. It exists before its node, which registers the address with the cluster.
#[derive(Debug)]
pub struct Port {
    listener: TcpListener,
    address: SocketAddr,
}

impl Port {
    /// Binds an address. Port 0 selects any free port.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = quipu_transport::bind(address)?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Passes connections to a front until `closing` resolves, and then waits for them to end and
    /// for the node to stop.
    pub fn serve(
        self,
        api: BrokerApi,
        front: Arc<dyn Front>,
        mut closing: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let door = Arc::new(Door {
            api,
            front,
            refusals: LogLimit::new(),
            explanations: Arc::new(Semaphore::new(MAX_EXPLAINED_REFUSALS)),
        });
        Box::pin(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, peer) = tokio::select! {
                    () = &mut closing => break,
                    accepted = quipu_transport::accept(&self.listener) => accepted,
                    // Removes a connection that has ended.
                    Some(_) = connections.join_next() => continue,
                };
                if let Some(entry) = door.admit(peer) {
                    let pending = door.api.acceptor.admit(peer.ip()).await;
                    connections.spawn(Arc::clone(&door).serve(stream, peer, pending, entry));
                }
            }
            drop(self);
            while connections.join_next().await.is_some() {}
            // The node takes an earlier end of a server for a failure.
            door.api.stopping().await;
        })
    }
}

/// What the connections of a port share.
struct Door {
    api: BrokerApi,
    front: Arc<dyn Front>,
    /// Anyone who reaches the port can cause refusals.
    refusals: LogLimit,
    explanations: Arc<Semaphore>,
}

/// What a connection has to pass the door.
#[derive(Default)]
struct Entry {
    slot: Option<ConnectionSlot>,
    explanation: Option<OwnedSemaphorePermit>,
}

impl Door {
    /// Returns `None` for a connection that is closed at once.
    fn admit(&self, peer: SocketAddr) -> Option<Entry> {
        if !self.front.is_open() {
            let name = self.front.connection_name();
            tracing::debug!(%peer, "{name} came before the node was ready");
            return None;
        }
        let Some(slots) = self.front.slots().filter(|_| !self.api.is_secure()) else {
            return Some(Entry::default());
        };
        let slot = slots.take(Holder::at(peer.ip()));
        let mut explanation = None;
        if slot.is_none() {
            self.log_refusal(peer, &NO_SLOT);
            explanation = Some(Arc::clone(&self.explanations).try_acquire_owned().ok()?);
        }
        Some(Entry { slot, explanation })
    }

    async fn serve(
        self: Arc<Self>,
        tcp: TcpStream,
        peer: SocketAddr,
        pending: PendingConnection,
        Entry { slot, explanation }: Entry,
    ) {
        // The box keeps the state of the handshake out of the memory of idle connections.
        if let Some((stream, origin)) = Box::pin(self.open(tcp, peer, &pending)).await {
            let opened = Opened {
                stream,
                origin,
                peer,
                pending,
                slot,
            };
            let serving = Arc::clone(&self.front).serve(opened);
            serving.await;
        }
        drop(explanation);
    }

    async fn open(
        &self,
        tcp: TcpStream,
        peer: SocketAddr,
        pending: &PendingConnection,
    ) -> Option<(Stream, Origin)> {
        let (name, alpn) = (self.front.connection_name(), self.front.alpn());
        let opening = async {
            let admitted = self.api.admit_connection(peer.ip()).await;
            admitted.inspect_err(|it| self.log_refusal(peer, it)).ok()?;
            let opened = self.api.acceptor.handshake(tcp, alpn, pending).await;
            opened
                .inspect_err(
                    |error| tracing::debug!(%peer, %error, "{name} ended in its handshake"),
                )
                .ok()
        };
        tokio::select! {
            opened = opening => opened,
            () = self.api.stopping() => None,
        }
    }

    fn log_refusal(&self, peer: SocketAddr, error: &dyn Display) {
        let name = self.front.connection_name();
        match self.refusals.allows(Instant::now()) {
            true => tracing::warn!(%peer, %error, "{name} was refused"),
            false => tracing::debug!(%peer, %error, "{name} was refused"),
        }
    }
}
