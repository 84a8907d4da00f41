//! Serves client requests independently of the client's protocol.

mod access;
mod coordinators;
mod fetch;
mod groups;
mod lag;
mod offsets;
mod peers;
mod produce;
mod queue_admin;
mod queues;
mod quotas;
mod rebalance;
mod retention_ratio;
mod topics;
mod transactions;

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock},
};

use quipu_model::{NodeId, PartitionId, PartitionKey, TimestampMs, TopicId, TopicName};
use quipu_replication::{AppendError, Partition, Replicator};
use quipu_storage::{Store, io::Clock as _};
use quipu_transport::{Acceptor, ClusterClock, Connector, TransportSecurity, peer::PeerLinks};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use access::PROPAGATION_TIMEOUT;
pub(crate) use coordinators::Coordinated;
pub(crate) use fetch::FetchStream;
pub use fetch::{Fetch, Fetched};
pub(crate) use lag::{entries_behind, is_nearly_caught_up};
pub use offsets::{EpochEnd, ListedOffset, OffsetQuery};
pub use produce::{Appended, Payload, Prepared, Produce};
pub(crate) use queue_admin::QueuesService;
pub use queue_admin::{ManagedOffsets, QueueAction, QueueOffsets};
pub(crate) use queues::{BatchSource, QueueReceiver, build_batch};
pub use queues::{
    NewQueue, NewSubscription, QueueProgress, QueueRequestError, Receive, Received, Taken,
};
pub(crate) use quotas::{QuotaClient, Quotas};
pub(crate) use rebalance::plan;
pub use rebalance::{PlannedMove, RebalancePlan};
pub(crate) use retention_ratio::retention_ratio;
pub use topics::{ClusterDescription, NodeDescription, NodeLoad, PartitionDescription};
pub(crate) use transactions::TransactionsService;

use crate::{
    access::Access,
    error::{BrokerError, Outcome, Reason},
    groups::Groups,
    memory::{ClientShares, MemoryBudget},
    metadata::{Controller, METADATA_KEY, Metadata},
    metrics::Metrics,
    partitions::{PartitionTable, RunningReplica, TopicPartitions},
    queues::Queues,
    quorum::QuorumLost,
    routing::{LeaderTable, NodeAddresses, PeerConnections},
    statistics::Statistics,
    transactions::Transactions,
};

/// The parts of a node that are needed to serve requests.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) node: NodeId,
    pub(crate) store: Arc<Store>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) table: Arc<PartitionTable>,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) node_addresses: Arc<NodeAddresses>,
    /// The consumer groups that this node coordinates.
    pub(crate) groups: Arc<Groups>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) peers: PeerConnections,
    /// The nodes to which a connection is established.
    pub(crate) connected_nodes: watch::Receiver<HashSet<NodeId>>,
    /// Empty until the node has loaded the cluster metadata.
    pub(crate) controller: OnceLock<Controller>,
    /// Whether the node is registered and has applied all metadata up to its registration.
    pub(crate) ready: watch::Sender<bool>,
    /// Whether the node's replicas have received the records that they missed before its start.
    pub(crate) caught_up: watch::Sender<bool>,
    pub(crate) replicator: Replicator,
    pub(crate) metrics: Metrics,
    pub(crate) statistics: Statistics,
    /// Limits the memory of unanswered produce requests.
    pub(crate) produce_memory: MemoryBudget,
    /// Limits the memory of fetch responses that the clients have not received yet.
    pub(crate) fetch_memory: MemoryBudget,
    /// Limits the memory that the clients of one address may use.
    pub(crate) client_shares: ClientShares,
    pub(crate) quotas: Quotas,
    /// `None` on an insecure node.
    pub(crate) access: Option<Arc<Access>>,
    /// `None` on an insecure node.
    pub(crate) transport_security: Option<Arc<TransportSecurity>>,
    /// Whether the node was removed from the cluster.
    pub(crate) removed: watch::Sender<bool>,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
    /// Cancelled when the node stops or is removed from the cluster.
    pub(crate) serving: CancellationToken,
}

/// The partition of a request.
#[derive(Debug)]
struct RequestPartition {
    topic: Arc<TopicPartitions>,
    running: RunningReplica,
}

impl Core {
    /// Returns the time for new records and metadata. See [`ClusterClock`].
    pub(crate) fn now(&self) -> TimestampMs {
        self.clock.now()
    }

    pub(crate) fn acceptor(&self) -> Acceptor {
        Acceptor::new(self.transport_security.clone())
    }

    pub(crate) fn connector(&self) -> Connector {
        Connector::new(self.transport_security.clone())
    }

    /// Connects to all known nodes. Once this node is ready, also checks its clock against their
    /// clocks. Until then, its copy of the metadata may lack nodes.
    pub(crate) fn set_peers(&self, links: &PeerLinks) {
        let others = self.node_addresses.for_links();
        if *self.ready.borrow() {
            self.clock.set_others(&others.keys().copied().collect());
        }
        links.set_peers(others);
    }

