//! The table of all partitions and of this node's replicas. A lookup takes one hash and no lock.

mod reconcile;

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quipu_metadata::{Assignment, BrokerError, METADATA_KEY, Reason, Topic};
use quipu_model::{NodeId, PartitionId, PartitionKey, TopicId};
use quipu_replication::Partition;
use tokio_util::sync::CancellationToken;

use crate::{read_starts::ReadStarts, traffic::TrafficCounters};

pub use self::reconcile::{Reconciler, ReplicaListener};

/// A running replica.
#[derive(Clone, Debug)]
pub struct RunningReplica {
    pub partition: Partition,
    /// Cancelled when the replica is removed or the node stops.
    pub stopped: CancellationToken,
}

impl RunningReplica {
    pub fn new(partition: Partition) -> Self {
        let stopped = CancellationToken::new();
        Self { partition, stopped }
    }

    /// Returns whether the replica leads and knows all committed records.
    pub fn is_serving_leader(&self) -> bool {
        self.partition.leadership().borrow().ready
    }
}

/// The progress of a replica's start.
#[derive(Debug, Default)]
struct StartState {
    running: OnceLock<RunningReplica>,
    /// The error of the last failed attempt. The start is retried.
    failure: Mutex<Option<BrokerError>>,
}

/// The location of a partition, relative to this node.
#[derive(Clone, Debug)]
enum ReplicaLocation {
    /// The partition has a replica on this node. Successive entries of a topic share the state, so
    /// the replicas continue when the topic changes.
    Local(Arc<StartState>),
    Remote,
}

impl ReplicaLocation {
    fn new(topic: &Topic, assignment: &Assignment, node: NodeId) -> Self {
        if topic.is_cluster_metadata() || assignment.holds(node) {
            Self::Local(Arc::default())
        } else {
            Self::Remote
        }
    }

    fn running(&self) -> Option<&RunningReplica> {
        match self {
            Self::Local(start) => start.running.get(),
            Self::Remote => None,
        }
    }
}

/// A topic with its replicas on this node.
#[derive(Clone, Debug)]
pub struct TopicPartitions {
    pub topic: Arc<Topic>,
    /// Successive entries of a topic share the counters.
    pub traffic: Arc<TrafficCounters>,
    pub read_starts: Arc<ReadStarts>,
    /// The location of each partition, by partition number.
    locations: Box<[ReplicaLocation]>,
}

impl TopicPartitions {
    /// Creates the entry of a topic. It takes over the replicas of the previous entry.
    fn new(topic: Arc<Topic>, before: Option<&Self>, node: NodeId) -> Self {
        let locations = topic.assignments.iter().enumerate();
        let locations = locations
            .map(|(number, assignment)| {
                let old = before.and_then(|entry| entry.locations.get(number));
                match (ReplicaLocation::new(&topic, assignment, node), old) {
                    (ReplicaLocation::Local(_), Some(ReplicaLocation::Local(start))) => {
                        ReplicaLocation::Local(Arc::clone(start))
                    }
                    (location, _) => location,
                }
            })
            .collect();
        let traffic = before.map_or_else(Arc::default, |entry| Arc::clone(&entry.traffic));
        Self {
            topic,
            traffic,
            read_starts: before.map_or_else(Arc::default, |it| Arc::clone(&it.read_starts)),
            locations,
        }
    }

    fn key(&self, number: u32) -> PartitionKey {
        PartitionKey {
            topic: self.topic.id,
            partition: PartitionId::new(number),
        }
    }

    /// Returns the local replica of a partition.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, if it is on other nodes, or if its replica
    /// has not started.
    pub fn find(&self, partition: PartitionId) -> Result<&RunningReplica, BrokerError> {
        let location = usize::try_from(partition.get())
            .ok()
            .and_then(|index| self.locations.get(index))
            .ok_or_else(|| {
                BrokerError::new(
                    Reason::UnknownPartition,
                    format!(
                        "topic {} has partitions 0 to {}, not {partition}",
                        self.topic.name,
                        self.locations.len().saturating_sub(1)
                    ),
                )
            })?;
        let elsewhere = |what: &str| {
            let message = format!("partition {partition} of {} {what}", self.topic.name);
            BrokerError::new(Reason::NotLeader, message)
        };
        match location {
            ReplicaLocation::Remote => Err(elsewhere(
                "is on other nodes: send the request to its leader",
            )),
            ReplicaLocation::Local(start) => {
                start
                    .running
                    .get()
                    .ok_or_else(|| match &*start.failure.lock() {
                        Some(error) => elsewhere(&format!("could not start yet: {error}")),
                        None => elsewhere("is starting: retry shortly"),
                    })
            }
        }
    }

