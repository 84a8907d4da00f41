//! The simulated nodes. They run the real storage and replication code, crash, and start again.

mod ends;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::{ClusterClock, api::StandaloneCoordinator};
use quipu_model::{NodeId, PartitionId, PartitionKey, TimestampMs, TopicId};
use quipu_replication::{AppendError, Partition, Replicator, StartMode, Timing};
use quipu_storage::{
    PartitionDamage, Store, UnrecoveredStore,
    io::{Clock, FaultyDisk},
};
use tokio::time::Instant;

use crate::{
    blocking::may_block,
    brokers::{bucket::FaultyBucket, node::Broker},
    clock::{EPOCH_MS, NodeClock},
    copies::CopyRate,
    corruption::Corruption,
    disk::NodeDisk,
    groups,
    invariants::{Invariants, violated},
    mutants::Mutant,
    network::{Link, Network},
    placement::Placement,
    queues::{self, history::History},
    replicas,
    rng::Rng,
    sizes::Sizes,
    trace::{Trace, note},
    transactions,
    transport::SimTransport,
    workers::{DiskLatency, NodeWorkers},
};

/// The time without traffic after which a Raft group quiesces. It is short, so that groups quiesce
/// between faults.
pub(crate) const QUIESCE_AFTER: Duration = Duration::from_secs(2);

/// Each start of a node has another delay, so that replicas fall asleep in any order.
pub(crate) fn sleep_after(random: u64) -> Duration {
    Duration::from_millis(random % 4000)
}

/// Some nodes behave as if they had thousands of replicas, which are idle, busy or both.
pub(crate) fn maybe_crowded(replicator: Replicator, random: u64) -> Replicator {
    let pick = |bits: u32, limits: [usize; 4]| limits[(random >> bits) as usize % 4];
    replicator
        .max_instances(pick(0, [0, usize::MAX / 2, 0, usize::MAX / 2]))
        .max_busy_groups(pick(2, [0, 1, 64, 64]))
        .many_awake_above(pick(4, [0, 200, 200, 200]))
}

/// Smaller than the number of partitions, so that some replicas wait for their turn after a
/// restart.
const MAX_CONCURRENT_ELECTIONS: usize = 2;

/// The size of the cluster and the configuration of its partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterConfig {
    pub(crate) nodes: u64,
    pub(crate) partitions: u32,
    /// The number of replicas of each partition.
    pub(crate) replicas: usize,
    pub(crate) sizes: Sizes,
    pub(crate) compacts: bool,
    /// Whether there is an additional partition for a consumer group.
    pub(crate) groups: bool,
    /// Whether there are additional partitions for queues.
    pub(crate) queues: bool,
    /// Whether there are additional partitions for the coordinators of transactions.
    pub(crate) transactions: bool,
    /// Whether records are deleted by age while clocks are wrong.
    pub(crate) clocks: bool,
    /// Whether the nodes run whole brokers, which create their partitions themselves.
    pub(crate) brokers: bool,
    /// Whether the brokers use the bucket.
    pub(crate) bucket: bool,
}

/// The topic of the simulated producers.
const TOPIC: TopicId = TopicId::from_bytes([7; 16]);
/// The partition that stores the state of the consumer group.
const GROUP_PARTITION: PartitionKey = PartitionKey {
    topic: TopicId::from_bytes([8; 16]),
    partition: PartitionId::new(100),
};

/// The state of the cluster, which all parts of a run share.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<NodeId>,
    /// The keys of all partitions.
    pub(crate) keys: Vec<PartitionKey>,
    pub(crate) network: Network,
    pub(crate) invariants: Invariants,
    pub(crate) trace: Trace,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) placement: Placement,
    pub(crate) corruption: Corruption,
    pub(crate) copy_rate: Arc<CopyRate>,
    pub(crate) sizes: Sizes,
    pub(crate) queue_history: Arc<Mutex<History>>,
    /// Whether the producers' topic is compacted.
    compacts: bool,
    /// Whether retention goes by the age of records instead of their number.
    pub(crate) deletes_by_age: bool,
    producer_clock: Arc<NodeClock>,
    runs_brokers: bool,
    pub(crate) bucket: FaultyBucket,
    pub(crate) uses_bucket: bool,
    /// The memory of each broker, if it has a greedy client.
    pub(crate) greedy_memory: Option<usize>,
    /// The notes of a forced recovery, for the brokers that start.
    pub(crate) notes: Arc<Mutex<Option<quipu_broker::assembly::DirectoryNotes>>>,
    /// Whether faults may set clocks wrong.
    pub(crate) steps_clocks: Arc<AtomicBool>,
    /// Whether all producers are paused.
    pub(crate) quiet: Arc<AtomicBool>,
    states: Arc<Mutex<BTreeMap<NodeId, Node>>>,
    /// The nodes that the end of a fault does not start.
    switched_off: Arc<Mutex<BTreeSet<NodeId>>>,
    rng: Arc<Mutex<Rng>>,
}

