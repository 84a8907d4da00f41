//! The facts about nodes that the broker reports, and that all replicas on this node share.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_model::NodeId;
use tokio::time::Instant;

use crate::{agenda::Agendas, leadership_changes::LeadershipChanges, timing::Timing};

/// If more replicas than this are awake on a node, its groups quiesce sooner and send fewer
/// heartbeats. The heartbeats of thousands of awake groups need more than one processor.
const MANY_AWAKE: usize = 200;

/// The nodes that are lost, whether this node is about to stop, and how busy its replicas are.
#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    lost: Mutex<HashSet<NodeId>>,
    /// The nodes that were lost and may still start their replicas, with the time of their return.
    returning: Mutex<HashMap<NodeId, Instant>>,
    draining: AtomicBool,
    /// The number of replicas that send or expect heartbeats.
    awake: AtomicUsize,
    /// Replaces [`MANY_AWAKE`].
    many_awake: OnceLock<usize>,
    /// Has one reference for each replica that is not asleep.
    instances: Arc<()>,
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

    pub(crate) fn awake(&self) -> usize {
        self.awake.load(Ordering::Relaxed)
    }

    /// Returns whether heartbeats alone can make the answers of other nodes late.
    pub(crate) fn are_many_awake(&self) -> bool {
        self.awake() > *self.many_awake.get().unwrap_or(&MANY_AWAKE)
    }

    pub(crate) fn set_many_awake(&self, replicas: usize) {
        self.many_awake.get_or_init(|| replicas);
    }

    /// Counts an instance of Raft until the result is dropped.
    pub(crate) fn count_instance(&self) -> Arc<()> {
        Arc::clone(&self.instances)
    }

    pub(crate) fn instances(&self) -> usize {
        Arc::strong_count(&self.instances) - 1
    }

    /// Records that the heartbeats of a replica have started or stopped.
    pub(crate) fn count_heartbeats(&self, runs: bool) {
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
        self.returning.lock().remove(&node);
        self.timing.forget(node);
    }

    /// Records that a node is connected. Returns the time of its return if it was lost.
    pub(crate) fn record_found_node(&self, node: NodeId) -> Option<Instant> {
        let (mut lost, now) = (self.lost.lock(), Instant::now());
        lost.remove(&node).then(|| {
            self.returning.lock().insert(node, now);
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
