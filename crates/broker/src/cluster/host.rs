//! Implements `Host`, the trait through which peer links access this node.

use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
    sync::Arc,
};

use futures::future::{BoxFuture, ready};
use quipu_metadata::{METADATA_KEY, Metadata, node_removed_error};
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_node::{LeaderTable, PartitionTable};
use quipu_replication::{Partition, Replicator, Timing};
use quipu_storage::{Revision, Store};
use quipu_transport::{
    ClusterClock,
    peer::{Host, NodeIdentity, Rejection, Throttle},
};
use tokio::sync::watch;
use uuid::Uuid;

use super::{
    revisions::{DirectoryCheck, OlderCopy},
    search::Search,
};
use crate::{
    directory_notes::DirectoryNotes, failure::NodeFailure, feature_level::Floor,
    identity::can_run_as,
};

/// The state of this node that the peer links need.
#[derive(Debug)]
pub(crate) struct NodeHost {
    pub(crate) node: NodeId,
    /// The initial voters of the metadata partition.
    pub(crate) initial_voters: Box<[NodeId]>,
    pub(crate) store: Arc<Store>,
    pub(crate) data_dir: PathBuf,
    pub(crate) notes: DirectoryNotes,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) table: Arc<PartitionTable>,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) replicator: Replicator,
    /// The nodes to which a connection is established.
    pub(crate) connected_nodes: watch::Sender<HashSet<NodeId>>,
    /// The nodes that announced a full disk.
    pub(crate) disk_full: watch::Sender<HashSet<NodeId>>,
    /// The rate limit for batches that this node sends to replicas that lack them.
    pub(crate) catch_up_throttle: Throttle,
    pub(crate) search: Search,
    pub(crate) floor: Arc<Floor>,
    /// The latest reason with which another node rejected this one.
    pub(crate) refusal: watch::Sender<Option<String>>,
    /// The nodes that this one rejects for their release or data directory, with the reasons.
    pub(crate) rejected_nodes: watch::Sender<BTreeMap<NodeId, String>>,
    /// The older copy that this node has rejected last.
    pub(crate) older_copy: watch::Sender<Option<OlderCopy>>,
    pub(crate) failure: watch::Sender<Option<NodeFailure>>,
}

impl NodeHost {
    /// Returns the cluster of this node. After a crash, the image can lack it at first.
    pub(crate) fn cluster_id(&self) -> Option<Uuid> {
        self.metadata
            .image()
            .cluster_id
            .or(self.notes.provenance.cluster())
    }

    /// Stops this node, because a peer remembers a revision that the local data directory lacks.
    /// The directory is marked first, so that a restart does not connect to the cluster again.
    fn fail_as_older_copy(&self, reason: &str) {
        let failure = format!("data directory {}: {reason}", self.data_dir.display());
        tracing::error!(error = %failure, "this node is exiting");
        let (store, sender) = (Arc::clone(&self.store), self.failure.clone());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = store.mark_as_older_copy() {
                tracing::warn!(%error, "the data directory could not be marked as an older copy");
            }
            sender.send_replace(Some(NodeFailure::Start(failure)));
        });
    }

    /// Returns the initial voters in ascending order if this node has yet to form its cluster.
    pub(crate) fn forming_with(&self) -> Vec<NodeId> {
        let log = self.store.partition(METADATA_KEY);
        if log.is_some_and(|log| log.state().last.is_some() || log.vote().is_some()) {
            return Vec::new();
        }
        let mut voters = self.initial_voters.to_vec();
        voters.sort_unstable();
        voters
    }

    /// Checks that a peer that forms a cluster forms the cluster of this node. Otherwise, it would
    /// count this node as one of its voters, and reject the right one afterwards.
    fn check_forming(&self, peer: &NodeIdentity) -> Result<(), String> {
        let (node, own) = (peer.node, self.forming_with());
        let is_same_cluster = match own.is_empty() {
            true => {
                self.initial_voters.contains(&node)
                    || self.metadata.image().nodes.contains_key(&node)
            }
            false => own == peer.forming_with,
        };
        if peer.forming_with.is_empty() || is_same_cluster {
            return Ok(());
        }
        Err(format!(
            "node {node} forms a new cluster, but node {} belongs to a cluster with other voters: give all nodes the same --voters, and stop any other broker at their addresses",
            self.node
        ))
    }

    /// Whether the data directory lacks a revision. A peer's rejection does not prove this, because
    /// it may refer to an outdated hello from this node.
    fn lacks(&self, revision: Revision) -> bool {
        let revisions = self.store.revisions();
        revisions.is_some_and(|revisions| !revisions.includes(revision))
    }
}

/// Returns whether to refuse the links of a removed node. A replaced node can return and become the
/// controller, so only the controller knows that it is still removed.
fn is_shut_out(metadata: &Metadata, table: &PartitionTable, node: NodeId) -> bool {
    let image = metadata.image();
    let is_controller = || table.replica(METADATA_KEY).is_some_and(|it| it.is_leader());
    image.is_removed_for_good(node) || (image.removed_nodes.contains(&node) && is_controller())
}

fn shut_out_reason(metadata: &Metadata, node: NodeId) -> String {
    match metadata.image().is_removed_for_good(node) {
        true => node_removed_error(node).message,
        false => format!(
            "node {node} was replaced: leave it running if it has its own data directory, and it takes its place back; otherwise, add --rejoin"
        ),
    }
}