#[derive(Debug)]
struct Node {
    faulty_disk: FaultyDisk,
    clock: Arc<NodeClock>,
    /// Compares the node's clock with those of the other nodes, if enabled. It is reset at each
    /// start.
    cluster_clock: Option<Arc<ClusterClock>>,
    /// The number of times that the node has started.
    boot: u64,
    status: NodeStatus,
}

impl Node {
    fn clock(&self) -> Arc<dyn Clock> {
        match &self.cluster_clock {
            Some(clock) => Arc::clone(clock) as _,
            None => Arc::clone(&self.clock) as _,
        }
    }
}

#[derive(Clone, Debug)]
enum NodeStatus {
    Down,
    Starting,
    Running(Box<RunningNode>),
}

/// A running node.
#[derive(Clone, Debug)]
pub(crate) struct RunningNode {
    pub(crate) disk: NodeDisk,
    pub(crate) store: Arc<Store>,
    pub(crate) disk_latency: Arc<DiskLatency>,
    pub(crate) replicator: Replicator,
    /// The running replicas.
    pub(crate) replicas: Replicas,
    pub(crate) broker: Option<Arc<Broker>>,
    /// The group coordinator, if the node has a replica of its partition.
    pub(crate) groups: Arc<Mutex<Option<Arc<StandaloneCoordinator>>>>,
    /// The queue coordinator, if the node has a replica of its partition.
    pub(crate) queues: Arc<Mutex<Option<Arc<queues::Coordinator>>>>,
    pub(crate) transactions: Arc<Mutex<transactions::Coordinators>>,
}

pub(crate) type Replicas = Arc<Mutex<BTreeMap<PartitionKey, Partition>>>;

impl RunningNode {
    fn replicas(&self) -> Vec<Partition> {
        self.replicas.lock().values().cloned().collect()
    }
}

/// The way in which a node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashKind {
    /// Unsynced data can be lost.
    PowerLoss,
    /// Only the process ends. The operating system keeps all written data.
    Kill,
}

impl Cluster {
    pub(crate) fn new(
        seed: u64,
        config: ClusterConfig,
        trace: Trace,
        mutant: Option<Mutant>,
    ) -> Self {
        let nodes: Vec<NodeId> = (1..=config.nodes).map(NodeId::new).collect();
        let keys = (0..config.partitions).map(PartitionId::new);
        let keys = keys.map(|partition| PartitionKey {
            topic: TOPIC,
            partition,
        });
        let keys: Vec<PartitionKey> = keys
            .chain(config.groups.then_some(GROUP_PARTITION))
            .chain(queues::PARTITIONS.into_iter().filter(|_| config.queues))
            .chain(
                transactions::PARTITIONS
                    .into_iter()
                    .filter(|_| config.transactions),
            )
            .collect();
        let start = Instant::now();
        let states = nodes.iter().map(|node| {
            let state = Node {
                faulty_disk: FaultyDisk::new(Rng::stream(seed, 100 + node.get()).next()),
                clock: Arc::new(NodeClock::new(start)),
                cluster_clock: None,
                boot: 0,
                status: NodeStatus::Down,
            };
            (*node, state)
        });
        let invariants = Invariants::new(trace.clone(), config.compacts);
        Self {
            states: Arc::new(Mutex::new(states.collect())),
            placement: Placement::new(&nodes, &keys, config.replicas),
            corruption: Corruption::default(),
            copy_rate: Arc::default(),
            sizes: config.sizes,
            queue_history: Arc::new(Mutex::new(History::new(Rng::stream(seed, 80_001)))),
            compacts: config.compacts,
            deletes_by_age: config.clocks,
            producer_clock: Arc::new(NodeClock::new(start)),
            runs_brokers: config.brokers,
            notes: Arc::default(),
            steps_clocks: Arc::new(AtomicBool::new(true)),
            quiet: Arc::default(),
            switched_off: Arc::default(),
            keys,
            nodes,
            network: Network::new(Rng::stream(seed, 1)),
            bucket: FaultyBucket::new(Rng::stream(seed, 5), invariants.clone()),
            uses_bucket: config.bucket,
            greedy_memory: crate::brokers::greedy::draw_memory(seed)
                .filter(|_| !config.bucket && mutant.is_none()),
            invariants,
            trace,
            mutant,
            rng: Arc::new(Mutex::new(Rng::stream(seed, 2))),
        }
    }

