//! The facts about nodes that the broker reports, and that all replicas on this node share.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_model::NodeId;
use quipu_runtime::Agendas;
use tokio::time::Instant;

use crate::node::{
    copies::Copies,
    flapping::Flapping,
    leadership_changes::LeadershipChanges,
    load::{Level, Load},
    timing::Timing,
};

/// The nodes that are lost, whether this node is about to stop, and how busy its replicas are.
#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    lost: Mutex<HashSet<NodeId>>,
    /// The nodes that were lost and may still start their replicas, with the time of their return.
    returning: Mutex<HashMap<NodeId, Instant>>,
    draining: AtomicBool,
    /// Whether this node is known to have started on a copy of its files.
    pub(crate) is_copy: AtomicBool,
    pub(crate) load: Load,
    pub(crate) copies: Copies,
    pub(crate) flapping: Flapping,
    pub(crate) timing: Arc<Timing>,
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

    /// Returns whether heartbeats alone can make the answers of other nodes late.
    pub(crate) fn are_many_awake(&self) -> bool {
        self.load.awake.level() >= Level::Crowded
    }

    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.lock().contains(&node)
    }

    /// Returns whether the heartbeats of leaders on a node would not arrive.
    pub(crate) fn is_unheard(&self, node: NodeId) -> bool {
        self.is_lost(node) || self.timing.mute_peers().contains(&node)
    }

    /// Records the loss of a node. Until the node reconnects, no replica quiesces if its leader is
    /// on that node.
    pub(crate) fn record_lost_node(&self, node: NodeId) {
        self.lost.lock().insert(node);
        self.returning.lock().remove(&node);
        self.timing.forget(node);
    }

    /// Records that a node is connected. Returns the time of its return if it was lost.
    pub(crate) fn record_found_node(&self, node: NodeId) -> Option<Instant> {
        let (mut lost, now) = (self.lost.lock(), Instant::now());
        lost.remove(&node).then(|| {
            self.returning.lock().insert(node, now);
            self.flapping.record_return(node);
            now
        })
    }

    pub(crate) fn returned_at(&self, node: NodeId) -> Option<Instant> {
        self.returning.lock().get(&node).copied()
    }

    /// Records that the return at the time `at` is over. A later one continues.
    pub(crate) fn end_return(&self, node: NodeId, at: Instant) {
        self.returning
            .lock()
            .retain(|it, since| (*it, *since) != (node, at));
    }
}