impl Host for NodeHost {
    fn identity(&self) -> NodeIdentity {
        NodeIdentity {
            node: self.node,
            directory_id: self.store.directory_id(),
            cluster_id: self.cluster_id(),
            revisions: self
                .store
                .revisions()
                .map(|all| self.notes.provenance.shown_revisions(all)),
            forming_with: self.forming_with(),
            feature_level: Some(self.floor.own_level),
        }
    }

    fn clock(&self) -> &ClusterClock {
        &self.clock
    }

    fn timing(&self) -> &Timing {
        self.replicator.timing()
    }

    fn on_ping(&self, from: NodeId) -> bool {
        let is_connected = self.connected_nodes.borrow().contains(&from);
        if !is_connected {
            self.leaders.note_one_way_ping(from);
        }
        is_connected
    }

    fn on_sought(&self, by: NodeId, cluster: Uuid, target: NodeId) {
        // An initial voter accepts or rejects the link of this node.
        if can_run_as(self.node, target) && !self.initial_voters.contains(&by) {
            self.search.note_caller(by, cluster);
        }
    }

    fn verify_peer(&self, peer: NodeIdentity) -> BoxFuture<'static, Result<(), Rejection>> {
        let (node, image) = (peer.node, self.metadata.image());
        if is_shut_out(&self.metadata, &self.table, node) {
            return Box::pin(ready(Err(shut_out_reason(&self.metadata, node).into())));
        }
        if self.notes.is_lost(node) {
            return Box::pin(ready(Err(node_removed_error(node).message.into())));
        }
        if let Err(reason) = self.check_forming(&peer) {
            return Box::pin(ready(Err(reason.into())));
        }
        let check = DirectoryCheck {
            store: Arc::clone(&self.store),
            registered: image.directory_of(node),
            is_initial_voter: self.initial_voters.contains(&node),
        };
        let rejected_nodes = self.rejected_nodes.clone();
        let (older_copy, directory_id) = (self.older_copy.clone(), peer.directory_id);
        let (floor, metadata) = (Arc::clone(&self.floor), Arc::clone(&self.metadata));
        Box::pin(async move {
            let checked = match floor.check_peer(node, peer.feature_level, &metadata).await {
                Ok(()) => check.spawn(peer).await,
                Err(reason) => Err(reason.into()),
            };
            if let Some(missing) = checked.as_ref().err().and_then(|it| it.missing_revision) {
                older_copy.send_replace(Some(OlderCopy {
                    node,
                    directory_id,
                    missing,
                }));
            }
            rejected_nodes.send_if_modified(|rejected| match &checked {
                Ok(()) => rejected.remove(&node).is_some(),
                Err(rejection) => {
                    rejected.insert(node, rejection.reason.clone());
                    true
                }
            });
            checked
        })
    }

    fn partition(&self, key: PartitionKey) -> Option<Partition> {
        self.table.replica(key)
    }

    fn catch_up_throttle(&self) -> &Throttle {
        &self.catch_up_throttle
    }

    fn led_groups(&self) -> Vec<(PartitionKey, LeaderEpoch)> {
        let topics = self.table.snapshot();
        let running = topics.values().flat_map(|topic| topic.running());
        running
            .filter_map(|running| {
                let leadership = *running.partition.leadership().borrow();
                let leads = leadership.leader == Some(self.node) && leadership.ready;
                leads.then(|| (running.partition.key(), leadership.epoch))
            })
            .collect()
    }

    fn on_leaders_announced(&self, from: NodeId, led_groups: Vec<(PartitionKey, LeaderEpoch)>) {
        self.leaders.update(from, &led_groups);
    }

    fn is_disk_full(&self) -> bool {
        self.replicator.disk_full_error().is_some()
    }

    fn on_disk_full_announced(&self, from: NodeId, disk_full: bool) {
        update_set(&self.disk_full, from, disk_full);
    }

    fn on_connection_changed(&self, node: NodeId, connected: bool) {
        update_set(&self.connected_nodes, node, connected);
        if connected {
            self.replicator.node_found(node);
        } else {
            // The node announces a full disk again when it reconnects.
            update_set(&self.disk_full, node, false);
            self.replicator.node_lost(node);
        }
    }

    fn on_process_exited(&self, node: NodeId) {
        self.replicator.node_exited(node);
        if self.connected_nodes.borrow().contains(&node) {
            // The node was restarted before its exit was noticed.
            self.replicator.node_found(node);
        }
    }

    fn wait_for_removal(&self, node: NodeId) -> BoxFuture<'static, String> {
        let (metadata, table) = (Arc::clone(&self.metadata), Arc::clone(&self.table));
        Box::pin(async move {
            let mut applied = metadata.applied();
            // The sender is part of `metadata`, so this cannot fail.
            let _ = applied
                .wait_for(|_| is_shut_out(&metadata, &table, node))
                .await;
            shut_out_reason(&metadata, node)
        })
    }

    fn on_rejected(&self, by: NodeId, rejection: &Rejection) {
        let reason = format!("node {by} rejects this node: {}", rejection.reason);
        match rejection.missing_revision {
            None => drop(self.refusal.send_replace(Some(reason))),
            Some(missing) if self.lacks(missing) => self.fail_as_older_copy(&reason),
            Some(_) => {}
        }
    }
}

/// Adds a node to a set or removes it.
fn update_set(set: &watch::Sender<HashSet<NodeId>>, node: NodeId, is_in: bool) {
    set.send_if_modified(|nodes| match is_in {
        true => nodes.insert(node),
        false => nodes.remove(&node),
    });
}
