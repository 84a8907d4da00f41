//! The identity of a client, and the authorization of its requests.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use quipu_coordinator::group::GroupId;
use quipu_metadata::{Author, BrokerError, MetadataImage, Reason, SCHEDULER_GROUP};
use quipu_model::{
    TopicId, TopicName, TransactionalId,
    acl::{Acl, CLUSTER_NAME, Operation, ResourceType},
};
use quipu_node::{Applicant, ClientMemory, Reader, TrafficCounters};
use quipu_queues::scheduled;
use quipu_replication::Opaque;

use super::{Listener, Services, last_key::LastKey};
use crate::{
    access::{Caller, Grant},
    config::Enforcement,
};

/// The resource that a request uses.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    Cluster,
    Topic(&'a str),
    TopicId(TopicId),
    Group(&'a GroupId),
    TransactionalId(&'a TransactionalId),
    /// An exchange of AMQP. Its ACLs are those of the topic with this name, which has a colon.
    Exchange(&'a str),
    /// A value of a Redis client. Its ACLs work like those of an exchange.
    Key(&'a str),
    /// A subject of the schema registry. Its ACLs work like those of an exchange.
    Subject(&'a str),
    /// The topic or the group of an AMQP queue, with the name that its user knows.
    Queue {
        kind: ResourceType,
        name: &'a str,
        alias: &'a str,
    },
}

impl<'a> Resource<'a> {
    fn alias(self) -> Option<&'a str> {
        match self {
            Self::Queue { alias, .. } => Some(alias),
            _ => None,
        }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Topic(name) if TopicName::new(name).is_ok() => write!(f, "topic {name:?}"),
            // The client may send a name of any length, and a response may repeat the error.
            Self::Topic(_) => f.write_str("a topic with an invalid name"),
            Self::Queue { kind, alias, .. } => write!(f, "{kind} {alias:?}"),
            Self::TopicId(id) => write!(f, "topic {id}"),
            Self::Exchange(name) | Self::Key(name) | Self::Subject(name) => write!(f, "{name:?}"),
            Self::TransactionalId(id) => write!(f, "transactional id {:?}", id.as_str()),
            Self::Group(group) => write!(f, "group {:?}", group.as_str()),
        }
    }
}

/// A client's handle to a node. The requests of all protocols pass through it.
///
/// The methods authorize the request and call the services. Produce requests and fetch streams are
/// charged to the client's quota. For other reads, the server must call
/// [`RecordCalls::charge_fetch`]. Lists omit the resources that the client may not describe.
#[derive(Debug)]
pub struct Session {
    /// Private to this file, so that other modules must call `authorize` or `unrestricted` to reach
    /// the services.
    services: Opaque<Services>,
    listener: Listener,
    caller: Arc<Caller>,
    /// Distinguishes the reads of sessions with the same client id.
    id: u64,
    client_id: Mutex<Arc<str>>,
    /// The counters of the client id. `None` until the session transfers records.
    traffic: Mutex<Option<Arc<TrafficCounters>>>,
    memory: OnceLock<ClientMemory>,
    pub(super) last_key: LastKey,
}

impl Session {
    pub(super) fn new(
        services: Opaque<Services>,
        listener: Listener,
        caller: Arc<Caller>,
        client_id: &str,
    ) -> Self {
        Self {
            services,
            listener,
            caller,
            id: rand::random(),
            client_id: Mutex::new(client_id.into()),
            traffic: Mutex::default(),
            memory: OnceLock::new(),
            last_key: LastKey::default(),
        }
    }

    /// Returns the listener through which the client has connected.
    pub fn listener(&self) -> &Listener {
        &self.listener
    }

    /// Returns the authenticated client.
    pub fn caller(&self) -> &Arc<Caller> {
        &self.caller
    }

    /// Returns the memory that all clients of this user share, or of this address without a user.
    pub fn memory(&self) -> ClientMemory {
        let look_up = || self.services.client_shares.of(&self.caller.holder());
        self.memory.get_or_init(look_up).clone()
    }

    pub(super) fn applicant(&self) -> Applicant {
        self.services.node.newcomers.applicant(self.caller.holder())
    }

    pub(super) fn author(&self) -> Author<'_> {
        Some(self.caller.principal())
    }

    /// Returns the name that the client has chosen for itself. It selects the client's quota.
    pub fn client_id(&self) -> Arc<str> {
        Arc::clone(&self.client_id.lock())
    }

    pub(super) fn reader(&self) -> Reader {
        Reader {
            session: self.id,
            client_id: self.client_id(),
        }
    }

    /// Changes the client id. Each Kafka request can have a different client id.
    pub fn set_client_id(&self, client_id: &str) {
        let mut known = self.client_id.lock();
        if **known != *client_id {
            *known = client_id.into();
            drop(known);
            *self.traffic.lock() = None;
        }
    }

    /// Returns the counters of the client.
    pub(super) fn traffic(&self) -> Arc<TrafficCounters> {
        let look_up = || {
            let user = self
                .services
                .access
                .as_ref()
                .map(|_| self.caller.principal());
            let clients = &self.services.sampler.statistics.clients;
            clients.of((self.client_id(), user.cloned()))
        };
        Arc::clone(self.traffic.lock().get_or_insert_with(look_up))
    }

    /// Returns the services if the client may perform the operation. Refusals go to the audit log.
    pub(super) fn authorize(
        &self,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<&Opaque<Services>, BrokerError> {
        self.with_name(resource, |named| {
            self.caller.authorize(
                operation,
                named,
                resource.alias(),
                &resource,
                self.caller.enforcement(),
            )?;
            // The ACLs of a topic do not match the name of the topic with its schedules.
            if named.1.starts_with(scheduled::TOPIC_PREFIX)
                && matches!(operation, Operation::Delete | Operation::Alter)
            {
                self.check(Operation::Alter, Resource::Cluster)?;
            }
            check_not_reserved(operation, named)
        })
        .unwrap_or_else(|| self.caller.check_authenticated())?;
        Ok(&self.services)
    }

    /// Authorizes an operation in advance. A server calls this before it validates a request, so
    /// that no other error reveals something about the resource.
    ///
    /// # Errors
    /// Returns an error if the client may not perform the operation.
    pub fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), BrokerError> {
        self.authorize(operation, resource).map(drop)
    }

    /// Returns whether the client may perform an operation. The audit log gets no entry.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.with_name(resource, |(resource_type, name)| {
            let allowed = self
                .caller
                .allows(operation, (resource_type, name), resource.alias());
            allowed
                .is_ok_and(|is_allowed| is_allowed || self.caller.enforcement() == Enforcement::Log)
                && check_not_reserved(operation, (resource_type, name)).is_ok()
        })
        .unwrap_or(false)
    }

    /// Returns whether the client may know that a resource exists.
    pub(super) fn may_describe(&self, resource: Resource<'_>) -> bool {
        self.may(Operation::Describe, resource)
    }

    /// Returns the ACL that decides about an operation, if any matches.
    pub(super) fn deciding_acl(&self, operation: Operation, resource: Resource<'_>) -> Option<Acl> {
        self.with_name(resource, |named| {
            self.caller.deciding_acl(operation, named, resource.alias())
        })?
    }

    /// Calls `check` with the name that ACLs match. Returns `None` for the id of an unknown topic.
    fn with_name<T>(
        &self,
        resource: Resource<'_>,
        check: impl FnOnce((ResourceType, &str)) -> T,
    ) -> Option<T> {
        Some(match resource {
            Resource::Cluster => check((ResourceType::Cluster, CLUSTER_NAME)),
            Resource::Topic(name)
            | Resource::Exchange(name)
            | Resource::Key(name)
            | Resource::Subject(name) => check((ResourceType::Topic, name)),
            Resource::Queue { kind, name, .. } => check((kind, name)),
            Resource::TopicId(id) => check((
                ResourceType::Topic,
                self.services.node.topic_name(id)?.as_str(),
            )),
            Resource::TransactionalId(id) => check((ResourceType::TransactionalId, id.as_str())),
            Resource::Group(group) => check((ResourceType::Group, group.as_str())),
        })
    }

    /// Authorizes the creation of a topic. `Create` on the cluster applies to all names.
    pub(super) fn authorize_new_topic(&self, name: &str) -> Result<&Opaque<Services>, BrokerError> {
        self.authorize_creation(Resource::Topic(name))
    }

    /// Like [`Session::authorize_new_topic`], also for the topic of an AMQP queue.
    pub(super) fn authorize_creation(
        &self,
        topic: Resource<'_>,
    ) -> Result<&Opaque<Services>, BrokerError> {
        let create = Operation::Create;
        if self
            .caller
            .allows(create, (ResourceType::Cluster, CLUSTER_NAME), None)?
        {
            self.with_name(topic, |named| check_not_reserved(create, named))
                .transpose()?;
            return Ok(&self.services);
        }
        self.authorize(create, topic)
    }

    /// Like [`Session::authorize_new_topic`], without an entry in the audit log. The claim of an
    /// existing topic needs the same right as its creation.
    pub(super) fn may_create_topic(&self, name: &str) -> bool {
        self.may(Operation::Create, Resource::Cluster)
            || self.may(Operation::Create, Resource::Topic(name))
    }

    /// Checks that a group member may describe the topics that it names.
    pub(super) fn authorize_subscription<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a Box<str>>,
    ) -> Result<(), BrokerError> {
        topics
            .into_iter()
            .try_for_each(|topic| self.check(Operation::Describe, Resource::Topic(topic)))
    }

    /// Returns the grant of a stream that reads these resources.
    pub(super) fn grant(&self, resources: &[(ResourceType, &str)]) -> Grant {
        Grant {
            caller: Arc::clone(&self.caller),
            resources: resources
                .iter()
                .map(|(resource_type, name)| (*resource_type, Box::from(*name)))
                .collect(),
        }
    }

    /// Returns the services for a request that needs no permission, or whose results are filtered.
    pub(super) fn unrestricted(&self) -> &Opaque<Services> {
        &self.services
    }
}

