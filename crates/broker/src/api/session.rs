//! The identity of a client, and the authorization of its requests.

use std::{fmt, net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use quipu_coordinator::group::GroupId;
use quipu_model::TopicId;

use crate::{
    core::Core,
    error::{BrokerError, Reason},
    metadata::SCHEDULER_GROUP,
    queues::scheduled,
};

/// An operation of Kafka's ACL model.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Read,
    Write,
    Create,
    Delete,
    Alter,
    Describe,
    DescribeConfigs,
    AlterConfigs,
    IdempotentWrite,
}

/// The resource that a request uses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resource<'a> {
    Cluster,
    Topic(&'a str),
    TopicId(TopicId),
    Group(&'a GroupId),
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Topic(name) => write!(f, "topic {name:?}"),
            Self::TopicId(id) => write!(f, "topic {id}"),
            Self::Group(group) => write!(f, "group {:?}", group.as_str()),
        }
    }
}

/// A client's handle to a node. The requests of all protocols pass through it.
///
/// The methods authorize the request and call the core. Produce requests and fetch streams are
/// charged to the client's quota. For other reads, the server must call [`Session::charge_fetch`].
/// Lists omit the resources that the client may not describe.
#[derive(Debug)]
pub struct Session {
    /// Private to this file, so that other modules must call `authorize` or `unrestricted` to reach
    /// the core.
    core: Arc<Core>,
    address: IpAddr,
    client_id: Mutex<Arc<str>>,
}

impl Session {
    pub(super) fn new(core: Arc<Core>, address: IpAddr, client_id: &str) -> Self {
        Self {
            core,
            address,
            client_id: Mutex::new(client_id.into()),
        }
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the name that the client has chosen for itself. It selects the client's quota.
    pub fn client_id(&self) -> Arc<str> {
        Arc::clone(&self.client_id.lock())
    }

    /// Changes the client id. Each Kafka request can have a different client id.
    pub fn set_client_id(&self, client_id: &str) {
        let mut known = self.client_id.lock();
        if **known != *client_id {
            *known = client_id.into();
        }
    }

    /// Returns the core if the client may perform the operation. There are no ACLs, so every
    /// operation is allowed, except those that would interfere with schedules.
    pub(super) fn authorize(
        &self,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<&Arc<Core>, BrokerError> {
        let is_reserved = match (resource, operation) {
            (Resource::Group(group), _) => group.as_str() == SCHEDULER_GROUP,
            (
                Resource::Topic(name),
                Operation::Write | Operation::Create | Operation::AlterConfigs,
            ) => name.starts_with(scheduled::TOPIC_PREFIX),
            _ => false,
        };
        if is_reserved {
            return Err(BrokerError::new(
                Reason::InvalidRequest,
                format!("{resource} is reserved for schedules: use another name"),
            ));
        }
        tracing::trace!(
            peer = %self.address,
            client_id = &*self.client_id(),
            ?operation,
            %resource,
            "a request was authorized"
        );
        Ok(&self.core)
    }

    /// Returns whether the client may know that a resource exists.
    pub(super) fn may_describe(&self, resource: Resource<'_>) -> bool {
        self.authorize(Operation::Describe, resource).is_ok()
    }

    /// Returns the core for a request that needs no permission, or whose results are filtered.
    pub(super) fn unrestricted(&self) -> &Arc<Core> {
        &self.core
    }
}
