//! The AMQP state of one node.

use std::{
    collections::HashSet,
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, RwLock};
use quipu_metadata::MetadataImage;
use quipu_model::{PartitionId, PartitionKey};
use quipu_node::{CoordinatorHandle, MemoryBudget, Node, RunningReplica, Runtime};
use quipu_proto::internal::v1::AmqpOwner;
use quipu_queues::Queues;
use tokio::{sync::watch, time::Instant};

use crate::{
    catalog::Catalog, lane_table::Lanes, topology::Topology, volatile_queues::VolatileQueues,
};

pub(crate) const TOPOLOGY_KEY: PartitionKey = PartitionKey {
    topic: MetadataImage::AMQP_TOPIC_ID,
    partition: PartitionId::new(0),
};

/// Routes messages to queues, and keeps the volatile queues of this node.
pub struct Exchanges {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
    /// This process, as entries name it.
    pub(crate) owner: AmqpOwner,
    pub(crate) topology: RwLock<Topology>,
    /// The time of the last request that returned the current topology.
    pub(crate) synced_at: Mutex<Option<Instant>>,
    /// The catalog of this node's replica, if it has had one.
    pub(crate) catalog: RwLock<Option<Arc<CoordinatorHandle<Catalog>>>>,
    pub(crate) catalog_changes: Arc<watch::Sender<()>>,
    /// The ids of this node's consumers of replicated queues.
    pub(crate) consumers: Mutex<HashSet<u64>>,
    pub(crate) volatile: VolatileQueues,
    pub(crate) lanes: Lanes,
    /// Limits the messages on their way to the queues.
    pub memory: MemoryBudget,
}

impl std::fmt::Debug for Exchanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Exchanges").finish_non_exhaustive()
    }
}

impl Exchanges {
    /// Messages on their way and those in volatile queues get an eighth of `memory_bytes` each.
    pub fn new(queues: &Arc<Queues>, memory_bytes: usize) -> Arc<Self> {
        let exchanges = Arc::new(Self {
            node: Arc::clone(&queues.node),
            queues: Arc::clone(queues),
            owner: AmqpOwner {
                node: queues.node.id.get(),
                incarnation: rand::random(),
            },
            topology: RwLock::default(),
            synced_at: Mutex::default(),
            catalog: RwLock::default(),
            catalog_changes: Arc::default(),
            consumers: Mutex::default(),
            volatile: VolatileQueues::new(memory_bytes / 8),
            lanes: Lanes::default(),
            memory: MemoryBudget::new(memory_bytes / 8),
        });
        queues.set_router(Arc::downgrade(&exchanges) as Weak<_>);
        exchanges
    }

    /// Called when a replica starts. If it stores the topology, this node coordinates its changes
    /// while the replica leads.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        if running.partition.key() != TOPOLOGY_KEY {
            return;
        }
        let handle = Arc::new(CoordinatorHandle::new(
            Arc::clone(&self.catalog_changes) as _
        ));
        *self.catalog.write() = Some(Arc::clone(&handle));
        let (host, topic) = (self.node.id_and_clock(), MetadataImage::AMQP_TOPIC);
        Runtime::new(host, topic, running, &handle, || Catalog::new(new_id())).spawn();
    }

    /// Follows the topology and removes expired entries, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.follow(), self.sweep(), self.tend_volatile());
    }
}

/// Returns a random number that is not 0.
pub(crate) fn new_id() -> u64 {
    rand::random::<u64>().max(1)
}
