//! Verifies the credentials of a client.

use std::{net::IpAddr, sync::Arc, time::Duration};

use quipu_auth::{
    AuthenticationError, Credentials, Identity, Proof, ScramExchange, SecretString, user_principal,
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::acl::Principal;
use tokio::time::{Instant, sleep_until};

use super::{
    Access,
    audit::{Entry, Event},
};

/// The time from an attempt to its failure. It hides which check has failed.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// One attempt to authenticate. Its methods record a failure before they delay the error, so that a
/// client cannot avoid the throttle by disconnecting.
pub(crate) struct Attempt<'a> {
    access: &'a Arc<Access>,
    address: IpAddr,
    /// The start of the checks, after any wait for the throttle.
    started: Instant,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(access: &'a Arc<Access>, address: IpAddr) -> Self {
        Self {
            access,
            address,
            started: Instant::now(),
        }
    }

    /// Converts the result of a check. All causes get the same message.
    pub(crate) async fn checked<T>(
        &self,
        user: Option<&Principal>,
        result: Result<T, AuthenticationError>,
    ) -> Result<T, BrokerError> {
        match result {
            Ok(value) => Ok(value),
            Err(cause) => {
                self.access.record_failure(user, self.address, cause);
                Err(self.delayed_error().await)
            }
        }
    }

    async fn delayed_error(&self) -> BrokerError {
        sleep_until(self.started + FAILURE_DELAY).await;
        BrokerError::new(
            Reason::Unauthenticated,
            "authentication failed: check the credentials; the broker's audit log has the cause",
        )
    }

    async fn wait_for_turn(&mut self, user: &Principal) -> Result<(), BrokerError> {
        match self.access.failures.wait_for_turn(user, self.address).await {
            true => {
                self.started = Instant::now();
                Ok(())
            }
            false => Err(self.throttled_error(user).await),
        }
    }

    async fn throttled_error(&self, user: &Principal) -> BrokerError {
        self.access
            .audit_failure(Some(user), self.address, "the attempt was throttled");
        sleep_until(self.started + FAILURE_DELAY).await;
        BrokerError::new(
            Reason::Overloaded,
            format!(
                "too many authentications of {user} from this address have failed: retry in a second"
            ),
        )
    }

    pub(crate) async fn credentials(
        self,
        parsed: Result<Credentials, AuthenticationError>,
    ) -> Result<Identity, BrokerError> {
        match self.checked(None, parsed).await? {
            Credentials::Password { user, password } => self.password(user, password).await,
            Credentials::Token { token, acts_as } => self.token(&token, acts_as).await,
        }
    }

    async fn password(
        mut self,
        principal: Principal,
        password: SecretString,
    ) -> Result<Identity, BrokerError> {
        self.wait_for_turn(&principal).await?;
        let policy = self.access.metadata.policy();
        let found = policy
            .user(&principal)
            .and_then(|user| user.scram.values().next().cloned());
        let credential = self
            .checked(
                Some(&principal),
                found.ok_or(AuthenticationError::UnknownUser),
            )
            .await?;
        let is_known = credential.verify_known_password(&password).is_some();
        let identity = Identity {
            principal: principal.clone(),
            proof: Proof::Password(Arc::clone(&credential)),
        };
        let (access, address) = (Arc::clone(self.access), self.address);
        let verify = move || {
            let known = credential.verify_known_password(&password);
            let is_right = known.unwrap_or_else(|| credential.verify_password(&password));
            if !is_right {
                access.record_failure(Some(&principal), address, AuthenticationError::WrongSecret);
            }
            is_right
        };
        let is_right = if is_known {
            verify()
        } else {
            let permit = Arc::clone(&self.access.derivations).acquire_owned().await;
            if self
                .access
                .failures
                .is_throttled(&identity.principal, address)
            {
                drop(permit);
                return Err(self.throttled_error(&identity.principal).await);
            }
            let deriving = tokio::task::spawn_blocking(move || (verify(), permit).0);
            deriving.await.map_err(|_| BrokerError::shutting_down())?
        };
        match is_right {
            true => Ok(identity),
            false => Err(self.delayed_error().await),
        }
    }

    async fn token(
        &self,
        token: &SecretString,
        acts_as: Option<Principal>,
    ) -> Result<Identity, BrokerError> {
        let keys = self.access.token_keys.as_ref().ok_or_else(|| {
            BrokerError::new(Reason::Unauthenticated, "this broker accepts no tokens: use a password or a certificate, or set --oidc-issuer")
        })?;
        let verified = keys
            .verify(token, self.access.clock.now())
            .await
            .ok_or_else(|| {
                BrokerError::new(
                    Reason::Overloaded,
                    "this broker has not loaded the keys for tokens yet: retry shortly",
                )
            })?;
        let verified = verified.and_then(|identity| match acts_as {
            Some(other) if other != identity.principal => Err(AuthenticationError::OtherUser),
            _ => Ok(identity),
        });
        self.checked(None, verified).await
    }

    /// Checks the last message of a SCRAM exchange. Also returns the server's last message.
    pub(crate) async fn scram(
        mut self,
        exchange: ScramExchange,
        message: &[u8],
    ) -> Result<(Identity, String), BrokerError> {
        let principal = exchange.user().clone();
        self.wait_for_turn(&principal).await?;
        let (credential, reply) = self
            .checked(Some(&principal), exchange.finish(message))
            .await?;
        Ok((
            Identity {
                principal,
                proof: Proof::Password(credential),
            },
            reply,
        ))
    }

    pub(crate) async fn signature(
        &self,
        user: &str,
        is_signed_with: impl FnOnce(&SecretString) -> bool,
    ) -> Result<Identity, BrokerError> {
        let principal = self.checked(None, user_principal(user)).await?;
        let key = self
            .access
            .metadata
            .policy()
            .user(&principal)
            .and_then(|user| user.access_key.clone());
        let verified = key.ok_or(AuthenticationError::UnknownUser).and_then(|key| {
            is_signed_with(&key)
                .then_some(Proof::AccessKey(key))
                .ok_or(AuthenticationError::WrongSecret)
        });
        match verified {
            Ok(proof) => Ok(Identity { principal, proof }),
            // Keys are too long to guess, and a throttle would stop running clients.
            Err(cause) => {
                self.access
                    .audit_failure(Some(&principal), self.address, cause);
                Err(self.delayed_error().await)
            }
        }
    }
}

impl Access {
    fn record_failure(
        &self,
        user: Option<&Principal>,
        address: IpAddr,
        cause: AuthenticationError,
    ) {
        if let Some(user) = user {
            self.failures.record(user, address);
        }
        self.audit_failure(user, address, cause);
    }

    fn audit_failure(&self, user: Option<&Principal>, address: IpAddr, cause: impl ToString) {
        let entry = Entry {
            principal: user.cloned(),
            address,
            message: cause.to_string(),
        };
        self.audit.record(Event::AuthenticationFailed, entry);
    }
}
