//! The facts about nodes that the broker reports, and that all replicas on this node share.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_model::NodeId;

use crate::{agenda::Agendas, leadership_changes::LeadershipChanges};

/// The nodes that are lost, whether this node is about to stop, and how busy its replicas are.
#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    lost: Mutex<HashSet<NodeId>>,
    draining: AtomicBool,
    /// The number of replicas whose timer runs.
    awake: AtomicUsize,
    /// Has one reference for each replica that is not asleep.
    instances: Arc<()>,
    pub(crate) agendas: Agendas,
    pub(crate) leaderships: LeadershipChanges,
}

impl NodeStatus {
    /// Records that this node is about to stop. Its replicas still vote, but do not become leaders.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    pub(crate) fn awake(&self) -> usize {
        self.awake.load(Ordering::Relaxed)
    }

    /// Counts an instance of Raft until the result is dropped.
    pub(crate) fn count_instance(&self) -> Arc<()> {
        Arc::clone(&self.instances)
    }

    pub(crate) fn instances(&self) -> usize {
        Arc::strong_count(&self.instances) - 1
    }

    /// Records that the timer of a replica has started or stopped.
    pub(crate) fn count_timer(&self, runs: bool) {
        match runs {
            true => self.awake.fetch_add(1, Ordering::Relaxed),
            false => self.awake.fetch_sub(1, Ordering::Relaxed),
        };
    }

    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.lock().contains(&node)
    }

    /// Records the loss of a node. Until the node reconnects, no replica quiesces if its leader is
    /// on that node.
    pub(crate) fn record_lost_node(&self, node: NodeId) {
        self.lost.lock().insert(node);
    }

    /// Records that a node is connected. Returns whether it was lost.
    pub(crate) fn record_found_node(&self, node: NodeId) -> bool {
        self.lost.lock().remove(&node)
    }
}
