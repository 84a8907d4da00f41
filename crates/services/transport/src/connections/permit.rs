//! What a gRPC connection may do, and the limit that it counts against.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures::future::AbortHandle;
use http::Extensions;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use quipu_auth::Origin;
use quipu_model::Holder;
use tonic::Status;

use crate::{
    client_budgets::ClientBudgets,
    connection_slots::{ConnectionSlot, ConnectionSlots},
    pending::PendingConnection,
    status::overloaded,
};

/// The maximum number of connections from other nodes. Each node needs only a few.
const MAX_PEER_CONNECTIONS: usize = 512;

/// The connection limits.
#[derive(Debug)]
pub(super) struct ConnectionLimits {
    /// The maximum number of client connections.
    max_clients: usize,
    clients: ConnectionSlots,
    peers: ConnectionSlots,
    /// The number of open client connections.
    open_connections: Gauge,
}

impl ConnectionLimits {
    pub(super) fn new(
        max_clients: usize,
        budgets: &ClientBudgets,
        open_connections: Gauge,
    ) -> Self {
        Self {
            max_clients,
            clients: ConnectionSlots::new(max_clients, budgets),
            peers: ConnectionSlots::new(MAX_PEER_CONNECTIONS, &ClientBudgets::default()),
            open_connections,
        }
    }

    pub(super) fn admit_client(&self, holder: Holder) -> Option<PermitState> {
        let slot = self.clients.take(holder)?;
        self.open_connections.inc();
        Some(PermitState::Client { _slot: slot })
    }

    fn no_slot_error(&self) -> Status {
        let max_clients = self.max_clients;
        overloaded(format!(
            "the broker serves {max_clients} connections, at most half of them for one user or address, and none is free for this client: retry shortly, or let clients share connections"
        ))
    }
}

#[derive(Debug)]
pub(super) enum PermitState {
    /// The connection counts against the limit before authentication.
    Pending,
    /// The connection counts against the client limit.
    Client { _slot: ConnectionSlot },
    /// The connection is beyond the limit of an insecure node. The handle closes it.
    Rejected(AbortHandle),
    /// The connection belongs to another node.
    Peer { _slot: ConnectionSlot },
}

/// The permit of a connection. The extensions of each request contain the permit of its connection.
#[derive(Debug)]
pub struct ConnectionPermit {
    limits: Arc<ConnectionLimits>,
    origin: Origin,
    /// That of the first authenticated call.
    holder: OnceLock<Holder>,
    pending: PendingConnection,
    calls: Arc<()>,
    is_peer: AtomicBool,
    fetch_streams: AtomicUsize,
    state: Mutex<PermitState>,
    values: Mutex<Extensions>,
}

impl ConnectionPermit {
    pub(super) fn new(
        limits: Arc<ConnectionLimits>,
        origin: Origin,
        pending: PendingConnection,
        state: PermitState,
    ) -> Self {
        Self {
            limits,
            origin,
            holder: OnceLock::new(),
            pending,
            calls: Arc::default(),
            is_peer: AtomicBool::new(false),
            fetch_streams: AtomicUsize::new(0),
            state: Mutex::new(state),
            values: Mutex::default(),
        }
    }

    /// Returns the address and the certificate of the client.
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    pub(crate) fn holder(&self) -> Holder {
        let known = self.holder.get().cloned();
        known.unwrap_or_else(|| Holder::at(self.origin.address))
    }

    /// Counts a stream of records to the client. From the second one on, they share their writes.
    pub fn note_fetch_stream(&self) {
        self.fetch_streams.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn has_several_fetch_streams(&self) -> bool {
        self.fetch_streams.load(Ordering::Relaxed) > 1
    }

    /// Returns the connection's value of type `T`. The first call creates it with `init`.
    pub fn state<T: Send + Sync + 'static>(&self, init: impl FnOnce() -> T) -> Arc<T> {
        Arc::clone(self.values.lock().get_or_insert_with(|| Arc::new(init())))
    }

    /// Counts the connection as a client's and lifts the limits before authentication. Call it
    /// before reading the body of a request. Repeated calls do nothing.
    ///
    /// # Errors
    /// Returns a retryable error if the client limit is reached.
    pub fn authenticated(&self, holder: &Holder) -> Result<(), Status> {
        self.holder.get_or_init(|| holder.clone());
        let mut state = self.state.lock();
        if let PermitState::Pending = *state {
            let admitted = self.limits.admit_client(holder.clone());
            *state = admitted.ok_or_else(|| self.limits.no_slot_error())?;
            self.pending.authenticated();
        }
        Ok(())
    }

    /// Returns the token that a call holds until it ends, unless the connection is authenticated.
    pub(crate) fn unauthenticated_call(&self) -> Option<Arc<()>> {
        self.pending.is_pending().then(|| Arc::clone(&self.calls))
    }

    /// Returns an error if the connection is beyond the limit.
    pub(crate) fn check_limit(&self) -> Result<(), Status> {
        match *self.state.lock() {
            PermitState::Rejected(_) => Err(self.limits.no_slot_error()),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_peer(&self) -> bool {
        self.is_peer.load(Ordering::Acquire)
    }

    /// Marks the connection as another node's, so that the limits for clients no longer apply.
    ///
    /// # Errors
    /// Returns an error if the connection has no client slot and the limit for other nodes is
    /// reached.
    pub(crate) fn mark_as_peer(&self) -> Result<(), Status> {
        let mut state = self.state.lock();
        if let PermitState::Peer { .. } = *state {
            return Ok(());
        }
        match (
            self.limits.peers.take(Holder::at(self.origin.address)),
            &*state,
        ) {
            (Some(slot), before) => {
                self.is_peer.store(true, Ordering::Release);
                self.leave(before);
                *state = PermitState::Peer { _slot: slot };
                self.pending.authenticated();
                Ok(())
            }
            (None, PermitState::Client { .. }) => Ok(()),
            (None, _) => Err(overloaded(format!(
                "the limit of {MAX_PEER_CONNECTIONS} connections from other nodes, or half of it from one address, is reached: retry shortly"
            ))),
        }
    }

    fn leave(&self, state: &PermitState) {
        match state {
            PermitState::Client { .. } => drop(self.limits.open_connections.dec()),
            PermitState::Rejected(expiry) => expiry.abort(),
            PermitState::Pending | PermitState::Peer { .. } => {}
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.leave(&self.state.lock());
    }
}
