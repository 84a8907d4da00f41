//! Describes topics and the cluster.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_metadata::{
    Assignment, Author, BrokerError, METADATA_KEY, NodeAddress, Reason, RegisteredNode, Topic,
    queue_state_key, stream_state_key,
};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionKey, TopicId, TopicName};
use quipu_proto::peer::v1::CreateTopic;
use quipu_replication::AppendError;
use tokio::time::Instant;

use super::Node;
use crate::partitions::TopicPartitions;

/// The time limit for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the first leaders of new partitions. The timeout restarts whenever the next
/// partition has a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of partitions that a topic may have for a describe request to prioritize
/// their elections after a restart. This node would win most elections of a larger one.
const MAX_PREFERRED_ELECTIONS: usize = 32;
/// The time for which partitions count as new.
const MAX_NEW_AGE: Duration = Duration::from_secs(30);

/// A partition, as seen by this node.
#[derive(Clone, Debug)]
pub struct PartitionDescription {
    pub partition: PartitionId,
    pub leader: Option<NodeAddress>,
    pub leader_epoch: LeaderEpoch,
    pub replicas: Box<[NodeId]>,
    /// The replicas that the current reassignment removes.
    pub leaving: Box<[NodeId]>,
    /// The replicas that the current reassignment adds.
    pub joining: Box<[NodeId]>,
    /// The replicas that are unreachable or far behind. Known only if this node is the leader.
    pub lagging: Box<[NodeId]>,
    /// The replicas on nodes that this node does not reach.
    pub offline: Box<[NodeId]>,
    /// `None` if it is unknown.
    pub extent: Option<Extent>,
    /// The replica that will probably lead a new partition.
    pub expected_leader: Option<NodeId>,
    /// The reason why the partition is not served, if there is one.
    pub problem: Option<String>,
}

/// The start, the end and the size of a replica.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub log_start: Offset,
    pub high_watermark: Offset,
    pub size_bytes: u64,
}

/// The cluster, as seen by this node.
#[derive(Clone, Debug)]
pub struct ClusterDescription {
    pub cluster_id: String,
    pub controller: Option<NodeId>,
    pub nodes: Vec<NodeDescription>,
}

/// A node of the cluster.
#[derive(Clone, Debug)]
pub struct NodeDescription {
    pub address: NodeAddress,
    /// The `host:port` of the node's Kafka listener. Empty if it has none.
    pub kafka_address: String,
    pub rack: String,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Whether this node is connected to it.
    pub reached: bool,
    /// Whether this node is connected to it, or at least hears from it.
    pub is_alive: bool,
    /// Whether the node is a voter of the metadata group.
    pub voter: bool,
}

/// The partitions of a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeLoad {
    /// The number of replicas that the metadata assigns to the node.
    pub replicas: u32,
    /// The number of partitions that the node leads, according to the announcements of the nodes.
    pub leaders: u32,
}

