//! Queue groups.
//!
//! The state of the queue groups of a partition is stored in its *state partition*, which has the
//! same replicas. [`QueueCoordinator`] is the state machine. A [`Runtime`] drives it beside each
//! replica of a state partition. The leader of a partition must also lead its state partition to
//! serve the groups, so the leader of the state partition transfers its leadership to that node.

mod dead_letter;
mod inspect;
mod leadership;
mod messages;
mod pages;
mod partition;
pub(crate) mod scheduled;
mod standalone;
mod upkeep;
mod webhook;
mod wire;

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Weak},
};

use futures::future::{BoxFuture, WeakShared};
use parking_lot::{Mutex, RwLock};
use quipu_coordinator::{
    TopicsView,
    queue::{QueueCoordinator, QueueLimits},
};
use quipu_model::{NodeId, PartitionKey};
use quipu_proto::peer::v1::QueueProgress;
use quipu_storage::io::Clock;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::{
    dead_letter::dead_letter,
    inspect::inspect,
    messages::check_lock_duration,
    pages::{DecodedRecords, record_bytes},
    partition::QueuePartition,
    webhook::webhook_headers,
    wire::decode_pending,
};
use self::{leadership::LeadershipFollower, pages::PageCache, upkeep::Upkeep};
pub use self::{
    messages::{
        Cron, PublishTime, QueueLength, QueueMember, QueueMessage, QueueName, Receipt, Settlement,
    },
    standalone::StandaloneQueues,
    wire::{decode_record, encode_pending, encode_record},
};
use crate::{
    config::BrokerConfig,
    coordinators::Runtime,
    metadata::{Metadata, queue_data_key},
    partitions::{PartitionTable, RunningReplica},
    routing::LeaderTable,
};

/// A data partition, its queue groups, and the token that is cancelled when their replica stops.
type StartedPartition = (PartitionKey, Arc<QueuePartition>, CancellationToken);
/// A request that waits until the progress of a partition differs from this one.
type SharedWait = (QueueProgress, WeakShared<BoxFuture<'static, ()>>);

/// The queue groups whose state is stored on this node.
pub(crate) struct Queues {
    node: NodeId,
    clock: Arc<dyn Clock>,
    table: Arc<PartitionTable>,
    leaders: Arc<LeaderTable>,
    metadata: Arc<Metadata>,
    /// The queue groups of each partition. They exist until the state partition stops.
    partitions: RwLock<HashMap<PartitionKey, Weak<QueuePartition>>>,
    newly_started: Mutex<Vec<StartedPartition>>,
    has_started: Notify,
    /// The runtime requires a view of the topics, but queue coordinators do not use it.
    topics: watch::Sender<Arc<TopicsView>>,
    started: Instant,
    pub(crate) limits: QueueLimits,
    pub(crate) pages: PageCache,
    pub(crate) waits: Mutex<HashMap<PartitionKey, SharedWait>>,
    /// The tasks of push subscriptions.
    pub(crate) push_tasks: TaskTracker,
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
    const TOPIC: &str = "__queue_state";

    pub(crate) fn new(
        config: &BrokerConfig,
        clock: Arc<dyn Clock>,
        table: Arc<PartitionTable>,
        leaders: Arc<LeaderTable>,
        metadata: Arc<Metadata>,
    ) -> Self {
        Self {
            node: config.node_id,
            clock,
            table,
            leaders,
            metadata,
            partitions: RwLock::default(),
            newly_started: Mutex::default(),
            has_started: Notify::new(),
            topics: watch::Sender::default(),
            started: Instant::now(),
            limits: QueueLimits {
                bytes: config.memory_bytes / 4,
                ..QueueLimits::default()
            },
            pages: PageCache::new(config.memory_bytes / 8),

            waits: Mutex::default(),
            push_tasks: TaskTracker::new(),
            push_stop: CancellationToken::new(),
        }
    }

    /// Called when a replica starts. If it stores the state of queue groups, this node serves them
    /// while the replica leads.
    pub(crate) fn on_replica_started(self: &Arc<Self>, running: &RunningReplica) {
        let state = &running.partition;
        let Some(data) = queue_data_key(state.key()) else {
            return;
        };
        let (upkeep, requests) = mpsc::unbounded_channel();
        let partition = Arc::new(QueuePartition::new(
            data,
            Arc::clone(&self.metadata),
            upkeep,
        ));
        let mut partitions = self.partitions.write();
        partitions.retain(|_, known| known.strong_count() > 0);
        partitions.insert(data, Arc::downgrade(&partition));
        drop(partitions);
        self.newly_started
            .lock()
            .push((data, Arc::clone(&partition), running.stopped.clone()));
        self.has_started.notify_one();
        let (metadata, limits) = (Arc::clone(&self.metadata), self.limits.clone());
        let runtime = Runtime {
            node: self.node,
            topic: Self::TOPIC,
            partition: state.clone(),
            stopped: running.stopped.clone(),
            clock: Arc::clone(&self.clock),
            create: Box::new(move || {
                let settings = metadata.image().group_configs.queues();
                QueueCoordinator::new(limits.clone(), settings)
            }),
            handle: Arc::clone(&partition.coordinator),
            topics: self.topics.subscribe(),
            started: self.started,
        };
        let upkeep = Upkeep {
            coordinator: Arc::clone(&partition.coordinator),
            state: state.clone(),
            requests,
        };
        let follower = LeadershipFollower {
            queues: Arc::clone(self),
            state: state.clone(),
            data,
        };
        let stopped = running.stopped.clone();
        runtime.spawn();
        let maintaining = async move {
            tokio::select! {
                () = stopped.cancelled() => {}
                () = upkeep.run() => {}
                () = follower.run() => {}
            }
        };
        state
            .tasks()
            .spawn("upkeep of queues", Box::pin(maintaining));
    }

    /// Returns the queue groups of a partition, if this node has a replica of its state.
    pub(crate) fn partition(&self, data: PartitionKey) -> Option<Arc<QueuePartition>> {
        self.partitions.read().get(&data)?.upgrade()
    }

    /// Returns the partitions whose state this node stores.
    pub(crate) fn keys(&self) -> Vec<PartitionKey> {
        self.partitions.read().keys().copied().collect()
    }

    /// Waits until state partitions have started, and returns each of them once.
    pub(crate) async fn started_partitions(&self) -> Vec<StartedPartition> {
        self.has_started.notified().await;
        std::mem::take(&mut self.newly_started.lock())
    }

    /// Prepares a planned transfer of a partition's leadership: waits up to 2 seconds until Kafka's
    /// share consumers have acknowledged their records.
    pub(crate) async fn drain(&self, data: PartitionKey) {
        if let Some(partition) = self.partition(data) {
            partition.drain().await;
        }
    }
}
