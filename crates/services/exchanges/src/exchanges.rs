//! The AMQP components of one node.

use std::sync::{Arc, Weak};

use quipu_node::{Node, RunningReplica};
use quipu_proto::internal::v1::AmqpOwner;
use quipu_queues::Queues;

use crate::{
    catalog::Catalog, consumers::Consumers, entries::new_id, letters::DeadLetters,
    publish::Publisher, router::Router, sync::TopologyCopy, volatile::QueueOwners,
    volatile_queues::VolatileQueues,
};

/// Connects the components, and declares and deletes queues.
#[derive(Debug)]
pub struct Exchanges {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
    /// This process, as entries name it.
    pub(crate) owner: AmqpOwner,
    pub(crate) volatile: Arc<VolatileQueues>,
    pub topology: Arc<TopologyCopy>,
    pub owners: Arc<QueueOwners>,
    pub router: Arc<Router>,
    pub publisher: Arc<Publisher>,
    pub consumers: Arc<Consumers>,
    /// The queues have only a weak reference.
    _dead_letters: Arc<DeadLetters>,
}

impl Exchanges {
    /// Messages on their way and those in volatile queues get an eighth of `memory_bytes` each.
    pub fn new(queues: &Arc<Queues>, memory_bytes: usize) -> Arc<Self> {
        let node = Arc::clone(&queues.node);
        let owner = AmqpOwner {
            node: node.id.get(),
            incarnation: rand::random(),
        };
        let topology = Arc::new(TopologyCopy::new(&node));
        let volatile = Arc::new(VolatileQueues::new(memory_bytes / 8));
        let owners = Arc::new(QueueOwners::new(&node, &volatile));
        let router = Arc::new(Router::new(&topology, &owners));
        let dead_letters = Arc::new(DeadLetters(Arc::clone(&router)));
        queues.set_router(Arc::downgrade(&dead_letters) as Weak<_>);
        queues.set_owner(Arc::downgrade(&topology) as Weak<_>);
        Arc::new(Self {
            publisher: Arc::new(Publisher::new(&router, queues, memory_bytes / 8)),
            consumers: Arc::new(Consumers::new(owner, &topology, &owners, queues)),
            queues: Arc::clone(queues),
            _dead_letters: dead_letters,
            node,
            owner,
            volatile,
            topology,
            owners,
            router,
        })
    }

    /// Called when a replica starts. If it stores the topology, this node coordinates its changes
    /// while the replica leads.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        let create = || Catalog::new(new_id());
        self.topology.copy.on_replica_started(running, create);
    }

    /// Follows the topology and removes expired entries, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(
            self.topology.copy.follow(),
            self.sweep(),
            self.publisher.tend(&self.volatile)
        );
    }
}
