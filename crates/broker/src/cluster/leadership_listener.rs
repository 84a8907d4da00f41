//! Reacts when this node starts or stops leading a partition.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use quipu_exchanges::Exchanges;
use quipu_model::NodeId;
use quipu_node::{Groups, LeaderTable, ReplicaListener, RunningReplica, Transactions};
use quipu_queues::Queues;
use quipu_streams::Streams;
use tokio::sync::Notify;

use super::links::Links;

/// Announces to other nodes which partitions this node leads, and wakes the reassignment
/// controller.
#[derive(Debug)]
pub(crate) struct LeadershipListener {
    pub(crate) node: NodeId,
    pub(crate) links: Arc<dyn Links>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) reassignment: Arc<Notify>,
    /// The number of times that a local replica became leader.
    pub(crate) leader_changes: Counter,
    pub(crate) groups: Arc<Groups>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) exchanges: Arc<Exchanges>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) transactions: Arc<Transactions>,
}

impl ReplicaListener for LeadershipListener {
    fn started(&self, running: &RunningReplica) {
        self.groups.on_replica_started(running);
        self.queues.on_replica_started(running);
        self.exchanges.on_replica_started(running);
        self.streams.on_replica_started(running);
        self.transactions.on_replica_started(running);
        let node = self.node;
        let (links, leaders) = (Arc::clone(&self.links), Arc::clone(&self.leaders));
        let (reassignment, stopped) = (Arc::clone(&self.reassignment), running.stopped.clone());
        let (key, leader_changes) = (running.partition.key(), self.leader_changes.clone());
        let mut leadership = running.partition.leadership();
        leadership.mark_changed();
        let announcing = async move {
            loop {
                tokio::select! {
                    () = stopped.cancelled() => return,
                    changed = leadership.changed() => if changed.is_err() { return },
                }
                let now = *leadership.borrow_and_update();
                if let Some(leader) = now.leader {
                    leaders.update(leader, &[(key, now.epoch)]);
                }
                if now.leader == Some(node) && now.ready {
                    leader_changes.inc();
                    links.announce(vec![(key, now.epoch)]);
                    reassignment.notify_one();
                }
            }
        };
        let tasks = running.partition.tasks();
        tasks.spawn("announcement of leaders", Box::pin(announcing));
    }
}
