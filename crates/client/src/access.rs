//! Users, ACLs and the history of a cluster.

use std::{net::IpAddr, sync::Arc};

use quipu_model::{
    Offset, TimestampMs,
    acl::{Acl, InvalidAcl, Operation, PatternType, Permission, Principal, ResourceType},
};
use quipu_proto::v1;
pub use quipu_proto::v1::User as UserDescription;
use secrecy::{ExposeSecret, SecretString};

use crate::{
    cluster::Cluster,
    error::{Error, Result},
    rpc,
};

/// A change of a user, for [`Access::alter_user`]. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct UserChange {
    /// Whether the change fails if the user already has a password.
    pub create: bool,
    /// The new password: 1 to 1,024 bytes.
    pub password: Option<SecretString>,
    /// The new secret access key for SQS: 16 to 1,024 bytes. An empty key removes it.
    pub access_key: Option<SecretString>,
    /// The roles to add, without the prefix `Role:`.
    pub add_roles: Vec<String>,
    /// The roles to remove, without the prefix `Role:`.
    pub remove_roles: Vec<String>,
}

/// The result of [`Access::check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessDecision {
    /// Whether the principal may perform the operation.
    pub allowed: bool,
    /// The deciding ACL. `None` for a super user, and if no ACL matches.
    pub acl: Option<Acl>,
}

/// A change of the cluster metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The position in the metadata log. Several entries can share it.
    pub offset: Offset,
    /// The time of the change.
    pub timestamp: TimestampMs,
    /// The principal that requested the change. `None` if the cluster made it by itself.
    pub principal: Option<String>,
    /// One line without secrets.
    pub description: String,
}

/// Consecutive changes, the oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryPage {
    /// The changes.
    pub entries: Vec<HistoryEntry>,
    /// The offset of the next page. `None` after the newest change.
    pub next_offset: Option<Offset>,
}

/// Manages users and ACLs. [`Client::access`](crate::Client::access) creates it.
///
/// Changes need `Alter` on the cluster, and the other calls need `Describe`. All calls except
/// [`Access::history`] fail on a broker without certificates.
///
/// # Example
///
/// ```
/// use quipu_client::Offset;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// let page = client.access().history(Offset::new(0)).await?;
/// assert!(page.entries.iter().any(|entry| entry.description.contains("orders")));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Access {
    cluster: Arc<Cluster>,
}