/// Refuses operations that no ACL can allow. The services hides the other internal topics
/// completely.
fn check_not_reserved(
    operation: Operation,
    (resource_type, name): (ResourceType, &str),
) -> Result<(), BrokerError> {
    let is_schedule_topic = name.starts_with(scheduled::TOPIC_PREFIX);
    let is_reserved = match (resource_type, operation) {
        (ResourceType::Topic, Operation::Read)
            if is_schedule_topic
                || name == MetadataImage::OFFSETS_TOPIC
                || name == MetadataImage::AMQP_TOPIC
                || name == MetadataImage::KEYS_TOPIC
                || name == MetadataImage::SCHEMAS_TOPIC
                || name == MetadataImage::TRANSACTIONS_TOPIC =>
        {
            return Err(BrokerError::new(
                Reason::TopicForbidden,
                "clients cannot read internal topics: use `quipu group`, `quipu txn` or `quipu schedule` instead",
            ));
        }
        (ResourceType::Topic, Operation::Write | Operation::Create | Operation::AlterConfigs) => {
            is_schedule_topic
        }
        (ResourceType::Group, _) => name == SCHEDULER_GROUP,
        _ => false,
    };
    if is_reserved {
        return Err(BrokerError::new(
            Reason::InvalidRequest,
            format!("{resource_type} {name:.64} is reserved for schedules: use another name"),
        ));
    }
    Ok(())
}