    /// Stores the result of an attempt to start a replica.
    pub fn started(&self, partition: PartitionId, result: Result<RunningReplica, BrokerError>) {
        if let Some(ReplicaLocation::Local(start)) = self.locations.get(partition.get() as usize) {
            match result {
                // If a replica is already stored, keep it.
                Ok(running) => drop(start.running.set(running)),
                Err(error) => *start.failure.lock() = Some(error),
            }
        }
    }

    /// Returns the partitions whose local replica has not started yet.
    pub(crate) fn unstarted(&self) -> impl Iterator<Item = PartitionKey> + '_ {
        self.local_replicas()
            .filter(|(_, start)| start.running.get().is_none())
            .map(|(key, _)| key)
    }

    /// Returns the number of local replicas without an attempt to start them.
    pub fn not_attempted(&self) -> usize {
        let not_attempted =
            |start: &StartState| start.running.get().is_none() && start.failure.lock().is_none();
        self.local_replicas()
            .filter(|(_, start)| not_attempted(start))
            .count()
    }

    fn local_replicas(&self) -> impl Iterator<Item = (PartitionKey, &StartState)> + '_ {
        let locations = (0..).zip(&self.locations);
        locations.filter_map(move |(number, location)| match location {
            ReplicaLocation::Local(start) => Some((self.key(number), &**start)),
            ReplicaLocation::Remote => None,
        })
    }

    /// Returns the partitions whose local replica failed to start, with the error.
    pub fn failed(&self) -> impl Iterator<Item = (PartitionId, BrokerError)> {
        self.local_replicas()
            .filter(|(_, start)| start.running.get().is_none())
            .filter_map(|(key, start)| Some((key.partition, start.failure.lock().clone()?)))
    }

    /// Returns the running replicas.
    pub fn running(&self) -> impl Iterator<Item = &RunningReplica> {
        self.locations.iter().filter_map(ReplicaLocation::running)
    }

    /// Returns the partitions that this node leads, in ascending order.
    pub fn led(&self) -> impl Iterator<Item = &Partition> {
        let led = self.running().filter(|it| it.is_serving_leader());
        led.map(|running| &running.partition)
    }

    /// Returns the running replicas with the assignments of their partitions.
    pub fn assigned(&self) -> impl Iterator<Item = (&Assignment, &RunningReplica)> {
        let locations = self.topic.assignments.iter().zip(&self.locations);
        locations.filter_map(|(assignment, location)| Some((assignment, location.running()?)))
    }

    /// Returns the replicas that are not in the next entry of the topic.
    fn removed(&self, next: Option<&Self>) -> impl Iterator<Item = RemovedReplica> {
        let locations = (0..).zip(&self.locations);
        locations.filter_map(move |(number, location)| {
            let kept = next.and_then(|next| next.locations.get(number as usize));
            match (location, kept) {
                (ReplicaLocation::Local(_), Some(ReplicaLocation::Local(_)))
                | (ReplicaLocation::Remote, _) => None,
                (ReplicaLocation::Local(_), _) => Some(RemovedReplica {
                    key: self.key(number),
                    running: location.running().cloned(),
                }),
            }
        })
    }
}

/// A replica that must be removed from this node.
#[derive(Debug)]
pub struct RemovedReplica {
    pub key: PartitionKey,
    /// `None` if the replica did not start.
    pub running: Option<RunningReplica>,
}

/// A snapshot of all topics.
#[derive(Debug, Default)]
pub struct Topics {
    by_name: HashMap<Box<str>, Arc<TopicPartitions>>,
    by_id: HashMap<TopicId, Arc<TopicPartitions>>,
}

