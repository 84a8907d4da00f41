//! The users and ACLs of a cluster, and the identities that they apply to.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use quipu_model::{TimestampMs, acl::Principal};
use secrecy::{ExposeSecret, SecretString};

use crate::{
    acls::{Acls, Rights},
    principal_rules::PrincipalRules,
    scram::{ScramCredential, ScramHash},
};

/// The credentials and roles of a user.
#[derive(Clone, Debug, Default)]
pub struct User {
    pub scram: BTreeMap<ScramHash, Arc<ScramCredential>>,
    /// The secret access key for SQS. Signatures can only be checked with the key itself.
    pub access_key: Option<Arc<SecretString>>,
    pub roles: BTreeSet<Principal>,
}

/// The evidence for an [`Identity`].
#[derive(Clone, Debug)]
pub enum Proof {
    /// The client is anonymous.
    None,
    /// A certificate. The TLS layer ends the connection if it expires or is revoked.
    Certificate {
        is_node: bool,
    },
    Password(Arc<ScramCredential>),
    AccessKey(Arc<SecretString>),
    Token {
        expires: TimestampMs,
    },
}

/// The result of an authentication.
#[derive(Clone, Debug)]
pub struct Identity {
    pub principal: Principal,
    pub proof: Proof,
}

/// The users and ACLs of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    pub acls: Acls,
    users: BTreeMap<Principal, Arc<User>>,
}

impl Policy {
    /// Returns a user that has credentials or roles.
    pub fn user(&self, principal: &Principal) -> Option<&User> {
        self.users.get(principal).map(|user| &**user)
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = (&Principal, &User)> {
        self.users
            .iter()
            .map(|(principal, user)| (principal, &**user))
    }

    /// Replaces a user. A user without credentials and roles is deleted.
    pub fn set_user(&mut self, principal: Principal, user: User) {
        if user.scram.is_empty() && user.access_key.is_none() && user.roles.is_empty() {
            self.users.remove(&principal);
        } else {
            self.users.insert(principal, Arc::new(user));
        }
    }

    /// Returns the credential for a SCRAM exchange. An unknown user gets one that no password
    /// matches, so that the exchange does not reveal which users exist.
    ///
    /// `decoy_seed` must be the same on all nodes, and unknown to unauthenticated clients. The seed
    /// must not depend on a password. Any client can see the salts that are derived from the seed,
    /// and could use them to test guesses of that password.
    pub fn scram_credential(
        &self,
        principal: &Principal,
        hash: ScramHash,
        decoy_seed: &[u8],
    ) -> Arc<ScramCredential> {
        match self.user(principal).and_then(|user| user.scram.get(&hash)) {
            Some(credential) => Arc::clone(credential),
            None => Arc::new(ScramCredential::decoy(hash, decoy_seed, principal)),
        }
    }

    /// Returns whether the credential of an identity was changed or deleted.
    pub fn is_revoked(&self, identity: &Identity) -> bool {
        let user = self.user(&identity.principal);
        match &identity.proof {
            Proof::Password(used) => {
                user.and_then(|user| user.scram.get(&used.hash())) != Some(used)
            }
            Proof::AccessKey(used) => {
                let current = user.and_then(|user| user.access_key.as_ref());
                current.is_none_or(|key| key.expose_secret() != used.expose_secret())
            }
            Proof::None | Proof::Certificate { .. } | Proof::Token { .. } => false,
        }
    }

    /// Returns the rights of a principal and of its roles.
    pub fn rights(
        &self,
        principal: &Principal,
        address: Option<IpAddr>,
        rules: &PrincipalRules,
    ) -> Rights {
        let roles = self
            .user(principal)
            .into_iter()
            .flat_map(|user| &user.roles);
        let principals: Vec<_> = roles
            .chain([principal])
            .cloned()
            .chain(rules.subject_of(principal))
            .collect();
        self.acls.rights(&principals, address)
    }
}
