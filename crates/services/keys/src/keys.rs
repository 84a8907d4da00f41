//! The part of the keyspace that one node has.

use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::RwLock;
use quipu_keyspace::session_of;
use quipu_metadata::MetadataImage;
use quipu_model::{PartitionId, PartitionKey};
use quipu_node::Node;
use quipu_storage::{Store, io::Disk};

use crate::state::{
    completer::Completer, numbers::Numbers, replica::KeysReplica, room::Room, running::Running,
    subscriptions::Subscriptions, withdrawals::Withdrawals,
};

/// The partition that stores the keyspace.
pub const KEYS: PartitionKey = PartitionKey {
    topic: MetadataImage::KEYS_TOPIC_ID,
    partition: PartitionId::new(0),
};

/// Performs commands at the leader of the keyspace. It allocates nothing until a client uses it.
pub struct Keys {
    pub(crate) node: Arc<Node>,
    /// The upkeep of the replica owns it.
    pub(crate) replica: RwLock<Weak<KeysReplica>>,
    pub(crate) numbers: Numbers,
    pub(crate) running: Running,
    pub(crate) withdrawals: Withdrawals,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) default_max_bytes: usize,
    /// Completes the transactions whose nodes have failed.
    pub completer: OnceLock<Weak<dyn Completer>>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

impl Keys {
    /// The messages that wait for subscribers get an eighth of `memory_bytes`. The keyspace gets a
    /// quarter, unless the cluster has a setting for it. `store` is the first one of the node.
    pub fn new(
        node: Arc<Node>,
        memory_bytes: usize,
        store: Arc<Store>,
        disk: Arc<dyn Disk>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: RwLock::default(),
            numbers: Numbers::new(session_of(node.id.get(), rand::random())),
            running: Running::default(),
            withdrawals: Withdrawals::new(Room::new(store, disk)),
            subscriptions: Subscriptions::new(memory_bytes / 8),
            default_max_bytes: memory_bytes / 4,
            completer: OnceLock::new(),
            node,
        })
    }

    /// Returns whether other nodes may need the vote of this one to finish their commands.
    pub fn is_needed_by_peers(&self) -> bool {
        let replica = self.replica.read().upgrade();
        replica.is_some_and(|it| {
            let partition = &it.machine.running.partition;
            !partition.is_asleep() && partition.members().borrow().voters.len() > 1
        })
    }
}
