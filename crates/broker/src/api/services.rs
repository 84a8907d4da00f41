//! The components to which a session passes its requests.

use std::sync::Arc;

use quipu_exchanges::Exchanges;
use quipu_health::{
    Observer,
    checks::{HealthChecker, not_ready_reason},
    sampler::Sampler,
};
use quipu_keys::Keys;
use quipu_metadata::{BrokerError, Reason};
use quipu_mirror::Mirrors;
use quipu_node::{Appender, ClientShares, Fetcher, Groups, Node, Transactions};
use quipu_plain::Plain;
use quipu_queues::Queues;
use quipu_replication::Opaque;
use quipu_schemas::{SchemaMetrics, Schemas};
use quipu_streams::Streams;
use quipu_transport::Acceptor;

use super::{amqp_metrics::AmqpMetrics, redis_metrics::RedisMetrics};
use crate::access::Access;

/// Only the API has all components. It hands them out after it has authorized a request.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) node: Arc<Node>,
    pub(crate) appender: Arc<Appender>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) plain: Opaque<Plain>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) amqp_metrics: AmqpMetrics,
    pub(crate) keys: Arc<Keys>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) redis_metrics: RedisMetrics,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) schema_metrics: SchemaMetrics,
    pub(crate) mirrors: Mirrors,
    pub(crate) health: Arc<HealthChecker>,
    pub(crate) sampler: Arc<Sampler>,
    pub(crate) observer: Arc<Observer>,
    /// See [`BrokerConfig::default_partitions`](crate::BrokerConfig::default_partitions).
    pub(crate) default_partitions: u32,
    /// Limits the memory that one user or address may use.
    pub(crate) client_shares: ClientShares,
    /// `None` on an insecure node.
    pub(crate) access: Option<Arc<Access>>,
    pub(crate) acceptor: Acceptor,
}

impl Services {
    /// Returns the reason with which `/readyz` fails. The ports that drain close first.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        match self.node.drain.has_begun() {
            true => Some("shutting down".to_owned()),
            false => not_ready_reason(&self.health),
        }
    }

    /// Returns the security state.
    ///
    /// # Errors
    /// Returns an error if the node is insecure.
    pub(crate) fn access(&self) -> Result<&Arc<Access>, BrokerError> {
        self.access.as_ref().ok_or_else(|| {
            BrokerError::new(Reason::SecurityDisabled, "this broker has no users or ACLs, because security is off: start it with --certs-dir")
        })
    }
}