impl Access {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster }
    }

    /// Creates or changes a user atomically. Sessions that used a replaced credential end.
    ///
    /// # Errors
    /// Returns an error if the change is invalid or forbidden, or if the cluster is unavailable.
    pub async fn alter_user(&self, name: &str, change: UserChange) -> Result<()> {
        let expose = |secret: SecretString| secret.expose_secret().to_owned();
        let request = v1::AlterUserRequest {
            name: name.to_owned(),
            create: change.create,
            password: change.password.map(expose),
            access_key: change.access_key.map(expose),
            add_roles: change.add_roles,
            remove_roles: change.remove_roles,
        };
        self.cluster
            .call_non_idempotent(&rpc::access::ALTER_USER.with(&request))
            .await
            .map(drop)
    }

    /// Deletes the credentials and roles of a user, and the ACLs that allow the user something.
    ///
    /// # Errors
    /// Returns an error if the user is unknown, the call is forbidden or the cluster unavailable.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let request = v1::DeleteUserRequest {
            name: name.to_owned(),
        };
        self.cluster
            .call_non_idempotent(&rpc::access::DELETE_USER.with(&request))
            .await
            .map(drop)
    }

    /// Returns all users with credentials or roles, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the call is forbidden or no broker responds.
    pub async fn list_users(&self) -> Result<Vec<UserDescription>> {
        let request = v1::ListUsersRequest {};
        Ok(self
            .cluster
            .call_idempotent(&rpc::access::LIST_USERS.with(&request))
            .await?
            .users)
    }

    /// Creates up to 1 MB of ACLs atomically. Existing ACLs are not an error.
    ///
    /// # Errors
    /// Returns an error if an ACL is invalid, the call is forbidden or the cluster unavailable.
    pub async fn create_acls(&self, acls: &[Acl]) -> Result<()> {
        let request = encode_acls(acls);
        self.cluster
            .call_idempotent(&rpc::access::CREATE_ACLS.with(&request))
            .await
            .map(drop)
    }

    /// Deletes exactly these ACLs, up to 1 MB. Returns those that existed.
    ///
    /// # Errors
    /// Returns an error if an ACL is invalid, the call is forbidden or the cluster unavailable.
    pub async fn delete_acls(&self, acls: &[Acl]) -> Result<Vec<Acl>> {
        let request = encode_acls(acls);
        let deleted = self
            .cluster
            .call_non_idempotent(&rpc::access::DELETE_ACLS.with(&request))
            .await?;
        deleted.acls.into_iter().map(decode_acl).collect()
    }

    /// Returns all ACLs, sorted.
    ///
    /// # Errors
    /// Returns an error if the call is forbidden or no broker responds.
    pub async fn list_acls(&self) -> Result<Vec<Acl>> {
        let request = v1::ListAclsRequest {};
        let listed = self
            .cluster
            .call_idempotent(&rpc::access::LIST_ACLS.with(&request))
            .await?;
        listed.acls.into_iter().map(decode_acl).collect()
    }

    /// Returns warnings for the first 100 of these ACLs that have no effect at present. They can
    /// have up to 1 MB, and need not be stored.
    ///
    /// # Errors
    /// Returns an error if an ACL is invalid or the call is forbidden.
    pub async fn review_acls(&self, acls: &[Acl]) -> Result<Vec<String>> {
        let call = rpc::access::REVIEW_ACLS.with(&encode_acls(acls));
        Ok(self.cluster.call_idempotent(&call).await?.warnings)
    }

    /// Evaluates the ACLs for a principal. Without `host`, only ACLs for all hosts apply.
    ///
    /// # Errors
    /// Returns an error if the name is invalid, the call is forbidden or no broker responds. Also
    /// fails if the name stands for two queues or streams with different answers.
    pub async fn check(
        &self,
        principal: &Principal,
        host: Option<IpAddr>,
        operation: Operation,
        resource_type: ResourceType,
        name: &str,
    ) -> Result<AccessDecision> {
        let request = v1::CheckAccessRequest {
            principal: principal.to_string(),
            host: encode_host(host),
            resource_type: resource_type.code().into(),
            name: name.to_owned(),
            operation: operation.code().into(),
        };
        let response = self
            .cluster
            .call_idempotent(&rpc::access::CHECK_ACCESS.with(&request))
            .await?;
        Ok(AccessDecision {
            allowed: response.allowed,
            acl: response.acl.map(decode_acl).transpose()?,
        })
    }

    /// Returns one page of changes of the cluster metadata, from an offset on.
    ///
    /// # Errors
    /// Returns an error if the call is forbidden or no broker responds.
    pub async fn history(&self, from: Offset) -> Result<HistoryPage> {
        let request = v1::ListHistoryRequest { offset: from.get() };
        let page = self
            .cluster
            .call_idempotent(&rpc::access::LIST_HISTORY.with(&request))
            .await?;
        let entries = page.entries.into_iter().map(|entry| HistoryEntry {
            offset: Offset::new(entry.offset),
            timestamp: TimestampMs::new(entry.timestamp_ms),
            principal: Some(entry.principal).filter(|principal| !principal.is_empty()),
            description: entry.description,
        });
        Ok(HistoryPage {
            entries: entries.collect(),
            next_offset: page.next_offset.map(Offset::new),
        })
    }
}

fn encode_host(host: Option<IpAddr>) -> String {
    host.map(|host| host.to_string()).unwrap_or_default()
}

fn encode_acls(acls: &[Acl]) -> v1::AclList {
    let acls = acls.iter().map(|acl| v1::Acl {
        principal: acl.principal.to_string(),
        host: encode_host(acl.host),
        resource_type: acl.resource_type.code().into(),
        name: acl.name.clone(),
        prefixed: acl.pattern_type == PatternType::Prefixed,
        operation: acl.operation.code().into(),
        deny: acl.permission == Permission::Deny,
    });
    v1::AclList {
        acls: acls.collect(),
    }
}

fn decode_acl(acl: v1::Acl) -> Result<Acl> {
    let unknown = |error: InvalidAcl| {
        Error::malformed(format_args!(
            "the broker sent an unknown kind of ACL ({error}): upgrade the client"
        ))
    };
    Ok(Acl {
        principal: acl.principal.parse().map_err(unknown)?,
        host: Acl::parse_host(&acl.host).map_err(unknown)?,
        resource_type: ResourceType::from_code(acl.resource_type).map_err(unknown)?,
        pattern_type: match acl.prefixed {
            true => PatternType::Prefixed,
            false => PatternType::Literal,
        },
        name: acl.name,
        operation: Operation::from_code(acl.operation).map_err(unknown)?,
        permission: match acl.deny {
            true => Permission::Deny,
            false => Permission::Allow,
        },
    })
}
