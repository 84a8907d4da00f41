//! The client of a connection, and the authentication of its requests.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use http::{header::AUTHORIZATION, request::Parts};
use hyper::body::Incoming;
use quipu_broker::{
    Reason,
    api::{Authenticator, BrokerApi, ExposeSecret, MemoryPermit, SecretString, Session},
};
use quipu_model::Holder;
use quipu_transport::{ConnectionSlot, ConnectionSlots, PendingConnection, read_body};

use crate::{
    body::{self, UnverifiedMemory},
    config::SqsConfig,
    error::{Code, Result},
    login::Login,
    move_task::Movers,
    params::is_identifier,
    signature::{self, Signature},
};

/// The state that all connections of a listener share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) api: BrokerApi,
    pub(crate) config: SqsConfig,
    pub(crate) slots: ConnectionSlots,
    pub(crate) movers: Movers,
    for_new_connections: UnverifiedMemory,
    /// Separate, so that clients without credentials cannot delay authenticated connections.
    for_authenticated_connections: UnverifiedMemory,
}

impl Shared {
    pub(crate) fn new(api: BrokerApi, config: SqsConfig, movers: Movers) -> Self {
        Self {
            slots: api.connection_slots(config.max_connections),
            for_new_connections: UnverifiedMemory::new(&api),
            for_authenticated_connections: UnverifiedMemory::new(&api),
            api,
            movers,
            config,
        }
    }
}

/// The client of a connection.
pub(crate) struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) address: IpAddr,
    pub(crate) is_encrypted: bool,
    pub(crate) authenticator: Authenticator,
    pub(crate) pending: PendingConnection,
    /// On a secure node, the first authenticated request takes the slot.
    pub(crate) slot: OnceLock<ConnectionSlot>,
}

/// A request whose sender is known.
pub(crate) struct Authenticated {
    pub(crate) session: Session,
    pub(crate) login: Login,
    pub(crate) body: Vec<u8>,
    pub(crate) memory: Vec<MemoryPermit>,
}

/// Browsers add these headers, and a page cannot remove them. The port serves no page, so even one
/// that seems to have the same origin is foreign: it has bound its own name to this address.
fn is_from_web_page(headers: &http::HeaderMap) -> bool {
    // The value `none` stands for an address that the user has typed.
    let site = headers.get("sec-fetch-site");
    headers.contains_key(http::header::ORIGIN) || site.is_some_and(|it| it != "none")
}

impl Client {
    /// Reads and authenticates a request. Earlier requests prove nothing, because a proxy can send
    /// the requests of several users on one connection.
    pub(crate) async fn authenticate(&self, head: &Parts, body: Incoming) -> Result<Authenticated> {
        let Shared { api, config, .. } = &*self.shared;
        if api.is_secure() && head.headers.contains_key(AUTHORIZATION) {
            return self.authenticate_user(head, body).await;
        }
        let access_key = config.access_key.as_ref().filter(|_| !api.is_secure());
        if access_key.is_none() && is_from_web_page(&head.headers) {
            return Err(Code::AccessDeniedException.error(
                "the request comes from a web page, and this node checks no signature for it: send it from a program, or give the node an access key",
            ));
        }
        let caller =
            self.authenticator
                .without_credentials()
                .map_err(|error| match error.reason {
                    Reason::Unauthenticated => signature::missing(),
                    _ => error.into(),
                })?;
        self.admit(&caller)?;
        let key_id = Signature::parse(&head.headers).map(|it| it.key_id);
        let key_id = key_id.filter(|it| is_identifier(it)).unwrap_or("");
        let session = api.session(caller, key_id);
        let reserve = |bytes| body::reserve_copies(&session, bytes);
        let exceeds_share = || session.memory().exceeds_request_share();
        let (body, memory) = read_body(body, config.client_timeout, reserve, exceeds_share).await?;
        if let Some(key) = access_key {
            signature::verify(key, head, &body, api.now())?;
        }
        Ok(Authenticated {
            session,
            login: self.login(key_id, None),
            body,
            memory,
        })
    }

    async fn authenticate_user(&self, head: &Parts, body: Incoming) -> Result<Authenticated> {
        let Shared { api, config, .. } = &*self.shared;
        let signature = Signature::require(&head.headers)?;
        let budget = match self.slot.get() {
            Some(_) => &self.shared.for_authenticated_connections,
            None => &self.shared.for_new_connections,
        };
        // The name in the signature proves nothing yet.
        let holder = Holder::at(self.address);
        let (body, _permits) = budget.read(&holder, body, config.client_timeout).await?;
        let is_signed_with = signature.verifier(head, &body, api.now())?;
        let mut secret = None;
        let caller = self
            .authenticator
            .with_signature(signature.key_id, |key| {
                secret = Some(key.clone());
                is_signed_with(key.expose_secret())
            })
            .await
            .map_err(|error| match error.reason {
                // An unknown user gets the same error, so that clients cannot find user names.
                Reason::Unauthenticated => signature::mismatch(),
                _ => error.into(),
            })?;
        self.admit(&caller)?;
        let session = api.session(caller, signature.key_id);
        let memory = vec![body::reserve_copies(&session, body.capacity()).await?];
        Ok(Authenticated {
            session,
            login: self.login(signature.key_id, secret),
            body,
            memory,
        })
    }

    fn login(&self, key_id: &str, secret: Option<SecretString>) -> Login {
        Login {
            address: self.address,
            key_id: key_id.to_owned(),
            secret,
        }
    }

    /// Moves the connection from the limits before authentication to those of clients.
    fn admit(&self, caller: &quipu_broker::api::Caller) -> Result<()> {
        if self.slot.get().is_none() {
            let full = || Code::RequestThrottled.error("the node has too many connections: retry");
            let slot = self.shared.slots.take(caller.holder()).ok_or_else(full)?;
            self.slot.get_or_init(|| slot);
            self.pending.authenticated();
        }
        Ok(())
    }
}
