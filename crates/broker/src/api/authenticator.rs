//! Turns the credentials of a connection into a [`Caller`].

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_auth::{
    AuthenticationError, Credentials, HeaderDigest, Identity, Mechanism, Origin, Proof,
    ScramExchange, ScramHash, ScramRequest, SecretString,
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::acl::Principal;
use quipu_replication::Opaque;
use quipu_transport::ListenerProtocol;

use super::Services;
use crate::{
    access::{Access, Attempt, Caller},
    config::Enforcement,
};

/// The only interface of a connection that is not authenticated.
///
/// The methods fail with [`Reason::Unauthenticated`] if the credentials are missing or wrong. They
/// fail with a retryable error if the node is starting, or after too many wrong guesses.
#[derive(Debug)]
pub struct Authenticator {
    services: Opaque<Services>,
    origin: Origin,
    protocol: Option<ListenerProtocol>,
    /// The `Authorization` header of the last request, and its caller.
    last: Mutex<Option<(Option<HeaderDigest>, Arc<Caller>)>>,
}

/// The state of a SASL exchange between two messages of the client.
#[derive(Debug)]
pub enum SaslState {
    Started(Mechanism),
    Challenged(Box<ScramExchange>),
}

/// The result of a client's SASL message. `reply` is the message for the client.
#[derive(Debug)]
pub enum SaslStep {
    Continue { reply: String, state: SaslState },
    Done { reply: String, caller: Arc<Caller> },
}

impl Authenticator {
    pub(super) fn new(
        services: Opaque<Services>,
        origin: Origin,
        protocol: Option<ListenerProtocol>,
    ) -> Self {
        Self {
            services,
            origin,
            protocol,
            last: Mutex::default(),
        }
    }

    /// Authenticates a client that sends no credentials: by its certificate, or as `User:ANONYMOUS`
    /// if the node enforces no ACLs or the listener is `PLAINTEXT`.
    pub fn without_credentials(&self) -> Result<Arc<Caller>, BrokerError> {
        let Some(access) = &self.services.access else {
            return Ok(Caller::insecure(self.origin.address));
        };
        let has_certificate = self.origin.certificate.is_some();
        match self.protocol {
            Some(ListenerProtocol::SaslSsl | ListenerProtocol::SaslPlaintext) => {
                let message = "this listener requires a password or a token: add one, or use another listener";
                return Err(BrokerError::new(Reason::Unauthenticated, message));
            }
            Some(ListenerProtocol::Ssl) if !has_certificate => return Err(certificate_required()),
            _ => {}
        }
        let (principal, proof) = match (&self.origin.certificate, access.config.enforcement) {
            (Some(holder), _) => {
                // Administrators must be able to ask why a node is not ready.
                if !holder.is_node && !access.config.super_users.contains(&holder.principal) {
                    self.services.node.check_ready()?;
                }
                (
                    holder.principal.clone(),
                    Proof::Certificate {
                        is_node: holder.is_node,
                    },
                )
            }
            (None, Enforcement::Log) => (Principal::anonymous(), Proof::None),
            (None, _) if self.protocol == Some(ListenerProtocol::Plaintext) => {
                self.services.node.check_ready()?;
                (Principal::anonymous(), Proof::None)
            }
            (None, Enforcement::Enforce) => {
                return Err(BrokerError::new(
                    Reason::Unauthenticated,
                    "this broker requires authentication: use a client certificate, a password or a token",
                ));
            }
        };
        Ok(Caller::authenticated(
            access,
            Identity { principal, proof },
            self.origin.address,
            None,
        ))
    }

    /// Authenticates a gRPC or HTTP request. Its `Authorization` header takes precedence over the
    /// certificate. A repeated header is not verified again. An insecure node ignores the header.
    pub fn with_header<'a>(
        &'a self,
        header: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<Arc<Caller>, BrokerError>> {
        Box::pin(async move {
            let header = header.filter(|_| self.services.access.is_some());
            let digest = header.map(HeaderDigest::of);
            let last = self.last.lock().clone();
            if let Some((_, caller)) = last.filter(|(known, _)| *known == digest)
                && caller.check_authenticated().is_ok()
            {
                return Ok(caller);
            }
            let caller = match header {
                None => self.without_credentials()?,
                Some(header) => {
                    let access = self.access()?;
                    let identity = self
                        .verify(access, Credentials::from_header(header))
                        .await?;
                    Caller::authenticated(access, identity, self.origin.address, None)
                }
            };
            *self.last.lock() = Some((digest, Arc::clone(&caller)));
            Ok(caller)
        })
    }

    /// Authenticates a request that is signed with the secret access key of a user.
    /// `is_signed_with` must compare the signatures in constant time.
    pub async fn with_signature(
        &self,
        user: &str,
        is_signed_with: impl FnOnce(&SecretString) -> bool,
    ) -> Result<Arc<Caller>, BrokerError> {
        let (access, address) = (self.access()?, self.origin.address);
        let policy = self.services.node.metadata.policy();
        let known = Principal::user(user)
            .ok()
            .and_then(|user| policy.user(&user));
        // AWS SDKs cannot omit the signature, so clients that are not migrated yet use invented
        // keys.
        if access.config.enforcement == Enforcement::Log
            && known.is_none_or(|user| user.access_key.is_none())
        {
            return self.without_credentials();
        }
        let identity = Attempt::new(access, address)
            .signature(user, is_signed_with)
            .await?;
        Ok(Caller::authenticated(access, identity, address, None))
    }

    /// Returns the SASL mechanisms for this connection. An insecure node has none. Mechanisms that
    /// transmit a secret need TLS.
    pub fn mechanisms(&self) -> Vec<Mechanism> {
        let access = self.services.access.as_ref();
        let Some(access) = access.filter(|_| self.protocol != Some(ListenerProtocol::Ssl)) else {
            return Vec::new();
        };
        let mut mechanisms = Vec::from(ScramHash::VALUES.map(Mechanism::Scram));
        if self.origin.is_encrypted {
            mechanisms.push(Mechanism::Plain);
            mechanisms.extend(access.config.oidc.as_ref().map(|_| Mechanism::OAuthBearer));
        }
        mechanisms
    }

    /// Authenticates a client by a user name and a password in the format of SASL PLAIN. A token
    /// can take the place of the password. An insecure node accepts any credentials.
    ///
    /// # Errors
    /// Returns an error if the credentials are wrong, or the connection is not encrypted.
    pub async fn with_plain(&self, plain: &[u8]) -> Result<Arc<Caller>, BrokerError> {
        if self.services.access.is_none() {
            return self.without_credentials();
        }
        let password = plain.rsplit(|it| *it == 0).next().unwrap_or_default();
        let is_token =
            password.starts_with(b"eyJ") && password.split(|it| *it == b'.').count() == 3;
        if is_token && self.mechanisms().contains(&Mechanism::OAuthBearer) {
            return self
                .with_header(Some(&[b"Bearer ", password].concat()))
                .await;
        }
        match self
            .sasl(SaslState::Started(Mechanism::Plain), plain)
            .await?
        {
            SaslStep::Done { caller, .. } => Ok(caller),
            SaslStep::Continue { .. } => unreachable!("PLAIN has one message"),
        }
    }

    /// Processes the next message of a SASL exchange.
    pub fn sasl<'a>(
        &'a self,
        state: SaslState,
        message: &'a [u8],
    ) -> BoxFuture<'a, Result<SaslStep, BrokerError>> {
        Box::pin(async move {
            let (access, address) = (self.access()?, self.origin.address);
            let attempt = Attempt::new(access, address);
            let (identity, reply) = match state {
                SaslState::Started(Mechanism::Scram(hash)) => {
                    let request = attempt.checked(None, ScramRequest::parse(message)).await?;
                    // The id of the cluster is random, and only authenticated clients learn it.
                    let seed = self
                        .services
                        .node
                        .metadata
                        .image()
                        .cluster_id
                        .unwrap_or_default();
                    let policy = self.services.node.metadata.policy();
                    let credential = policy.scram_credential(request.user(), hash, seed.as_bytes());
                    let exchange =
                        request.challenge(credential, &format!("{:032x}", rand::random::<u128>()));
                    return Ok(SaslStep::Continue {
                        reply: exchange.challenge().to_owned(),
                        state: SaslState::Challenged(Box::new(exchange)),
                    });
                }
                SaslState::Challenged(exchange) => attempt.scram(*exchange, message).await?,
                SaslState::Started(Mechanism::Plain) => (
                    self.verify(access, Credentials::from_plain(message))
                        .await?,
                    String::new(),
                ),
                SaslState::Started(Mechanism::OAuthBearer) => (
                    self.verify(access, Credentials::from_oauthbearer(message))
                        .await?,
                    String::new(),
                ),
            };
            let caller =
                Caller::authenticated(access, identity, address, access.config.max_session);
            caller.check_authenticated()?;
            Ok(SaslStep::Done { reply, caller })
        })
    }

    async fn verify(
        &self,
        access: &Arc<Access>,
        parsed: Result<Credentials, AuthenticationError>,
    ) -> Result<Identity, BrokerError> {
        if !self.origin.is_encrypted {
            return Err(BrokerError::new(
                Reason::Unauthenticated,
                "passwords and tokens are not accepted in plaintext: connect with TLS",
            ));
        }
        Attempt::new(access, self.origin.address)
            .credentials(parsed)
            .await
    }

    /// A node that is not ready may have outdated users and ACLs.
    fn access(&self) -> Result<&Arc<Access>, BrokerError> {
        if self.protocol == Some(ListenerProtocol::Ssl) {
            return Err(certificate_required());
        }
        self.services.node.check_ready()?;
        self.services.access()
    }
}

fn certificate_required() -> BrokerError {
    let message = "this listener accepts only client certificates: use one without a password or a token, or use another listener";
    BrokerError::new(Reason::Unauthenticated, message)
}
