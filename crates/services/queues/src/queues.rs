//! The queue groups whose state is stored on this node.

use std::{
    collections::HashMap,
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
};

use futures::{
    channel::mpsc,
    future::{BoxFuture, WeakShared},
};
use parking_lot::{Mutex, RwLock};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use quipu_coordinator::queue::{QueueCoordinator, QueueLimits};
use quipu_metadata::queue_data_key;
use quipu_model::PartitionKey;
use quipu_node::{
    Appender, Fetcher, Lanes, LeadershipFollower, Node, RunningReplica, Runtime, Writer,
};
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    consumers::QueueConsumers, messages::QueueProgress, pages::PageCache,
    partition::QueuePartition, push_failures::PushFailures, router::LetterRouter, upkeep::Upkeep,
};

/// A data partition, its queue groups, and the replica of their state.
type StartedPartition = (PartitionKey, Arc<QueuePartition>, RunningReplica);
/// A request that waits until the progress of a partition differs from this one.
type SharedWait = (QueueProgress, WeakShared<BoxFuture<'static, ()>>);

/// The queue groups whose state is stored on this node.
pub struct Queues {
    pub node: Arc<Node>,
    pub appender: Arc<Appender>,
    pub fetcher: Arc<Fetcher>,
    pub writer: Arc<Writer>,
    pub(crate) lanes: Lanes<Self>,
    /// The CA that webhooks trust in addition to those of the system.
    pub cluster_ca: Option<PathBuf>,
    /// The queue groups of each partition. They exist until the state partition stops.
    partitions: RwLock<HashMap<PartitionKey, Weak<QueuePartition>>>,
    newly_started: Mutex<Vec<StartedPartition>>,
    has_started: Notify,
    pub limits: QueueLimits,
    pub pages: PageCache,
    pub consumers: QueueConsumers,
    pub(crate) router: OnceLock<Weak<dyn LetterRouter>>,
    pub waits: Mutex<HashMap<PartitionKey, SharedWait>>,
    pub(crate) discarded_schedules: Counter,
    /// The tasks of push subscriptions.
    pub(crate) push_tasks: TaskTracker,
    pub(crate) push_failures: Mutex<Vec<Arc<PushFailures>>>,
    /// Cancelled when push subscriptions must take no more messages.
    pub(crate) push_stop: CancellationToken,
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}

impl Queues {
    /// The name of the state topics in log messages.
    pub(crate) const TOPIC: &str = "__queue_state";

    pub fn new(
        appender: Arc<Appender>,
        fetcher: Arc<Fetcher>,
        writer: &Arc<Writer>,
        memory_bytes: usize,
        cluster_ca: Option<PathBuf>,
        registry: &mut Registry,
    ) -> Self {
        let discarded_schedules: Counter = Counter::default();
        registry.register(
            "schedules_discarded",
            "Periodic and one-time schedules that were deleted with their topic",
            discarded_schedules.clone(),
        );
        Self {
            node: Arc::clone(&appender.node),
            lanes: Lanes::new(writer),
            writer: Arc::clone(writer),
            pages: PageCache::new(memory_bytes / 8, fetcher.node.decompression.clone()),
            appender,
            fetcher,
            cluster_ca,
            partitions: RwLock::default(),
            newly_started: Mutex::default(),
            has_started: Notify::new(),
            limits: QueueLimits::new(memory_bytes / 4),
            consumers: QueueConsumers::default(),
            router: OnceLock::new(),
            waits: Mutex::default(),
            discarded_schedules,
            push_tasks: TaskTracker::new(),
            push_failures: Mutex::default(),
            push_stop: CancellationToken::new(),
        }
    }

    /// Called when a replica starts. If it stores the state of queue groups, this node serves them
    /// while the replica leads.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        let state = &running.partition;
        let Some(data) = queue_data_key(state.key()) else {
            return;
        };
        let (upkeep, requests) = mpsc::unbounded();
        let partition = Arc::new(QueuePartition::new(
            data,
            Arc::clone(&self.node.metadata),
            upkeep,
        ));
        let mut partitions = self.partitions.write();
        if partitions.len() == partitions.capacity() {
            partitions.retain(|_, known| known.strong_count() > 0);
        }
        partitions.insert(data, Arc::downgrade(&partition));
        drop(partitions);
        self.newly_started
            .lock()
            .push((data, Arc::clone(&partition), running.clone()));
        self.has_started.notify_one();
        let (metadata, limits) = (Arc::clone(&self.node.metadata), self.limits.clone());
        let create = move || {
            let settings = metadata.image().group_configs.queues();
            QueueCoordinator::new(limits.clone(), settings)
        };
        let host = self.node.id_and_clock();
        Runtime::new(host, Self::TOPIC, running, &partition.coordinator, create).spawn();
        let upkeep = Upkeep {
            coordinator: Arc::clone(&partition.coordinator),
            state: state.clone(),
            requests,
        };
        running.start_job("upkeep of queues", upkeep);
        LeadershipFollower::start(&self.node, running, data);
    }

    /// Returns the queue groups of a partition, if this node has a replica of its state.
    pub fn partition(&self, data: PartitionKey) -> Option<Arc<QueuePartition>> {
        self.partitions.read().get(&data)?.upgrade()
    }

    /// Returns the partitions whose state this node stores.
    pub fn keys(&self) -> Vec<PartitionKey> {
        self.partitions.read().keys().copied().collect()
    }

    /// Waits until state partitions have started, and returns each of them once.
    pub(crate) async fn started_partitions(&self) -> Vec<StartedPartition> {
        self.has_started.notified().await;
        std::mem::take(&mut self.newly_started.lock())
    }

    /// Prepares a planned transfer of a partition's leadership: waits up to 2 seconds until Kafka's
    /// share consumers have acknowledged their records.
    pub async fn drain(&self, data: PartitionKey) {
        if let Some(partition) = self.partition(data) {
            partition.drain().await;
        }
    }
}