    /// Returns stopped nodes with a snapshot of all disks. They share only the bucket with these.
    pub(crate) fn copy(&self) -> Self {
        let snapshot = |(node, state): (&NodeId, &Node)| {
            let faulty_disk = state.faulty_disk.fork(self.random_u64());
            faulty_disk.crash();
            faulty_disk.set_capacity(u64::MAX);
            let state = Node {
                faulty_disk,
                clock: Arc::clone(&self.producer_clock),
                cluster_clock: None,
                boot: state.boot,
                status: NodeStatus::Down,
            };
            (*node, state)
        };
        let (states, trace) = (
            self.states.lock().iter().map(snapshot).collect(),
            Trace::new(false),
        );
        Self {
            states: Arc::new(Mutex::new(states)),
            switched_off: Arc::default(),
            network: Network::new(Rng::new(self.random_u64())),
            notes: Arc::new(Mutex::new(self.notes.lock().clone())),
            bucket: self.bucket.for_copy(),
            invariants: Invariants::new(trace.clone(), self.compacts),
            trace,
            ..self.clone()
        }
    }

    fn random_u64(&self) -> u64 {
        self.rng.lock().next()
    }

    pub(crate) fn up(&self, node: NodeId) -> Option<RunningNode> {
        match &self.states.lock().get(&node)?.status {
            NodeStatus::Running(up) => Some((**up).clone()),
            NodeStatus::Down | NodeStatus::Starting => None,
        }
    }

    pub(crate) fn timing(&self, node: NodeId) -> Option<Arc<Timing>> {
        match &self.states.lock().get(&node)?.status {
            NodeStatus::Running(up) => Some(Arc::clone(up.replicator.timing())),
            NodeStatus::Down | NodeStatus::Starting => None,
        }
    }

    /// Returns the current disk of a node.
    pub(crate) fn faulty_disk(&self, node: NodeId) -> Option<FaultyDisk> {
        Some(self.states.lock().get(&node)?.faulty_disk.clone())
    }

    pub(crate) fn broker(&self, node: NodeId) -> Option<Arc<Broker>> {
        self.up(node)?.broker
    }

    pub(crate) fn all_up(&self) -> bool {
        self.nodes.iter().all(|node| self.up(*node).is_some())
    }

    /// Returns whether operators and group members should do nothing now. While the producers are
    /// paused, this is true in 90 % of all cases.
    pub(crate) fn stays_idle(&self, rng: &mut Rng) -> bool {
        self.quiet.load(Ordering::Relaxed) && rng.per_mille(900)
    }

