//! Requests that describe and change users and ACLs.
//!
//! Each fails on an insecure node. The ACLs apply to these requests even if the node only logs
//! other refusals, so that no client can grant itself rights during a migration.

mod check;

use std::net::IpAddr;

use futures::future::BoxFuture;
use quipu_auth::{ExposeSecret, ScramCredential, ScramHash, SecretString};
use quipu_metadata::{
    BrokerError, HistoryPage, Reason, derive_credentials, encode_acl, encode_credential,
};
use quipu_model::{
    Offset,
    acl::{Acl, CLUSTER_NAME, Operation, Principal, ResourceType},
};
use quipu_proto::{
    internal::v1::AclsChanged,
    peer::v1::{AlterUser, change_request::Change},
    v1::DeleteUserRequest,
};
use quipu_replication::Opaque;

use super::{
    Services,
    session::{Resource, Session},
};
use crate::{access::Caller, config::Enforcement};

/// A change of a user. The user is created if necessary.
#[derive(Debug, Default)]
pub struct UserChange {
    pub name: String,
    /// Whether the change fails if the user already has a password.
    pub create: bool,
    /// The new password for all mechanisms: 1 to 1,024 bytes.
    pub password: Option<SecretString>,
    pub set_scram: Vec<ScramCredential>,
    /// The change fails if the user lacks one of these credentials.
    pub remove_scram: Vec<ScramHash>,
    /// The new secret access key for SQS: 16 to 1,024 bytes. An empty key removes it.
    pub access_key: Option<SecretString>,
    pub add_roles: Vec<String>,
    pub remove_roles: Vec<String>,
}

/// A user without its secrets.
#[derive(Clone, Debug)]
pub struct UserDescription {
    pub principal: Principal,
    /// The hash and the number of iterations of each credential.
    pub scram: Vec<(ScramHash, u32)>,
    pub has_access_key: bool,
    pub roles: Vec<Principal>,
}

/// The result of [`AccessCalls::check_access`].
#[derive(Clone, Debug)]
pub struct AccessDecision {
    pub is_allowed: bool,
    /// The deciding ACL. `None` for a super user, and if no ACL matches.
    pub acl: Option<Acl>,
}

/// The requests of a session about users and ACLs.
#[derive(Clone, Copy, Debug)]
pub struct AccessCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about users and ACLs.
    pub fn access(&self) -> AccessCalls<'_> {
        AccessCalls { session: self }
    }

    fn authorize_security(&self, operation: Operation) -> Result<&Opaque<Services>, BrokerError> {
        let services = self.unrestricted();
        services.access()?;
        let cluster = (ResourceType::Cluster, CLUSTER_NAME);
        self.caller().authorize(
            operation,
            cluster,
            None,
            &Resource::Cluster,
            Enforcement::Enforce,
        )?;
        services.node.check_ready().map(|()| services)
    }
}

impl<'a> AccessCalls<'a> {
    /// Checks that the client may describe or alter users and ACLs.
    ///
    /// # Errors
    /// Returns an error if the client may not, or if the node is insecure or not ready.
    pub fn check_security_admin(self, operation: Operation) -> Result<(), BrokerError> {
        self.session.authorize_security(operation).map(drop)
    }

    /// Returns all users with credentials or roles, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster.
    pub fn users(self) -> Result<Vec<UserDescription>, BrokerError> {
        let policy = self
            .session
            .authorize_security(Operation::Describe)?
            .node
            .metadata
            .policy();
        let users = policy.users().map(|(principal, user)| UserDescription {
            principal: principal.clone(),
            scram: user
                .scram
                .values()
                .map(|it| (it.hash(), it.iterations()))
                .collect(),
            has_access_key: user.access_key.is_some(),
            roles: user.roles.iter().cloned().collect(),
        });
        Ok(users.collect())
    }