    /// Finds the partition of a request.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, does not run on this node, or is corrupt.
    fn find(&self, topic: &str, partition: PartitionId) -> Result<RequestPartition, BrokerError> {
        if self.stop.is_cancelled() {
            return Err(BrokerError::shutting_down());
        }
        let topic = self.topic(topic)?;
        let running = match topic.find(partition) {
            Ok(running) => running.clone(),
            Err(error) => return Err(self.with_leader(error, topic.topic.id, partition)),
        };
        if let Some(error) = self.corrupt_replica_error(&running.partition) {
            return Err(error);
        }
        Ok(RequestPartition { topic, running })
    }

    /// Finds a topic by name. Some internal topics are not visible to clients.
    pub(crate) fn topic(&self, name: &str) -> Result<Arc<TopicPartitions>, BrokerError> {
        self.check_member()?;
        match self.table.topic(name) {
            Ok(entry) if entry.topic.is_hidden() => Err(BrokerError::unknown_topic(name)),
            // The topic may exist, because the local metadata is incomplete during startup.
            Err(_) if !*self.ready.borrow() => Err(self.starting_error()),
            // The table follows the metadata image with a delay.
            Err(_) if self.is_in_image(name) => Err(BrokerError::new(
                Reason::NotLeader,
                format!("topic {name} is starting on this node: retry shortly"),
            )),
            found => found,
        }
    }

    fn is_in_image(&self, topic: &str) -> bool {
        let image = self.metadata.image();
        let topic = TopicName::new(topic)
            .ok()
            .and_then(|name| image.topic(&name));
        topic.is_some_and(|topic| !topic.is_hidden())
    }

    /// Returns the interface for changes of the cluster metadata.
    ///
    /// # Errors
    /// Returns an error if the node is still starting or was removed from the cluster.
    pub(crate) fn controller(&self) -> Result<&Controller, BrokerError> {
        self.check_member()?;
        self.controller.get().ok_or_else(|| self.starting_error())
    }

    /// Checks that the node can answer questions about the cluster.
    ///
    /// # Errors
    /// Returns an error if the node is still starting or was removed from the cluster.
    pub(crate) fn check_ready(&self) -> Result<(), BrokerError> {
        self.check_member()?;
        match *self.ready.borrow() {
            true => Ok(()),
            false => Err(self.starting_error()),
        }
    }

    /// Returns the error of a node that has not joined its cluster yet.
    fn starting_error(&self) -> BrokerError {
        let message = "this broker is starting and does not know the cluster's topics yet: retry shortly, or at another node";
        BrokerError::new(
            Reason::NotLeader,
            self.node_addresses.with_rejections(message),
        )
    }

    /// Checks that the node is a member of the cluster.
    ///
    /// # Errors
    /// Returns an error if the node was removed from the cluster, because its metadata is outdated.
    fn check_member(&self) -> Result<(), BrokerError> {
        if *self.removed.borrow() {
            return Err(BrokerError::new(
                Reason::ShuttingDown,
                format!(
                    "node {} was removed from the cluster: ask another node",
                    self.node
                ),
            ));
        }
        Ok(())
    }

    /// Adds the current leader, or the reason why there is none, to a [`Reason::NotLeader`] error.
    /// Returns other errors unchanged.
    fn with_leader(
        &self,
        error: BrokerError,
        topic: TopicId,
        partition: PartitionId,
    ) -> BrokerError {
        if error.reason != Reason::NotLeader {
            return error;
        }
        let key = PartitionKey { topic, partition };
        let leader = self.leaders.leader(key);
        let error = BrokerError {
            leader: leader.and_then(|(node, _)| self.node_addresses.address_of(node)),
            ..error
        };
        self.with_lost_quorum(error, key)
    }

    /// Replaces the topic id in an error message with the name of the topic.
    fn with_partition_name(&self, key: PartitionKey, error: BrokerError) -> BrokerError {
        let image = self.metadata.image();
        let Some(topic) = image.topic_by_id(key.topic) else {
            return error;
        };
        let name = format!("partition {} of {}", key.partition, topic.name);
        let message = error.message.replace(&format!("partition {key}"), &name);
        BrokerError {
            message: message.replace(&key.to_string(), &name),
            ..error
        }
    }

    fn append_error(&self, key: PartitionKey, error: AppendError) -> BrokerError {
        let leader = match &error {
            AppendError::NotLeader { leader, .. } => *leader,
            _ => None,
        };
        let error = BrokerError {
            leader: leader.and_then(|node| self.node_addresses.address_of(node)),
            ..self.with_partition_name(key, BrokerError::from(error))
        };
        self.with_lost_quorum(error, key)
    }