    /// Returns the partitions that producers write to.
    pub(crate) fn producer_partitions(&self) -> impl Iterator<Item = PartitionKey> + use<'_> {
        self.keys.iter().copied().filter(|key| key.topic == TOPIC)
    }

    pub(crate) fn is_compacted(&self, key: PartitionKey) -> bool {
        self.compacts || key == GROUP_PARTITION || transactions::PARTITIONS.contains(&key)
    }

    /// Returns the group coordinator of a node.
    pub(crate) fn groups(&self, node: NodeId) -> Option<Arc<StandaloneCoordinator>> {
        self.up(node)?.groups.lock().clone()
    }

    /// Stops the coordinator that runs beside a replica, if there is one.
    pub(crate) fn stop_coordinator(&self, up: &RunningNode, key: PartitionKey) {
        if key == GROUP_PARTITION {
            up.groups.lock().take();
        } else if key == queues::STATE_PARTITION {
            up.queues.lock().take();
        } else {
            up.transactions.lock().stop(key);
        }
    }

    pub(crate) fn clock(&self, node: NodeId) -> Option<Arc<dyn Clock>> {
        Some(self.states.lock().get(&node)?.clock())
    }

    pub(crate) fn cluster_clock(&self, node: NodeId) -> Option<Arc<ClusterClock>> {
        self.states.lock().get(&node)?.cluster_clock.clone()
    }

    /// Returns a node's time of day, even if it differs from the majority's.
    pub(crate) fn own_time(&self, node: NodeId) -> Option<TimestampMs> {
        Some(self.states.lock().get(&node)?.clock.now())
    }

    pub(crate) fn true_time(&self) -> TimestampMs {
        self.producer_clock.now()
    }

    /// Returns the timestamp of a new record.
    pub(crate) fn record_timestamp(&self) -> TimestampMs {
        match self.deletes_by_age {
            true => self.true_time(),
            false => TimestampMs::new(EPOCH_MS),
        }
    }

    pub(crate) fn set_clock_skew(&self, node: NodeId, skew_ms: i64) {
        if let Some(state) = self.states.lock().get(&node) {
            state.clock.set_skew(skew_ms);
        }
    }

    /// Removes the capacity limit of a node's disk, whether or not the node is running.
    pub(crate) fn free_disk_space(&self, node: NodeId) {
        if let Some(faulty_disk) = self.faulty_disk(node) {
            faulty_disk.set_capacity(u64::MAX);
        }
    }

    /// Starts a node if it is down.
    pub(crate) async fn start(&self, node: NodeId) {
        let Some((boot, faulty_disk, clock)) = self.begin(node) else {
            return;
        };
        note!(self.trace, "node {node} starts, boot {boot}");
        let disk = NodeDisk::new(faulty_disk.clone(), self.random_u64(), self.mutant);
        let disk_latency = Arc::new(DiskLatency::new(Rng::new(self.random_u64())));
        let mut workers = NodeWorkers::new(Arc::clone(&disk_latency), faulty_disk);
        workers.mutant = self.mutant;
        let opened = may_block(|| {
            UnrecoveredStore::open(Arc::new(disk.clone()), clock, self.sizes.store_config())
                .and_then(|store| store.with_workers(Arc::new(workers)).recover())
        });
        let expected = |damage: &PartitionDamage| self.corruption.corrupted(node, damage.key);
        let store = match opened {
            Ok((store, report)) if report.damaged.iter().all(expected) => Arc::new(store),
            Ok((_, report)) => return self.report_failed_start(node, &report.damaged),
            Err(error) => return self.report_failed_start(node, &error),
        };
        self.network.join(node, boot);
        let transport = SimTransport {
            node,
            boot,
            cluster: Arc::new(self.clone()),
        };
        let replicator = Replicator::new(node, Arc::clone(&store), Arc::new(transport))
            .quiesce_after(self.quiesce_after())
            .sleep_after(sleep_after(self.random_u64()));
        let mut up = RunningNode {
            broker: None,
            disk,
            store,
            disk_latency,
            replicator: maybe_crowded(replicator, self.random_u64())
                .max_concurrent_elections(MAX_CONCURRENT_ELECTIONS)
                .catch_up_threshold_bytes(self.sizes.catch_up_threshold_bytes()),
            replicas: Replicas::default(),
            groups: Arc::default(),
            queues: Arc::default(),
            transactions: Arc::default(),
        };
        if let Some(clock) = self.cluster_clock(node).filter(|_| self.runs_brokers) {
            let own = Link {
                network: self.network.clone(),
                from: node,
                boot,
                to: node,
            };
            match Broker::start(
                self,
                own,
                (Arc::clone(&up.store), Arc::new(up.disk.clone())),
                clock,
                up.replicator.clone(),
            ) {
                Ok(broker) => up.broker = Some(broker),
                Err(error) => return self.report_failed_start(node, &error),
            }
        }
        for key in &self.keys {
            // On a full disk, creating a new replica fails. `replicas::reconcile` retries it.
            let is_new = up.store.partition(*key).is_none();
            match self.start_replica(node, &up, *key).await {
                Err(error) if !is_new => return self.report_failed_start(node, &error),
                _ => {}
            }
        }
        if let Some(state) = self.states.lock().get_mut(&node) {
            state.status = NodeStatus::Running(Box::new(up.clone()));
        }
        if self.mutant == Some(Mutant::LosesSyncs) {
            up.disk.ignore_syncs();
        }
        note!(self.trace, "node {node} is up");
        let rng = Rng::new(self.random_u64());
        tokio::spawn(replicas::reconcile(self.clone(), node, up.clone(), rng));
        tokio::spawn(self.clone().watch(node, up));
    }

    fn begin(&self, node: NodeId) -> Option<(u64, FaultyDisk, Arc<dyn Clock>)> {
        let mut states = self.states.lock();
        let state = states.get_mut(&node)?;
        if !matches!(state.status, NodeStatus::Down) || self.switched_off.lock().contains(&node) {
            return None;
        }
        state.status = NodeStatus::Starting;
        state.boot += 1;
        if self.runs_brokers || self.deletes_by_age && self.mutant != Some(Mutant::TrustsOwnClock) {
            let own = Arc::clone(&state.clock);
            state.cluster_clock = Some(Arc::new(ClusterClock::new(own)));
        }
        if self.mutant == Some(Mutant::LosesDisk) && state.boot > 1 {
            state.faulty_disk = FaultyDisk::new(state.boot);
        }
        Some((state.boot, state.faulty_disk.clone(), state.clock()))
    }

    fn report_failed_start(&self, node: NodeId, why: &dyn std::fmt::Debug) {
        let detail = format!("node {node} cannot start: {why:?}");
        self.invariants.note(violated("recovery", detail));
    }

    /// Returns the time without traffic after which a group quiesces.
    fn quiesce_after(&self) -> Duration {
        match self.mutant {
            Some(Mutant::NeverQuiesces) => Duration::from_secs(24 * 3600),
            _ => QUIESCE_AFTER,
        }
    }

    /// Starts a replica if the node has one according to the metadata that it knows.
    pub(crate) async fn start_replica(
        &self,
        node: NodeId,
        up: &RunningNode,
        key: PartitionKey,
    ) -> Result<(), AppendError> {
        let assignment = self.placement.known_by(node, key);
        let Some(assignment) = assignment.filter(|known| known.holds(node)) else {
            return Ok(());
        };
        let origin = match self.mutant {
            _ if assignment.initial_voters.contains(&node) => {
                StartMode::Bootstrap(&assignment.initial_voters)
            }
            Some(Mutant::ForgetsRemoval) => StartMode::Join(None),
            // The leader sends the node everything else about the group.
            _ => StartMode::Join(assignment.stable_membership),
        };
        self.invariants.replica_added(node, key);
        let config = (self.sizes).topic_config(self.is_compacted(key), self.random_u64());
        let starting = up.replicator.start(key, origin, config);
        let partition = starting.await?;
        if key == GROUP_PARTITION {
            *up.groups.lock() = groups::serve(self, node, &partition);
        } else if key == queues::STATE_PARTITION {
            *up.queues.lock() = queues::Coordinator::start(self, node, &partition);
        } else if transactions::PARTITIONS.contains(&key) {
            up.transactions.lock().start(self, node, &partition);
        }
        self.network.serve(node, partition.clone());
        up.replicas.lock().insert(key, partition);
        Ok(())
    }

    /// Returns the index of a node's last entry of a partition, or `None` if the node is down.
    pub(crate) fn last_index(&self, node: NodeId, key: PartitionKey) -> Option<u64> {
        let log = self.up(node)?.store.partition(key);
        let last = log.and_then(|log| log.state().last);
        Some(last.map_or(0, |last| last.index.get()))
    }

    /// Returns a replica that considers itself the leader of a partition.
    pub(crate) fn leader(&self, key: PartitionKey) -> Option<(NodeId, Partition)> {
        let nodes = self.nodes.iter();
        nodes
            .filter_map(|node| Some((*node, self.network.partition(*node, key)?)))
            .find(|(_, partition)| partition.is_leader())
    }

    /// Returns the running nodes.
    pub(crate) fn running(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes.iter().copied();
        nodes.filter(|node| self.up(*node).is_some()).collect()
    }

    /// Describes the state of a partition's replicas for the report of a violation.
    pub(crate) fn describe(&self, key: PartitionKey) -> String {
        let mut all = Vec::new();
        for node in &self.nodes {
            all.push(match self.network.partition(*node, key) {
                None => format!("node {node} none"),
                Some(partition) => {
                    let high_watermark = *partition.high_watermark().borrow();
                    let (leader, epoch) = partition.leader();
                    let start = partition.start_offset();
                    let members = partition.members().borrow().clone();
                    format!(
                        "node {node} from {start} to {high_watermark}, term {epoch}, leader {leader:?}, {members:?}"
                    )
                }
            });
        }
        all.push(format!("wanted: {:?}", self.placement.latest(key)));
        all.join("; ")
    }
}
