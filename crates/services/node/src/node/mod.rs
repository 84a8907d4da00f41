//! A node's view of its cluster: the partitions that exist, those that run here, and the leaders of
//! the others.

mod claims;
mod coordinators;
mod lag;
mod leader;
mod nearest;
mod offsets;
mod propagation;
mod rebalance;
mod redirects;
mod retry;
mod stranded;
mod topics;
mod voters;

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock},
};

use quipu_metadata::{BrokerError, Controller, Metadata, Reason};
use quipu_model::{NodeId, PartitionId, PartitionKey, TimestampMs, TopicName};
use quipu_replication::Timing;
use quipu_runtime::TaskOwner;
use quipu_storage::io::Clock;
use quipu_transport::{ClockProblem, ClusterClock};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    decompression::Decompression,
    partitions::{PartitionTable, RunningReplica, TopicPartitions},
    routing::{LeaderTable, NodeAddresses, PeerConnections},
};

pub use self::{
    coordinators::Coordinated,
    lag::{entries_behind, is_nearly_caught_up},
    leader::{LeaderCall, PeerReply},
    offsets::{EpochEnd, ListedOffset, OffsetQuery, RangeBound, RangeQuery},
    propagation::PROPAGATION_TIMEOUT,
    rebalance::{PlannedMove, RebalancePlan, plan},
    retry::is_transient,
    topics::{ClusterDescription, Extent, NodeDescription, NodeLoad, PartitionDescription},
};
pub(crate) use self::{leader::LAST_ATTEMPT_TIMEOUT, nearest::ReadRole};

/// Finds the partition of a request, or the node that serves it.
#[derive(Debug)]
pub struct Node {
    pub id: NodeId,
    pub clock: Arc<ClusterClock>,
    pub table: Arc<PartitionTable>,
    pub metadata: Arc<Metadata>,
    pub leaders: Arc<LeaderTable>,
    pub node_addresses: Arc<NodeAddresses>,
    pub peers: PeerConnections,
    pub newcomers: crate::Newcomers,
    /// The nodes to which a connection is established.
    pub connected_nodes: watch::Receiver<HashSet<NodeId>>,
    /// Empty until the node has loaded the cluster metadata.
    pub controller: OnceLock<Controller>,
    /// Whether the node is registered and has applied all metadata up to its registration.
    pub ready: watch::Sender<bool>,
    /// The explanation while the node waits for others to confirm its data directory.
    pub unconfirmed: watch::Sender<Option<String>>,
    /// Whether the node was removed from the cluster.
    pub removed: watch::Sender<bool>,
    pub drain: crate::Drain,
    pub decompression: Decompression,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    pub tasks: TaskOwner,
    pub timing: Arc<Timing>,
    pub started: Instant,
}

/// The partition of a request.
#[derive(Clone, Debug)]
pub struct RequestPartition {
    pub topic: Arc<TopicPartitions>,
    pub running: RunningReplica,
}

impl Node {
    /// Returns the time for new records and metadata. See [`ClusterClock`].
    pub fn now(&self) -> TimestampMs {
        self.clock.now()
    }

    /// Returns a time on which a majority agrees. A node whose own clock differs uses theirs.
    ///
    /// # Errors
    /// Returns a retryable error if there is no such time.
    pub fn agreed_time(&self) -> Result<TimestampMs, BrokerError> {
        let differs = || matches!(self.clock.problem(), Some(ClockProblem::Differs(_)));
        if self.clock.confirmed().is_none() && !differs() {
            let message = "no majority of the nodes agrees on the time: check their clocks";
            return Err(BrokerError::new(Reason::CoordinatorLoading, message));
        }
        Ok(self.now())
    }

    /// Returns the id and the clock for a [`Runtime`](crate::Runtime).
    pub fn id_and_clock(&self) -> (NodeId, Arc<dyn Clock>) {
        (self.id, Arc::clone(&self.clock) as _)
    }

    /// Finds the partition of a request.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, does not run on this node, or is corrupt.
    pub fn find(
        &self,
        topic: &str,
        partition: PartitionId,
    ) -> Result<RequestPartition, BrokerError> {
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
        if running.partition.is_restoring() {
            let message = format!(
                "partition {partition} of {} is being restored: retry shortly",
                topic.topic.name
            );
            return Err(BrokerError::new(Reason::NotLeader, message));
        }
        Ok(RequestPartition { topic, running })
    }

    /// Like [`Node::find`], but never finds a later topic with the same name.
    pub fn find_by_id(&self, key: PartitionKey) -> Result<RequestPartition, BrokerError> {
        let name = self.topic_name(key.topic);
        let found = name
            .map(|it| self.find(it.as_str(), key.partition))
            .transpose()?;
        found
            .filter(|it| it.topic.topic.id == key.topic)
            .ok_or_else(|| {
                let message = format!("this node does not have partition {key}");
                BrokerError::new(Reason::UnknownTopic, message)
            })
    }

    /// Finds a topic by name. Some internal topics are not visible to clients.
    pub fn topic(&self, name: &str) -> Result<Arc<TopicPartitions>, BrokerError> {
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
    pub fn controller(&self) -> Result<&Controller, BrokerError> {
        self.check_member()?;
        self.controller.get().ok_or_else(|| self.starting_error())
    }

    /// Checks that the node can answer questions about the cluster.
    ///
    /// # Errors
    /// Returns an error if the node is still starting or was removed from the cluster.
    pub fn check_ready(&self) -> Result<(), BrokerError> {
        self.check_member()?;
        match self.is_serving() {
            true => Ok(()),
            false => Err(self.starting_error()),
        }
    }

    /// Returns the error of a node that has not joined its cluster yet.
    pub(crate) fn starting_error(&self) -> BrokerError {
        let message = match self.obstacle() {
            Some(lost) => format!("this broker cannot read the cluster metadata: {lost}"),
            None => "this broker is starting and does not know the cluster's topics yet: retry shortly, or at another node".to_owned(),
        };
        BrokerError::new(
            Reason::NotLeader,
            self.node_addresses.with_rejections(&message),
        )
    }

    /// Checks that the node is a member of the cluster.
    ///
    /// # Errors
    /// Returns an error if the node was removed from the cluster, because its metadata is outdated.
    pub(crate) fn check_member(&self) -> Result<(), BrokerError> {
        if *self.removed.borrow() {
            return Err(BrokerError::new(
                Reason::ShuttingDown,
                format!(
                    "node {} was removed from the cluster: ask another node",
                    self.id
                ),
            ));
        }
        Ok(())
    }
}
