//! The state that all request handlers share.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_broker::api::{BrokerApi, Caller, ClientMemory, Session};
use quipu_model::acl::Principal;
use tokio::time::Instant;

use crate::{
    config::KafkaConfig, fetch_sessions::FetchSessions, sasl::Sasl, share_sessions::ShareSessions,
};

/// The state that the requests of a connection share.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) peer: SocketAddr,
    pub(crate) api: BrokerApi,
    pub(crate) session: Session,
    pub(crate) sasl: tokio::sync::Mutex<Sasl>,
    pub(crate) memory: ClientMemory,
    pub(crate) config: Arc<KafkaConfig>,
    pub(crate) fetch_sessions: Mutex<FetchSessions>,
    /// The share sessions of all connections.
    pub(crate) share_sessions: Arc<ShareSessions>,
    /// The id of this connection in `share_sessions`.
    pub(crate) connection: u64,
    /// The time until which no requests are read, because the client has exceeded its quota.
    muted_until: Mutex<Option<Instant>>,
}

impl Client {
    pub(crate) fn new(
        peer: SocketAddr,
        api: BrokerApi,
        caller: Arc<Caller>,
        sasl: Sasl,
        config: Arc<KafkaConfig>,
        share_sessions: Arc<ShareSessions>,
    ) -> Self {
        let session = api.session(caller, "");
        Self {
            peer,
            api,
            sasl: sasl.into(),
            memory: session.memory(),
            session,
            config,
            fetch_sessions: Mutex::default(),
            connection: share_sessions.connection_id(),
            share_sessions,
            muted_until: Mutex::default(),
        }
    }

    /// Returns the authenticated user.
    pub(crate) fn user(&self) -> &Principal {
        self.session.caller().principal()
    }

    /// Returns `false` if the session has expired or its credential was revoked.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.session.caller().check_authenticated().is_ok()
    }

    /// Returns the address of the client in Kafka's format.
    pub(crate) fn host(&self) -> Box<str> {
        format!("/{}", self.peer.ip()).into()
    }

    /// Stops reading requests for a throttle time. Returns that time in milliseconds.
    pub(crate) fn throttle(&self, wait: Duration) -> i32 {
        if !wait.is_zero() {
            let until = Some(Instant::now() + wait);
            let mut muted_until = self.muted_until.lock();
            *muted_until = until.max(*muted_until);
        }
        // The throttle time is at most 30 seconds.
        wait.as_millis() as i32
    }

    /// Returns the time until which no requests are read, or `None` if the client is not throttled.
    pub(crate) fn muted_until(&self) -> Option<Instant> {
        let until = *self.muted_until.lock();
        until.filter(|until| *until > Instant::now())
    }
}
