//! What a node keeps for the keyspace, beside its state machine. The module `keys` acts on it.

pub(crate) mod audience;
pub(crate) mod client;
pub(crate) mod numbers;
pub(crate) mod popped;
pub(crate) mod replica;
pub(crate) mod room;
pub(crate) mod subscriptions;
pub(crate) mod withdrawals;

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use quipu_keyspace::session_of;
use quipu_model::NodeId;

use self::{
    numbers::Numbers, replica::KeysReplica, room::Room, subscriptions::Subscriptions,
    withdrawals::Withdrawals,
};

/// It allocates nothing until a client uses it.
pub(crate) struct Keys {
    /// The upkeep of the replica owns it.
    pub(crate) replica: RwLock<Weak<KeysReplica>>,
    pub(crate) numbers: Numbers,
    pub(crate) withdrawals: Withdrawals,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) default_max_bytes: usize,
}

impl Keys {
    pub(crate) fn new(node: NodeId, memory_bytes: usize, room: Arc<Room>) -> Self {
        Self {
            replica: RwLock::default(),
            numbers: Numbers::new(session_of(node.get(), rand::random())),
            withdrawals: Withdrawals::new(room),
            subscriptions: Subscriptions::new(memory_bytes / 8),
            default_max_bytes: memory_bytes / 4,
        }
    }
}
