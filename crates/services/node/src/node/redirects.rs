//! Explains why this node does not serve a partition, and where to ask instead.

use quipu_metadata::{BrokerError, METADATA_KEY, Outcome, QuorumLost, Reason};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionKey, TopicId};
use quipu_replication::{AppendError, Partition};

use super::Node;

impl Node {
    /// Adds the current leader, or the reason why there is none, to a [`Reason::NotLeader`] error.
    /// Returns other errors unchanged.
    pub(crate) fn with_leader(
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

    /// Returns the newest known leader of a partition with its epoch, if it is alive.
    pub fn leader_hint(&self, key: PartitionKey) -> Option<(NodeId, LeaderEpoch)> {
        let newest = self.leaders.newest(key, self.table.replica(key).as_ref());
        newest.filter(|(node, _)| self.is_alive(*node))
    }

    /// Returns whether a link to or from a node works. Clients may reach it even if this node
    /// cannot.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.node_addresses.is_reachable(node) || self.leaders.is_heard(node)
    }

    /// Replaces the topic id in an error message with the name of the topic.
    pub fn with_partition_name(&self, key: PartitionKey, error: BrokerError) -> BrokerError {
        let image = self.metadata.image();
        let Some(topic) = image.topic_by_id(key.topic) else {
            return error;
        };
        let name = format!("partition {} of {}", key.partition, topic.name);
        let message = error.message.replace(&format!("partition {key}"), &name);
        BrokerError {
            // The path of an object contains the key too, after a slash.
            message: format!(" {message}")
                .replace(&format!(" {key}"), &format!(" {name}"))
                .split_off(1),
            ..error
        }
    }

    pub fn append_error(&self, key: PartitionKey, error: AppendError) -> BrokerError {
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
    pub fn lost_quorum(&self, key: PartitionKey) -> Option<QuorumLost> {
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
    pub fn redirect_error(&self, partition: &Partition) -> Option<BrokerError> {
        if let Some(error) = self.corrupt_replica_error(partition) {
            return Some(error);
        }
        let leadership = *partition.leadership().borrow();
        let leader = leadership.leader.or_else(|| {
            // A restarted replica may not have received a message from its leader yet.
            let (leader, epoch) = self.leaders.leader(partition.key())?;
            (epoch >= leadership.epoch && leader != self.id).then_some(leader)
        })?;
        let better = if leader == self.id {
            // A new leader may not know yet which of its records are committed.
            !leadership.ready
        } else {
            self.connected_nodes.borrow().contains(&leader)
        };
        better.then(|| {
            let key = partition.key();
            let leader = Some(leader).filter(|leader| *leader != self.id);
            self.append_error(key, AppendError::NotLeader { key, leader })
        })
    }

    /// Returns the high watermark for an answer that moves a consumer. A deposed leader lacks the
    /// records of its successor, and a restarted replica does not know which ones are committed.
    ///
    /// # Errors
    /// Returns an error unless a quorum confirms that this node leads the partition.
    pub async fn confirmed_end(&self, partition: &Partition) -> Result<Offset, BrokerError> {
        if let Some(error) = self.no_quorum_error(partition) {
            return Err(error);
        }
        let end = partition.confirmed_high_watermark().await;
        end.map_err(|error| self.append_error(partition.key(), error))
    }

    /// Returns whether no better answer than this replica's can be expected, because the quorum is
    /// lost. A replica that has just restarted waits for the others until its node is stranded.
    pub(crate) fn is_last_resort(&self, partition: &Partition) -> bool {
        (partition.leader().0.is_some() || self.stranded().is_some())
            && self.lost_quorum(partition.key()).is_some()
    }

    /// Returns an error if this leader has lost its quorum, so that long polls fail early. A
    /// quiesced leader sends no heartbeats and learns of the loss only from the broken links.
    pub(crate) fn no_quorum_error(&self, partition: &Partition) -> Option<BrokerError> {
        let key = partition.key();
        let is_lost = || !partition.has_quorum() || self.lost_quorum(key).is_some();
        (partition.is_leader() && is_lost())
            .then(|| self.append_error(key, AppendError::NotLeader { key, leader: None }))
    }

    /// Returns an error if the local replica is corrupt. If there are other replicas, the error
    /// refers the client to their leader.
    pub(crate) fn corrupt_replica_error(&self, partition: &Partition) -> Option<BrokerError> {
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
    pub(crate) fn stopped_error(&self, topic: &str) -> BrokerError {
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