    /// Changes a user atomically. Sessions that used a replaced credential end.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or the cluster metadata cannot be changed now.
    pub fn alter_user(self, change: UserChange) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_security(Operation::Alter)?;
            let mut set_scram: Vec<_> = change.set_scram.iter().map(encode_credential).collect();
            if let Some(password) = change.password {
                let policy = services.node.metadata.policy();
                let principal = quipu_auth::user_principal(&change.name).ok();
                let present = principal.and_then(|it| policy.user(&it).cloned());
                set_scram.extend(derive_credentials(password, present.unwrap_or_default()).await?);
            }
            let alter = AlterUser {
                name: change.name,
                create: change.create,
                set_scram,
                remove_scram: change
                    .remove_scram
                    .iter()
                    .map(|hash| hash.code().into())
                    .collect(),
                access_key: change.access_key.map(|key| key.expose_secret().to_owned()),
                add_roles: change.add_roles,
                remove_roles: change.remove_roles,
            };
            services
                .node
                .change_on_all_nodes(Change::AlterUser(alter), self.session.author())
                .await
        })
    }

    /// Deletes the credentials and roles of a user, and the ACLs that allow the user something.
    ///
    /// # Errors
    /// Returns an error if the user has none of them or the cluster metadata cannot be changed now.
    pub fn delete_user(self, name: &'a str) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_security(Operation::Alter)?;
            let delete = Change::DeleteUser(DeleteUserRequest {
                name: name.to_owned(),
            });
            services
                .node
                .change_on_all_nodes(delete, self.session.author())
                .await
        })
    }

    /// Returns all ACLs, sorted.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster.
    pub fn acls(self) -> Result<Vec<Acl>, BrokerError> {
        Ok(self
            .session
            .authorize_security(Operation::Describe)?
            .node
            .metadata
            .policy()
            .acls
            .list())
    }

    /// Returns warnings for the first 100 of these ACLs that have no effect at present.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster.
    pub fn review_acls(self, acls: &[Acl]) -> Result<Vec<String>, BrokerError> {
        let services = self.session.authorize_security(Operation::Describe)?;
        Ok(services.access()?.review_acls(acls))
    }

    /// Returns the lines for the status of the cluster, if the client may list the ACLs.
    pub(super) fn notes(self) -> Vec<String> {
        let cluster = (ResourceType::Cluster, CLUSTER_NAME);
        let is_allowed = self
            .session
            .caller()
            .allows(Operation::Describe, cluster, None);
        match (&self.session.unrestricted().access, is_allowed) {
            (Some(access), Ok(true)) => access.notes(),
            _ => Vec::new(),
        }
    }

    /// Creates all ACLs or, after an error, none. Existing ACLs are not an error.
    ///
    /// # Errors
    /// Returns an error if an ACL is invalid, if the ACLs exceed 1 MB or the limit of the cluster,
    /// or if the cluster metadata cannot be changed now.
    pub fn create_acls(self, acls: &'a [Acl]) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self.session.authorize_security(Operation::Alter)?;
            let rules = &services.access()?.config.tls.rules.principal_rules;
            for Acl { principal, .. } in acls {
                if let Some(user) = rules.renamed(principal.name()) {
                    let message = format!(
                        "an ACL for {principal} would have no effect, because a certificate with this subject is the user {user:?}: write User:{user}, or start the nodes with --principal-rules DEFAULT"
                    );
                    return Err(BrokerError::new(Reason::InvalidRequest, message));
                }
            }
            // Kafka's responses have no place for a warning.
            for warning in services.access()?.review_acls(acls) {
                tracing::warn!("{warning}");
            }
            let change = AclsChanged {
                created: acls.iter().map(encode_acl).collect(),
                deleted: Vec::new(),
            };
            services
                .node
                .change_on_all_nodes(Change::AlterAcls(change), self.session.author())
                .await
        })
    }

    /// Deletes the ACLs that `is_selected` accepts, and returns them.
    ///
    /// # Errors
    /// Returns an error if the ACLs exceed 1 MB or the cluster metadata cannot be changed now.
    pub async fn delete_acls(
        self,
        is_selected: impl Fn(&Acl) -> bool,
    ) -> Result<Vec<Acl>, BrokerError> {
        let services = self.session.authorize_security(Operation::Alter)?;
        // The empty change brings this node up to date, so that it overlooks no ACL.
        services
            .node
            .controller()?
            .change_and_wait(Change::AlterAcls(AclsChanged::default()), None)
            .await?;
        let mut acls = services.node.metadata.policy().acls.list();
        acls.retain(is_selected);
        let change = AclsChanged {
            created: Vec::new(),
            deleted: acls.iter().map(encode_acl).collect(),
        };
        services
            .node
            .change_on_all_nodes(Change::AlterAcls(change), self.session.author())
            .await?;
        Ok(acls)
    }

    /// Authorizes an operation of another principal. Without `host`, only ACLs for all hosts apply.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster, or if the name stands for
    /// several resources with different answers.
    pub fn check_access(
        self,
        principal: &Principal,
        host: Option<IpAddr>,
        operation: Operation,
        (resource_type, name): (ResourceType, &str),
    ) -> Result<AccessDecision, BrokerError> {
        let services = self.session.authorize_security(Operation::Describe)?;
        let caller = Caller::assumed(services.access()?, principal, host);
        let client = Session::new(
            services.clone(),
            self.session.listener().clone(),
            caller,
            "",
        );
        check::decide(&client, operation, (resource_type, name))
    }

    /// Returns changes of the cluster metadata from an offset on. An insecure node serves this too.
    ///
    /// # Errors
    /// Returns an error if the client may not describe the cluster, or if the node is not ready.
    pub fn history(self, from: Offset) -> BoxFuture<'a, Result<HistoryPage, BrokerError>> {
        Box::pin(async move {
            let services = match self.session.unrestricted().access {
                Some(_) => self.session.authorize_security(Operation::Describe)?,
                None => self.session.unrestricted(),
            };
            services.node.controller()?.history(from).await
        })
    }
}