impl Node {
    /// Returns all topics, sorted by name, except those that clients cannot use.
    ///
    /// # Errors
    /// Returns an error if the node has not joined a cluster or was removed from it.
    pub fn list_topics(&self) -> Result<Vec<Arc<Topic>>, BrokerError> {
        self.check_member()?;
        if self.metadata.image().cluster_id.is_none() {
            return Err(self.starting_error());
        }
        let shown = |topic: &&Arc<Topic>| !topic.is_hidden();
        // Do not use the metadata image, because it may contain topics that cannot be described
        // yet.
        let known = self.table.snapshot();
        let topics = known.values().map(|entry| &entry.topic);
        let mut topics: Vec<_> = topics.filter(shown).cloned().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// Returns the key of a partition, given the name of its topic.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist.
    pub fn partition_key(&self, topic: &str, partition: u32) -> Result<PartitionKey, BrokerError> {
        let image = self.metadata.image();
        let known = image.topic(&TopicName::new(topic)?);
        let known = known.ok_or_else(|| BrokerError::unknown_topic(topic))?;
        let count = known.assignments.len();
        if partition as usize >= count {
            return Err(BrokerError::new(
                Reason::UnknownPartition,
                format!("topic {topic} has {count} partitions, numbered from 0, not {partition}"),
            ));
        }
        Ok(PartitionKey {
            topic: known.id,
            partition: PartitionId::new(partition),
        })
    }

    /// Returns the name of a topic, or `None` if the topic was deleted.
    pub fn topic_name(&self, topic: TopicId) -> Option<TopicName> {
        let image = self.metadata.image();
        image.topic_by_id(topic).map(|topic| topic.name.clone())
    }

    /// Creates a topic. Waits a limited time until all of its partitions have leaders.
    ///
    /// # Errors
    /// Returns an error if the request is rejected, or if the cluster metadata cannot be changed
    /// now.
    pub async fn create_topic(
        &self,
        new: CreateTopic,
        author: Author<'_>,
    ) -> Result<Arc<Topic>, BrokerError> {
        let topic = self.controller()?.create_topic(new, author).await?;
        self.wait_for_leaders(&topic).await;
        Ok(topic)
    }

    /// Increases the number of partitions of a topic to `partitions`. Waits a limited time until
    /// all partitions have leaders.
    ///
    /// # Errors
    /// Returns an error if the request is rejected, or if the cluster metadata cannot be changed
    /// now.
    pub async fn add_partitions(
        &self,
        name: &str,
        partitions: u32,
        replicas: &[Box<[NodeId]>],
        author: Author<'_>,
    ) -> Result<Arc<Topic>, BrokerError> {
        let topic = self
            .controller()?
            .add_partitions(name, partitions, replicas, author)
            .await?;
        self.wait_for_leaders(&topic).await;
        Ok(topic)
    }

    /// Waits a limited time until all partitions have leaders. Some clients treat a missing leader
    /// as a permanent error instead of retrying.
    pub(super) async fn wait_for_leaders(&self, topic: &Topic) {
        let limit = self.timing.for_election(ELECTION_TIMEOUT);
        let mut deadline = Instant::now() + limit;
        // The partitions up to this number had leaders. They are not checked again, because a topic
        // can have thousands of partitions.
        let mut led = 0;
        // Do not wait if the topic was deleted in the meantime.
        while let Ok(entry) = self.topic(topic.name.as_str()) {
            let partitions = (0..).zip(entry.topic.assignments.iter()).skip(led);
            let newly_led = partitions
                .take_while(|(number, assignment)| {
                    let partition = PartitionId::new(*number);
                    let leader = self
                        .describe_partition(&entry, partition, assignment)
                        .leader;
                    // A leader is known a moment before it serves reads.
                    let serves = || entry.find(partition).is_ok_and(|it| it.is_serving_leader());
                    leader.is_some_and(|it| it.id != self.id || serves())
                })
                .count();
            if newly_led > 0 {
                led += newly_led;
                deadline = Instant::now() + limit;
            }
            // A node that has stopped starts no replica, so it would learn no leader.
            let is_over = Instant::now() >= deadline || self.stop.is_cancelled();
            if led == entry.topic.assignments.len() || is_over {
                return;
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// Returns a topic and the state of its partitions.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn describe_topic(
        &self,
        name: &str,
    ) -> Result<(Arc<Topic>, Vec<PartitionDescription>), BrokerError> {
        let entry = self.topic(name)?;
        let partitions: Vec<_> = (0..)
            .zip(entry.topic.assignments.iter())
            .map(|(number, assignment)| {
                self.describe_partition(&entry, PartitionId::new(number), assignment)
            })
            .collect();
        // A client of a topic with many partitions may need only some of their leaders.
        let leaderless = partitions.iter().filter(|it| it.leader.is_none());
        for running in leaderless.filter_map(|it| entry.find(it.partition).ok()) {
            match partitions.len() <= MAX_PREFERRED_ELECTIONS {
                true => running.partition.request_election(),
                false => running.partition.expect_use(),
            }
        }
        Ok((Arc::clone(&entry.topic), partitions))
    }

    /// Describes a partition. A partition without a quorum has no leader, even if the local replica
    /// still names one.
    fn describe_partition(
        &self,
        entry: &TopicPartitions,
        partition: PartitionId,
        assignment: &Assignment,
    ) -> PartitionDescription {
        let description = self.describe_replica(entry, partition, assignment);
        let topic = entry.topic.id;
        match self.lost_quorum(PartitionKey { topic, partition }) {
            None if description.leader.is_none() && entry.grown_at.elapsed() < MAX_NEW_AGE => {
                // After the loss of a leader, no replica is a likelier successor than another.
                let is_first = self.leaders.leader(entry.topic.key(partition)).is_none();
                let mut replicas = assignment.replicas.iter().copied();
                let preferred = replicas.find(|it| !description.offline.contains(it));
                PartitionDescription {
                    expected_leader: preferred
                        .filter(|_| is_first || description.offline.is_empty()),
                    ..description
                }
            }
            None => description,
            Some(lost) => PartitionDescription {
                leader: None,
                problem: Some(format!("no leader: {lost}")),
                ..description
            },
        }
    }

    fn describe_replica(
        &self,
        entry: &TopicPartitions,
        partition: PartitionId,
        assignment: &Assignment,
    ) -> PartitionDescription {
        let key = PartitionKey {
            topic: entry.topic.id,
            partition,
        };
        let is_alive = |leader: &NodeId| self.is_alive(*leader);
        let (leader, epoch) = match self.leaders.leader(key) {
            Some((leader, epoch)) => (Some(leader).filter(is_alive), epoch),
            None => (None, LeaderEpoch::new(-1)),
        };
        // The state of queues and streams moves after the records, and is part of their move.
        let image = self.metadata.image();
        let states = [queue_state_key(key), stream_state_key(key)];
        let mut states = states.into_iter().filter_map(|it| image.assignment(it));
        let moving = states
            .find(|it| {
                it.is_moving() && !assignment.is_moving() && it.replicas == assignment.replicas
            })
            .unwrap_or(assignment);
        let mut description = PartitionDescription {
            partition,
            leader: leader.and_then(|id| self.node_addresses.address_of(id)),
            leader_epoch: epoch,
            replicas: assignment.replicas.clone(),
            leaving: moving.leaving.clone(),
            joining: moving.joining.clone(),
            lagging: Box::default(),
            offline: assignment
                .replicas
                .iter()
                .copied()
                .filter(|it| !self.node_addresses.is_reachable(*it))
                .collect(),
            extent: None,
            expected_leader: None,
            problem: None,
        };
        let running = match entry.find(partition) {
            Ok(running) => running,
            // The partition is on other nodes.
            Err(error) if error.reason == Reason::NotLeader && leader.is_some() => {
                return description;
            }
            Err(error) => {
                description.problem = Some(error.message);
                return description;
            }
        };
        let replica = &running.partition;
        let restoring = || {
            replica
                .is_restoring()
                .then(|| "the partition is being restored".to_owned())
        };
        if let Some(problem) = replica.repair_status().or_else(restoring) {
            description.problem = Some(problem);
            return description;
        }
        let (leader, epoch) = replica.leader();
        // A restarted replica may not yet have received a message from the leader that the node
        // announced.
        let is_newer = epoch > description.leader_epoch;
        if is_newer || (epoch == description.leader_epoch && leader.is_some()) {
            // A leader without a quorum does not direct clients to itself.
            let followed = |leader: &NodeId| *leader != self.id || replica.has_quorum();
            let leader = leader.filter(is_alive).filter(followed);
            description.leader = leader.and_then(|id| self.node_addresses.address_of(id));
            description.leader_epoch = epoch;
        }
        if replica.is_leader() {
            description.lagging = self.lagging(assignment, replica).into();
        }
        description.extent = Some(Extent {
            log_start: replica.start_offset(),
            size_bytes: replica.size_bytes(),
            high_watermark: *replica.high_watermark().borrow(),
        });
        description
    }

    /// Returns the cluster id, the controller and the nodes.
    pub fn describe_cluster(&self) -> ClusterDescription {
        let image = self.metadata.image();
        let mut nodes: Vec<_> = image
            .nodes
            .iter()
            .map(|(id, node)| self.describe_node(*id, node))
            .collect();
        nodes.sort_by_key(|node| node.address.id);
        ClusterDescription {
            cluster_id: image
                .cluster_id
                .map(|id| id.to_string())
                .unwrap_or_default(),
            controller: self.metadata_leader(),
            nodes,
        }
    }

    fn describe_node(&self, id: NodeId, node: &RegisteredNode) -> NodeDescription {
        let metadata = self.table.replica(METADATA_KEY);
        NodeDescription {
            address: NodeAddress {
                id,
                address: node.address.clone(),
            },
            kafka_address: node.kafka_address.clone(),
            rack: node.rack.clone(),
            draining: node.draining,
            reached: self.node_addresses.is_reachable(id),
            is_alive: self.is_alive(id),
            voter: metadata
                .is_some_and(|partition| partition.members().borrow().voters.contains(&id)),
        }
    }

    /// Counts the partitions of each node.
    pub fn node_loads(&self) -> HashMap<NodeId, NodeLoad> {
        let image = self.metadata.image();
        let mut loads = HashMap::<NodeId, NodeLoad>::new();
        for topic in image.topics().filter(|topic| !topic.is_cluster_metadata()) {
            for (number, assignment) in (0..).zip(topic.assignments.iter()) {
                for node in assignment.replicas.iter().chain(&assignment.leaving) {
                    loads.entry(*node).or_default().replicas += 1;
                }
                let key = PartitionKey {
                    topic: topic.id,
                    partition: PartitionId::new(number),
                };
                if let Some((leader, _)) = self.leaders.leader(key) {
                    loads.entry(leader).or_default().leaders += 1;
                }
            }
        }
        loads
    }

    /// Transfers the leadership of a partition from this node to another replica.
    ///
    /// # Errors
    /// Returns an error if this node is not the leader, or if the other replica cannot take over.
    pub async fn transfer_leader(
        &self,
        topic: &str,
        partition: PartitionId,
        to: NodeId,
        prepare: impl AsyncFnOnce(PartitionKey),
    ) -> Result<(), BrokerError> {
        let found = self.find(topic, partition)?;
        prepare(found.running.partition.key()).await;
        let transferring = found
            .running
            .partition
            .transfer_leader(to, TRANSFER_TIMEOUT);
        transferring.await.map_err(|error| match error {
            AppendError::Refused { reason, .. } => BrokerError::new(
                Reason::InvalidRequest,
                format!("partition {partition} of {topic} was left as it is: {reason}"),
            ),
            error => self.append_error(found.running.partition.key(), error),
        })
    }

    /// Returns the leader of the metadata partition, if it is known.
    pub fn metadata_leader(&self) -> Option<NodeId> {
        self.table.replica(METADATA_KEY)?.leader().0
    }
}