    /// Returns the details if a partition has lost its quorum, from the point of view of this node.
    /// Returns `None` for partitions that are being moved and for the metadata partition, because
    /// their voters can differ from the assignment.
    pub(crate) fn lost_quorum(&self, key: PartitionKey) -> Option<QuorumLost> {
        let image = self.metadata.image();
        let assignment = image.assignment(key)?;
        if key == METADATA_KEY || assignment.is_moving() {
            return None;
        }
        self.node_addresses.lost_quorum(&assignment.replicas)
    }

    /// Adds the unreachable nodes to an error about a missing leader or a timeout if the partition
    /// has lost its quorum. The error then names no leader, because the last known one is gone or
    /// was replaced without this node noticing.
    pub(crate) fn with_lost_quorum(&self, error: BrokerError, key: PartitionKey) -> BrokerError {
        if !matches!(
            error.reason,
            Reason::NotLeader
                | Reason::TimedOut
                | Reason::NotCoordinator
                | Reason::CoordinatorLoading
        ) {
            return error;
        }
        let image = self.metadata.image();
        let (Some(lost), Some(topic)) = (self.lost_quorum(key), image.topic_by_id(key.topic))
        else {
            return error;
        };
        let PartitionKey { partition, .. } = key;
        let cause = format!(
            "partition {partition} of {} has no leader: {lost}",
            topic.name
        );
        BrokerError {
            message: match error.outcome {
                Outcome::Definite => cause,
                Outcome::Indefinite => format!("{}; {cause}", error.message),
            },
            leader: None,
            ..error
        }
    }

    /// Returns an error if a reader should use another node or retry later. This is the case if
    /// another node is the leader and reachable, because only the leader knows the newest records.
    /// If the leader is unreachable, this node serves the records that it knows to be committed.
    fn redirect_error(&self, partition: &Partition) -> Option<BrokerError> {
        if let Some(error) = self.corrupt_replica_error(partition) {
            return Some(error);
        }
        let leadership = *partition.leadership().borrow();
        let leader = leadership.leader.or_else(|| {
            // A restarted replica may not have received a message from its leader yet.
            let (leader, epoch) = self.leaders.leader(partition.key())?;
            (epoch >= leadership.epoch && leader != self.node).then_some(leader)
        })?;
        let better = if leader == self.node {
            // A new leader may not know yet which of its records are committed.
            !leadership.ready
        } else {
            self.connected_nodes.borrow().contains(&leader)
        };
        better.then(|| {
            let key = partition.key();
            let leader = Some(leader).filter(|leader| *leader != self.node);
            self.append_error(key, AppendError::NotLeader { key, leader })
        })
    }

    /// Returns an error if the client should ask another node for the latest offset or retry later.
    /// Only a leader that is ready knows all committed records. If the quorum is lost, any replica
    /// that has followed the last leader returns its own high watermark. A replica that has just
    /// restarted returns an error, because its high watermark is stale.
    fn latest_offset_error(&self, partition: &Partition) -> Option<BrokerError> {
        let key = partition.key();
        let leadership = *partition.leadership().borrow();
        let is_current = leadership.ready && leadership.leader == Some(self.node);
        let is_last_resort = || leadership.leader.is_some() && self.lost_quorum(key).is_some();
        (!is_current && !is_last_resort()).then(|| {
            let leader = leadership.leader.filter(|leader| *leader != self.node);
            self.append_error(key, AppendError::NotLeader { key, leader })
        })
    }

    /// Returns an error if this leader has lost its quorum, so that long polls fail early. A
    /// quiesced leader sends no heartbeats and learns of the loss only from the broken links.
    fn no_quorum_error(&self, partition: &Partition) -> Option<BrokerError> {
        let key = partition.key();
        let is_lost = || !partition.has_quorum() || self.lost_quorum(key).is_some();
        (partition.is_leader() && is_lost())
            .then(|| self.append_error(key, AppendError::NotLeader { key, leader: None }))
    }

    /// Returns an error if the local replica is corrupt. If there are other replicas, the error
    /// refers the client to their leader.
    fn corrupt_replica_error(&self, partition: &Partition) -> Option<BrokerError> {
        let damage = partition.damage()?;
        let error = self.with_partition_name(partition.key(), BrokerError::from(&*damage));
        if partition.is_sole_voter() {
            return Some(error);
        }
        let PartitionKey { topic, partition } = partition.key();
        let elsewhere = BrokerError::new(Reason::NotLeader, error.message);
        Some(self.with_leader(elsewhere, topic, partition))
    }

    /// Returns the reason why a partition stopped while a request waited for it.
    fn stopped_error(&self, topic: &str) -> BrokerError {
        if self.stop.is_cancelled() {
            return BrokerError::shutting_down();
        }
        match self.topic(topic) {
            Ok(_) => BrokerError::new(
                Reason::NotLeader,
                format!("this partition of {topic} has moved to other nodes: ask its leader"),
            ),
            Err(error) => error,
        }
    }
}
