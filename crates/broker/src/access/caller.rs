//! An authenticated client and its rights.

use std::{
    fmt::Display,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use quipu_auth::{Identity, Policy, Proof, ResourceNames, Rights, is_alias};
use quipu_metadata::{BrokerError, Reason, stream_names::key_of};
use quipu_model::{
    TimestampMs, TopicName,
    acl::{Acl, Operation, Principal, ResourceType},
};

use super::{
    Access,
    audit::{Entry, Event},
};
use crate::config::Enforcement;

/// An authenticated client. Each check uses the newest users and ACLs of the node.
#[derive(Debug)]
pub struct Caller {
    principal: Principal,
    address: IpAddr,
    /// `None` on an insecure node, which allows everything.
    secure: Option<SecureCaller>,
}

#[derive(Debug)]
struct SecureCaller {
    access: Arc<Access>,
    state: ArcSwap<State>,
    /// Whether an operator only asks what the ACLs would let this client do.
    is_assumed: bool,
}

/// An identity and its rights under one version of the policy.
#[derive(Debug)]
struct State {
    identity: Identity,
    expires: Option<TimestampMs>,
    /// Only identifies the version, so that idle clients keep no old policy in memory.
    policy: Weak<Policy>,
    is_revoked: bool,
    /// `None` for a super user.
    rights: Option<Rights>,
}

impl State {
    fn new(
        access: &Access,
        identity: Identity,
        address: IpAddr,
        expires: Option<TimestampMs>,
    ) -> Arc<Self> {
        let policy = access.metadata.policy();
        let rules = &access.config.tls.rules.principal_rules;
        let is_super_user = match identity.proof {
            Proof::Certificate { is_node: true } => true,
            // The identity provider chooses these names, and may have an `admin` of its own.
            Proof::Token { .. } => false,
            _ => access.config.super_users.contains(&identity.principal),
        };
        Arc::new(Self {
            expires,
            policy: Arc::downgrade(&policy),
            is_revoked: policy.is_revoked(&identity),
            rights: (!is_super_user)
                .then(|| policy.rights(&identity.principal, Some(address), rules)),
            identity,
        })
    }
}

impl Caller {
    /// Returns a client of an insecure node.
    pub(crate) fn insecure(address: IpAddr) -> Arc<Self> {
        Arc::new(Self {
            principal: Principal::anonymous(),
            address,
            secure: None,
        })
    }

    /// Returns the client with a verified identity. It expires with its token or after `lifetime`.
    pub(crate) fn authenticated(
        access: &Arc<Access>,
        identity: Identity,
        address: IpAddr,
        lifetime: Option<Duration>,
    ) -> Arc<Self> {
        let (method, token_expiry) = match identity.proof {
            Proof::None => ("no credentials", None),
            Proof::Certificate { .. } => ("a certificate", None),
            Proof::Password(_) => ("a password", None),
            Proof::AccessKey(_) => ("an access key", None),
            Proof::Token { expires } => ("a token", Some(expires)),
        };
        let session_expiry = lifetime.map(|lifetime| {
            let lifetime_ms = i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX);
            TimestampMs::new(access.clock.now().get().saturating_add(lifetime_ms))
        });
        let expires = token_expiry.into_iter().chain(session_expiry).min();
        let caller = Self {
            principal: identity.principal.clone(),
            address,
            secure: Some(SecureCaller {
                access: Arc::clone(access),
                state: ArcSwap::new(State::new(access, identity, address, expires)),
                is_assumed: false,
            }),
        };
        caller.audit(
            Event::Authenticated,
            format_args!("the client presented {method}"),
        );
        Arc::new(caller)
    }

    /// Returns a client for questions about its rights. It leaves no entries in the audit log.
    pub(crate) fn assumed(
        access: &Arc<Access>,
        principal: &Principal,
        address: Option<IpAddr>,
    ) -> Arc<Self> {
        let address = address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let identity = Identity {
            principal: principal.clone(),
            proof: Proof::None,
        };
        Arc::new(Self {
            principal: principal.clone(),
            address,
            secure: Some(SecureCaller {
                access: Arc::clone(access),
                state: ArcSwap::new(State::new(access, identity, address, None)),
                is_assumed: true,
            }),
        })
    }

    /// Returns a client that another node has authenticated, and that is no super user there.
    pub(super) fn forwarded(access: &Arc<Access>, principal: Principal, address: IpAddr) -> Self {
        // Like a token, the word of that node gives the rights of the ACLs and no others.
        let expires = TimestampMs::new(i64::MAX);
        let identity = Identity {
            principal: principal.clone(),
            proof: Proof::Token { expires },
        };
        Self {
            principal,
            address,
            secure: Some(SecureCaller {
                access: Arc::clone(access),
                state: ArcSwap::new(State::new(access, identity, address, None)),
                is_assumed: false,
            }),
        }
    }

    /// Returns the user. Clients without credentials are `User:ANONYMOUS`.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the one to whom the client's use of shared resources counts.
    pub fn holder(&self) -> quipu_model::Holder {
        quipu_model::Holder::of(self.principal(), self.address())
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns `None` unless this is a real client of a secure node.
    pub(super) fn access(&self) -> Option<&Access> {
        Some(&self.secure.as_ref().filter(|it| !it.is_assumed)?.access)
    }

    /// Returns the time until the authentication expires, or `None` if it does not expire.
    pub fn lifetime(&self) -> Option<Duration> {
        let SecureCaller { access, state, .. } = self.secure.as_ref()?;
        let remaining_ms = state
            .load()
            .expires?
            .get()
            .saturating_sub(access.clock.now().get());
        Some(Duration::from_millis(remaining_ms.try_into().unwrap_or(0)))
    }

    /// Continues with the credential and the lifetime of a new authentication.
    ///
    /// # Errors
    /// Returns an error if `renewed` is another user.
    pub fn renew(&self, renewed: &Self) -> Result<(), BrokerError> {
        match (&self.secure, &renewed.secure) {
            (Some(own), Some(new)) if self.principal == renewed.principal => {
                own.state.store(new.state.load_full());
                Ok(())
            }
            _ => Err(BrokerError::new(
                Reason::Unauthenticated,
                format!(
                    "the connection belongs to {}: open a new one for another user",
                    self.principal
                ),
            )),
        }
    }

    /// Checks that the authentication is still valid.
    ///
    /// # Errors
    /// Returns an error if it has expired, or if its credential was changed or deleted.
    pub fn check_authenticated(&self) -> Result<(), BrokerError> {
        self.evaluate(|_| true).map(drop)
    }

    /// Returns whether the current rights pass a test. Super users pass all tests.
    ///
    /// # Errors
    /// Returns the errors of [`Caller::check_authenticated`].
    pub(crate) fn evaluate(&self, test: impl FnOnce(&Rights) -> bool) -> Result<bool, BrokerError> {
        let Some(SecureCaller {
            access,
            state: stored,
            ..
        }) = &self.secure
        else {
            return Ok(true);
        };
        let mut state = stored.load();
        if !access.metadata.is_current_policy(&state.policy) {
            let current = State::new(access, state.identity.clone(), self.address, state.expires);
            stored.compare_and_swap(&state, Arc::clone(&current));
            state = Guard::from_inner(current);
        }
        let problem = if state.is_revoked {
            "has ended, because the credential was changed or deleted"
        } else if state
            .expires
            .is_some_and(|expires| expires <= access.clock.now())
        {
            "has expired"
        } else {
            return Ok(state.rights.as_ref().is_none_or(test));
        };
        self.audit(
            Event::AuthenticationFailed,
            format_args!("the session {problem}"),
        );
        Err(BrokerError::new(
            Reason::Unauthenticated,
            format!(
                "the session of {} {problem}: authenticate again",
                self.principal
            ),
        ))
    }

    fn names<'a>(
        &self,
        (kind, name): (ResourceType, &'a str),
        alias: Option<&str>,
    ) -> ResourceNames<'a> {
        let mut names = match &self.secure {
            Some(secure) => secure.access.metadata.acl_names(kind, name),
            None => ResourceNames::new(name),
        };
        if let Some(alias) = alias.filter(|it| *it != name) {
            names.aliases = vec![alias.to_owned()];
        }
        names
    }

    /// Returns whether the ACLs allow an operation. `alias` is the name of an AMQP queue, which the
    /// metadata lacks if the queue is volatile or new.
    ///
    /// # Errors
    /// Returns the errors of [`Caller::check_authenticated`].
    pub(crate) fn allows(
        &self,
        operation: Operation,
        named: (ResourceType, &str),
        alias: Option<&str>,
    ) -> Result<bool, BrokerError> {
        self.evaluate(|rights| {
            rights.allows_resource(operation, named.0, &self.names(named, alias))
        })
    }

    /// Returns the ACL that has decided [`Caller::allows`].
    pub(crate) fn deciding_acl(
        &self,
        operation: Operation,
        named: (ResourceType, &str),
        alias: Option<&str>,
    ) -> Option<Acl> {
        let state = self.secure.as_ref()?.state.load();
        state
            .rights
            .as_ref()?
            .deciding_acl(operation, named.0, &self.names(named, alias))
    }

    /// Checks that the node may act for this client from its own address.
    ///
    /// # Errors
    /// Returns an error if that would evade an ACL for the client's address.
    pub(crate) fn check_relay(&self) -> Result<(), BrokerError> {
        let is_unaffected = self.evaluate(|rights| !rights.has_denial_by_host())?;
        if is_unaffected || self.enforcement() == Enforcement::Log {
            return Ok(());
        }
        self.audit(Event::Refused, "the console and the HTTP API");
        let Self {
            principal, address, ..
        } = self;
        Err(BrokerError::new(
            Reason::ClusterForbidden,
            format!(
                "an ACL denies {principal} something from {address}, and the console and the HTTP API cannot apply such an ACL: use another address or the command line"
            ),
        ))
    }

    /// Returns the node's setting. An insecure node has nothing to enforce.
    pub(crate) fn enforcement(&self) -> Enforcement {
        self.access()
            .map_or(Enforcement::Enforce, |access| access.config.enforcement)
    }

    /// Authorizes an operation and records the decision. Messages name the resource as `shown`.
    ///
    /// # Errors
    /// Returns an error if the operation is refused or the authentication is no longer valid.
    pub(crate) fn authorize(
        &self,
        operation: Operation,
        (resource_type, name): (ResourceType, &str),
        alias: Option<&str>,
        shown: &dyn Display,
        enforcement: Enforcement,
    ) -> Result<(), BrokerError> {
        use Operation::{Alter, AlterConfigs, Create, Delete};
        let audit = |event| self.audit(event, format_args!("{operation:?} on {shown}"));
        if self.allows(operation, (resource_type, name), alias)? {
            if matches!(operation, Create | Delete | Alter | AlterConfigs) {
                audit(Event::Allowed);
            }
            return Ok(());
        }
        if enforcement == Enforcement::Log {
            audit(Event::WouldRefuse);
            return Ok(());
        }
        audit(Event::Refused);
        let reason = match resource_type {
            ResourceType::Topic => Reason::TopicForbidden,
            ResourceType::Group => Reason::GroupForbidden,
            ResourceType::Cluster => Reason::ClusterForbidden,
            ResourceType::TransactionalId => Reason::TransactionalIdForbidden,
        };
        let names = self.names((resource_type, name), alias);
        let advice =
            match self.evaluate(|it| it.denies_resource(operation, resource_type, &names))? {
                true => "an ACL denies it, which an administrator finds with `quipu acl check`",
                false => "an administrator can grant it with `quipu acl allow`",
            };
        // The name of a queue would tell a stranger that it exists.
        let is_visible =
            self.evaluate(|it| it.allows_resource(Operation::Describe, resource_type, &names))?;
        let shown = match names.aliases.iter().min_by_key(|it| it.len()) {
            Some(known) if is_visible && is_alias(known) => format!("{resource_type} {known:?}"),
            _ => with_stream_key(shown.to_string(), name),
        };
        let principal = &self.principal;
        let message =
            format!("{principal} is not authorized for {operation:?} on {shown}: {advice}");
        Err(BrokerError::new(reason, message))
    }

    /// Logs a change that the cluster metadata does not record. No limit omits this line.
    pub(crate) fn audit_change(&self, description: impl Display) {
        if self.secure.is_some() {
            tracing::info!(target: "quipu::audit", event = "changed", principal = self.principal.as_str(), address = %self.address, "{description}");
        }
    }

    fn audit(&self, event: Event, message: impl Display) {
        if let Some(access) = self.access() {
            let entry = Entry {
                principal: Some(self.principal.clone()),
                address: self.address,
                message: message.to_string(),
            };
            access.audit.record(event, entry);
        }
    }
}

/// A Redis client has typed a key, and not the name of its topic. The name alone gives that key, so
/// it tells nothing about what exists.
fn with_stream_key(shown: String, name: &str) -> String {
    let topic = TopicName::new(name)
        .ok()
        .filter(|_| shown == format!("topic {name:?}"));
    match topic
        .as_ref()
        .and_then(key_of)
        .filter(|key| key != name.as_bytes())
    {
        Some(key) => format!("{shown} (the stream {:?})", String::from_utf8_lossy(&key)),
        None => shown,
    }
}
