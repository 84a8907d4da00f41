//! Starts older copies of data directories while all other faults continue.
//!
//! Each node that has stored a newer revision must reject the copy, and no node may reject the
//! latest state of a directory. The stores decide this. The broker's handshake is not simulated, so
//! a copy never takes part in a Raft group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quipu_model::NodeId;
use quipu_storage::{
    Revision, Store, UnrecoveredStore,
    io::{Disk as _, FaultyDisk},
};
use tokio::time::sleep;

use crate::{
    blocking::may_block,
    cluster::Cluster,
    invariants::violated,
    rng::Rng,
    sizes::Sizes,
    trace::note,
    workers::{DiskLatency, NodeWorkers},
};

/// A copy of a node's data directory.
struct Backup {
    node: NodeId,
    disk: FaultyDisk,
    /// Whether the node has entered a revision since the copy was made.
    is_outdated: bool,
    /// The nodes that have durably stored such a revision.
    witnesses: BTreeSet<NodeId>,
}

struct Rollbacks {
    cluster: Cluster,
    rng: Rng,
    /// The last revision that one node has sent to another.
    sent: BTreeMap<(NodeId, NodeId), Revision>,
}

/// Makes copies and starts them later, until the task is aborted.
pub(crate) async fn run(cluster: Cluster, rng: Rng) {
    let sent = BTreeMap::new();
    let mut rollbacks = Rollbacks { cluster, rng, sent };
    loop {
        rollbacks.round().await;
    }
}

impl Rollbacks {
    async fn round(&mut self) {
        let node = *self.rng.pick(&self.cluster.nodes);
        let Some(disk) = self.cluster.faulty_disk(node) else {
            return;
        };
        let mut backup = Backup {
            node,
            disk: disk.fork(self.rng.next()),
            is_outdated: false,
            witnesses: BTreeSet::new(),
        };
        for _ in 0..self.rng.within(5..40) {
            sleep(self.rng.millis(100..1000)).await;
            for node in self.cluster.running() {
                self.send_revisions(node, &mut backup);
            }
        }
        self.start_copy(&backup);
    }

    /// Sends a node's revisions to the connected nodes. The node begins a new revision after each
    /// start, and at random.
    fn send_revisions(&mut self, node: NodeId, backup: &mut Backup) {
        let cluster = &self.cluster;
        let Some(up) = cluster.up(node) else { return };
        let is_due = up.store.revisions().is_none() || self.rng.per_mille(100);
        if is_due
            && may_block(|| up.store.begin_revision()).is_ok()
            && has_space(up.disk.faulty_disk())
        {
            backup.is_outdated |= node == backup.node;
        }
        let Some(revisions) = up.store.revisions() else {
            return;
        };
        let (directory, newest) = (up.store.directory_id(), revisions.newest());
        for other in cluster.running() {
            let is_connected = other != node && cluster.network.are_connected(node, other);
            let Some(peer) = cluster.up(other).filter(|_| is_connected) else {
                continue;
            };
            let is_new = self.sent.insert((node, other), newest) != Some(newest);
            let is_stored = is_new && has_space(peer.disk.faulty_disk());
            match may_block(|| peer.store.check_peer_revisions(node, directory, &revisions)) {
                Ok(None) if is_stored && node == backup.node && backup.is_outdated => {
                    backup.witnesses.insert(other);
                }
                Ok(Some(_)) => {
                    let detail = format!("node {other} rejects the latest state of node {node}");
                    cluster.invariants.note(violated("older-copy", detail));
                }
                Ok(None) | Err(_) => {}
            }
        }
    }

    fn start_copy(&mut self, backup: &Backup) {
        let Some(store) = self.open(backup) else {
            return;
        };
        let Some(revisions) = store.revisions() else {
            return;
        };
        let (cluster, node, directory) = (&self.cluster, backup.node, store.directory_id());
        for other in &backup.witnesses {
            let Some(peer) = cluster.up(*other) else {
                continue;
            };
            let checked =
                may_block(|| peer.store.check_peer_revisions(node, directory, &revisions));
            let detail = format!("node {other} checks an older copy of node {node}: {checked:?}");
            note!(cluster.trace, "{detail}");
            if matches!(checked, Ok(None)) {
                cluster.invariants.note(violated("older-copy", detail));
            }
        }
    }

    /// Opens a copy. The store begins several new revisions, so that peers cannot detect the older
    /// copy by its revision number alone.
    fn open(&mut self, backup: &Backup) -> Option<Store> {
        let (disk, clock) = (backup.disk.clone(), self.cluster.clock(backup.node)?);
        let latency = Arc::new(DiskLatency::new(Rng::new(self.rng.next())));
        let workers = Arc::new(NodeWorkers::new(latency, disk.clone()));
        let store =
            UnrecoveredStore::open(Arc::new(disk), clock, Sizes::NORMAL.store_config()).ok()?;
        let (store, _) = store.with_workers(workers).recover().ok()?;
        for _ in 0..self.rng.within(1..8) {
            store.begin_revision().ok()?;
        }
        Some(store)
    }
}

/// Returns whether no fault limits the capacity of a disk.
fn has_space(disk: &FaultyDisk) -> bool {
    disk.free_bytes().is_ok_and(|free| free > u64::MAX / 2)
}