impl Topics {
    pub fn values(&self) -> impl Iterator<Item = &Arc<TopicPartitions>> {
        self.by_id.values()
    }

    pub fn get(&self, topic: TopicId) -> Option<&Arc<TopicPartitions>> {
        self.by_id.get(&topic)
    }
}

impl FromIterator<Arc<TopicPartitions>> for Topics {
    fn from_iter<I: IntoIterator<Item = Arc<TopicPartitions>>>(entries: I) -> Self {
        let mut topics = Self::default();
        for entry in entries {
            let name = Box::from(entry.topic.name.as_str());
            topics.by_name.insert(name, Arc::clone(&entry));
            topics.by_id.insert(entry.topic.id, entry);
        }
        topics
    }
}

/// The changes that [`PartitionTable::replace`] made.
#[derive(Debug)]
pub struct TableChanges {
    /// The replicas that were removed from the table.
    pub removed: Vec<RemovedReplica>,
    /// The entries whose topic has changed.
    pub(crate) altered: Vec<Arc<TopicPartitions>>,
}

/// All topics, with the replicas of this node.
#[derive(Debug)]
pub struct PartitionTable {
    node: NodeId,
    topics: ArcSwap<Topics>,
    replace_lock: Mutex<()>,
}

impl PartitionTable {
    /// Creates an empty table for node `node`.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            topics: ArcSwap::default(),
            replace_lock: Mutex::new(()),
        }
    }

    /// Returns a topic by name.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist.
    pub fn topic(&self, name: &str) -> Result<Arc<TopicPartitions>, BrokerError> {
        self.topics
            .load()
            .by_name
            .get(name)
            .cloned()
            .ok_or_else(|| BrokerError::unknown_topic(name))
    }

    /// Returns a snapshot of all topics.
    pub fn snapshot(&self) -> Arc<Topics> {
        self.topics.load_full()
    }

    /// Returns the running local replica of a partition.
    pub fn replica(&self, key: PartitionKey) -> Option<Partition> {
        let topics = self.topics.load();
        let location = topics
            .by_id
            .get(&key.topic)?
            .locations
            .get(key.partition.get() as usize)?;
        Some(location.running()?.partition.clone())
    }

    /// Returns the end of each running replica of a topic, with its uncommitted records.
    pub fn log_ends(&self, topic: TopicId) -> HashMap<u32, u64> {
        let topics = self.snapshot();
        let running = topics.get(topic).into_iter().flat_map(|it| it.running());
        let logs = running.map(|it| &it.partition);
        logs.map(|it| (it.key().partition.get(), it.end_offset().get()))
            .collect()
    }

    /// Replaces the topics in the table by `wanted`. Replicas that are in both stay.
    pub fn replace(&self, wanted: impl Iterator<Item = Arc<Topic>>) -> TableChanges {
        let _guard = self.replace_lock.lock();
        let before = self.topics.load_full();
        let mut altered = Vec::new();
        let after: Topics = wanted
            .map(|topic| match before.by_id.get(&topic.id) {
                Some(old) if Arc::ptr_eq(&old.topic, &topic) => Arc::clone(old),
                Some(old) => {
                    let entry = Arc::new(TopicPartitions::new(topic, Some(old), self.node));
                    altered.push(Arc::clone(&entry));
                    entry
                }
                None => Arc::new(TopicPartitions::new(topic, None, self.node)),
            })
            .collect();
        let next = |old: &TopicPartitions| after.by_id.get(&old.topic.id).map(|next| &**next);
        let removed = before
            .values()
            .flat_map(|old| old.removed(next(old)))
            .collect();
        self.topics.store(Arc::new(after));
        TableChanges { removed, altered }
    }
}

/// Stops all partitions. The metadata partition is the last.
pub async fn stop_partitions(table: &PartitionTable) {
    let topics = table.snapshot();
    let running = |metadata: bool| {
        topics
            .values()
            .filter(move |topic| (topic.topic.id == METADATA_KEY.topic) == metadata)
            .flat_map(|topic| topic.running())
            .map(|running| running.partition.shutdown())
    };
    futures::future::join_all(running(false)).await;
    futures::future::join_all(running(true)).await;
}
