//! Reacts when a replica starts, and when it learns of a leader.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use quipu_exchanges::Exchanges;
use quipu_keys::Keys;
use quipu_model::NodeId;
use quipu_node::{Groups, LeaderTable, ReplicaListener, RunningReplica, Transactions};
use quipu_queues::Queues;
use quipu_replication::Replicator;
use quipu_schemas::Schemas;
use quipu_streams::Streams;
use quipu_transport::peer::PeerLinks;
use tokio::sync::Notify;

/// Announces to other nodes which partitions this node leads, and wakes the reassignment
/// controller.
#[derive(Debug)]
pub(crate) struct LeadershipListener {
    pub(crate) node: NodeId,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) reassignment: Arc<Notify>,
    /// The number of times that a local replica became leader.
    pub(crate) leader_changes: Counter,
    pub(crate) groups: Arc<Groups>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) transactions: Arc<Transactions>,
}

impl ReplicaListener for LeadershipListener {
    fn started(&self, running: &RunningReplica) {
        self.groups.on_replica_started(running);
        self.queues.on_replica_started(running);
        self.exchanges.on_replica_started(running);
        self.schemas.on_replica_started(running);
        self.keys.on_replica_started(running);
        self.streams.on_replica_started(running);
        self.transactions.on_replica_started(running);
    }
}

impl LeadershipListener {
    /// Runs until the future is dropped.
    pub(crate) async fn announce(self: Arc<Self>, replicator: Replicator) {
        loop {
            let mut led = Vec::new();
            for (key, now) in replicator.leadership_changes().next().await {
                if let Some(leader) = now.leader {
                    self.leaders.update(leader, &[(key, now.epoch)]);
                }
                if now.leader == Some(self.node) && now.ready {
                    led.push((key, now.epoch));
                }
            }
            if !led.is_empty() {
                self.leader_changes.inc_by(led.len() as u64);
                self.links.announce(led);
                self.reassignment.notify_one();
            }
        }
    }
}
