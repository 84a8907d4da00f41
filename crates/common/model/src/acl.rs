//! Principals and access control entries. They follow Kafka's model (KIP-11 and KIP-290).

use std::{fmt, net::IpAddr, str::FromStr, sync::Arc};

/// The name that matches all users or all resources.
pub const WILDCARD: &str = "*";
/// The name of the only resource of the type [`ResourceType::Cluster`].
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The maximum length of the name of a principal or a resource, in bytes.
pub const MAX_NAME_BYTES: usize = 255;

/// The reason why an ACL or a part of it is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAcl {
    #[error("the principal has no known type: write User:NAME or Role:NAME")]
    PrincipalType,
    #[error("the name is invalid: use 1 to {MAX_NAME_BYTES} bytes without control characters")]
    Name,
    #[error("the host is invalid: use an IP address, or * for all addresses")]
    Host,
    #[error("the cluster resource has one name: use {CLUSTER_NAME}")]
    ClusterName,
    #[error(
        "resource type {0} is not supported: use a topic, a group, a transactional id or the cluster"
    )]
    ResourceType(i32),
    #[error(
        "operation {0} is not supported: use Read, Write, Create, Delete, Alter, Describe or another operation in docs/security.md"
    )]
    Operation(i32),
}

fn check_name(name: &str) -> Result<(), InvalidAcl> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    is_valid.then_some(()).ok_or(InvalidAcl::Name)
}

/// A user or a role, written as `User:NAME` or `Role:NAME`. Cloning it is cheap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal(Arc<str>);

impl Principal {
    const ANONYMOUS: &str = "User:ANONYMOUS";

    /// Returns the principal of a user.
    ///
    /// # Errors
    /// Returns an error if the name is empty or too long, or contains control characters.
    pub fn user(name: &str) -> Result<Self, InvalidAcl> {
        check_name(name).map(|()| Self(format!("User:{name}").into()))
    }

    /// Returns the principal of a role.
    ///
    /// # Errors
    /// Returns an error if the name is empty or too long, or contains control characters.
    pub fn role(name: &str) -> Result<Self, InvalidAcl> {
        check_name(name).map(|()| Self(format!("Role:{name}").into()))
    }

    /// Returns the principal of clients without credentials.
    pub fn anonymous() -> Self {
        Self(Self::ANONYMOUS.into())
    }

    /// Returns whether this is [`Principal::anonymous`].
    pub fn is_anonymous(&self) -> bool {
        &*self.0 == Self::ANONYMOUS
    }

    /// Returns the default super user.
    pub fn admin() -> Self {
        Self("User:admin".into())
    }

    /// Returns the principal whose ACLs apply to all users.
    pub fn all_users() -> Self {
        Self("User:*".into())
    }

    /// Returns the name without its type.
    pub fn name(&self) -> &str {
        self.0.split_once(':').map_or("", |(_, name)| name)
    }

    /// Returns the type and the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Principal {
    type Err = InvalidAcl;

    fn from_str(text: &str) -> Result<Self, InvalidAcl> {
        match text.split_once(':') {
            Some(("User", name)) => Self::user(name),
            Some(("Role", name)) => Self::role(name),
            _ => Err(InvalidAcl::PrincipalType),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An operation on a resource. No request needs `ClusterAction`, because nodes use certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    All = 2,
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

impl Operation {
    /// All values, in the order of their codes.
    pub const VALUES: [Self; 11] = [
        Self::All,
        Self::Read,
        Self::Write,
        Self::Create,
        Self::Delete,
        Self::Alter,
        Self::Describe,
        Self::ClusterAction,
        Self::DescribeConfigs,
        Self::AlterConfigs,
        Self::IdempotentWrite,
    ];

    /// Returns the number in the Kafka protocol and in the gRPC API.
    pub fn code(self) -> i8 {
        self as i8
    }

    /// Returns the value with a [code](Self::code).
    ///
    /// # Errors
    /// Returns an error if the code is unknown.
    pub fn from_code(code: i32) -> Result<Self, InvalidAcl> {
        let known = Self::VALUES.into_iter().find(|value| *value as i32 == code);
        known.ok_or(InvalidAcl::Operation(code))
    }
}

/// The type of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceType {
    Topic = 2,
    Group = 3,
    Cluster = 4,
    TransactionalId = 5,
}

impl ResourceType {
    /// All values, in the order of their codes.
    pub const VALUES: [Self; 4] = [
        Self::Topic,
        Self::Group,
        Self::Cluster,
        Self::TransactionalId,
    ];

    /// Returns the number in the Kafka protocol and in the gRPC API.
    pub fn code(self) -> i8 {
        self as i8
    }

    /// Returns the value with a [code](Self::code).
    ///
    /// # Errors
    /// Returns an error if the code is unknown.
    pub fn from_code(code: i32) -> Result<Self, InvalidAcl> {
        let known = Self::VALUES.into_iter().find(|value| *value as i32 == code);
        known.ok_or(InvalidAcl::ResourceType(code))
    }
}

impl fmt::Display for ResourceType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Topic => "topic",
            Self::Group => "group",
            Self::Cluster => "cluster",
            Self::TransactionalId => "transactional id",
        })
    }
}

/// How an ACL matches the names of resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PatternType {
    /// The ACL matches its own name. [`WILDCARD`] matches all names.
    Literal,
    /// The ACL matches all names that start with its name.
    Prefixed,
}

/// The effect of an ACL. `Deny` overrides `Allow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permission {
    Allow,
    Deny,
}

/// An access control entry: it allows or denies a principal one operation on some resources.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Acl {
    pub principal: Principal,
    /// The address of the client. `None` means all addresses.
    pub host: Option<IpAddr>,
    pub resource_type: ResourceType,
    pub pattern_type: PatternType,
    pub name: String,
    pub operation: Operation,
    pub permission: Permission,
}

impl Acl {
    /// Parses the host of an ACL. An empty text and [`WILDCARD`] mean all addresses.
    ///
    /// # Errors
    /// Returns an error if the text is not an IP address.
    pub fn parse_host(text: &str) -> Result<Option<IpAddr>, InvalidAcl> {
        if ["", WILDCARD].contains(&text) {
            return Ok(None);
        }
        let address: IpAddr = text.parse().map_err(|_| InvalidAcl::Host)?;
        Ok(Some(address.to_canonical()))
    }

    /// Checks the name of the resource.
    ///
    /// # Errors
    /// Returns an error if no resource can have the name.
    pub fn validate(&self) -> Result<(), InvalidAcl> {
        if self.resource_type == ResourceType::Cluster && self.name != CLUSTER_NAME {
            return Err(InvalidAcl::ClusterName);
        }
        check_name(&self.name)
    }

    /// Returns whether the ACL applies to a resource of its type.
    pub fn matches_name(&self, name: &str) -> bool {
        match self.pattern_type {
            PatternType::Literal => self.name == name || self.name == WILDCARD,
            PatternType::Prefixed => name.starts_with(&self.name),
        }
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            permission,
            principal,
            operation,
            name,
            ..
        } = self;
        write!(f, "{permission:?} {principal} {operation:?} on ")?;
        match (self.resource_type, self.pattern_type) {
            (ResourceType::Cluster, _) => f.write_str("the cluster")?,
            (resource_type, PatternType::Literal) => write!(f, "{resource_type} {name:?}")?,
            (resource_type, PatternType::Prefixed) => write!(f, "{resource_type} prefix {name:?}")?,
        }
        self.host.map_or(Ok(()), |host| write!(f, " from {host}"))
    }
}
