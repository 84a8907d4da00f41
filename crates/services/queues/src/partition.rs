//! The handle of the queue groups of one partition.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::channel::mpsc;
use parking_lot::Mutex;
use quipu_coordinator::{
    Now,
    group::GroupId,
    queue::{Effects, FullAt, QueueCoordinator, QueueNotification},
};
use quipu_metadata::{BrokerError, Metadata, SettingsVersion};
use quipu_model::{Offset, PartitionKey};
use quipu_node::{CoordinatorHandle, NotificationHandler, Resting};
use quipu_replication::{Watchable, Watched};
use tokio::time::Instant;

use crate::{
    demand::Demand,
    messages::QueueLength,
    scale::Scale,
    turn::{Spare, Turn},
};

/// How long a leader waits for acknowledgements before a planned leadership transfer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long deliveries stay paused after the drain, to cover the transfer itself.
const TRANSFER_PAUSE: Duration = Duration::from_millis(500);

/// The deliveries to Kafka clients. These clients discard their acknowledgements when the leader
/// changes.
#[derive(Clone, Copy, Debug)]
enum KafkaDeliveries {
    Never,
    Active,
    PausedUntil(Instant),
}

/// A measurement of the groups of a partition.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) settings: SettingsVersion,
    /// The length and the oldest unfinished offset of each group of `settings`.
    pub(crate) lengths: Box<[(QueueLength, Offset)]>,
    /// Whether a group has memory that it may give back.
    pub(crate) holds_memory: bool,
}

/// The queue groups of one partition.
#[derive(Debug)]
pub struct QueuePartition {
    pub coordinator: Arc<CoordinatorHandle<QueueCoordinator>>,
    events: Arc<QueueEvents>,
    /// For each group, the lock of the request that reads records for it. Without the lock, several
    /// requests would read the same records, and only one of them could acquire them.
    turns: Mutex<HashMap<GroupId, Arc<tokio::sync::Mutex<Spare>>>>,
    kafka: Mutex<KafkaDeliveries>,
    pub(crate) demand: Demand,
    /// For the groups with a limit in bytes. Records never change, so a sum outlives a leadership.
    pub(crate) scales: tokio::sync::Mutex<HashMap<GroupId, Scale>>,
    pub(crate) measured: Resting<Measured>,
}

impl QueuePartition {
    pub fn new(
        data: PartitionKey,
        metadata: Arc<Metadata>,
        upkeep: mpsc::UnboundedSender<QueueNotification>,
    ) -> Self {
        let events = Arc::new(QueueEvents {
            data,
            metadata,
            // A random start keeps the counts of different nodes apart.
            available: Watchable::new(rand::random::<u64>() >> 1),
            forwarding_due: Watchable::default(),
            full_at: Mutex::default(),
            upkeep,
        });
        Self {
            coordinator: Arc::new(CoordinatorHandle::new(Arc::clone(&events) as _)),
            events,
            turns: Mutex::default(),
            kafka: Mutex::new(KafkaDeliveries::Never),
            demand: Demand::default(),
            scales: Default::default(),
            measured: Resting::default(),
        }
    }

    /// Enqueues an event at once, with the newest settings of the groups. The future resolves when
    /// the event is stored.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the state partition, or could not store the
    /// result.
    pub fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        let events = Arc::clone(&self.events);
        self.coordinator.call(move |queues, now, effects| {
            events.follow_metadata(queues, now, effects);
            event(queues, now, effects)
        })
    }

    /// Like [`QueuePartition::call`], for an event on whose result a client acts even if it writes
    /// nothing. A deposed leader can take a message for finished that its successor delivers, or
    /// the reverse.
    pub(crate) fn answer<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        let events = Arc::clone(&self.events);
        self.coordinator
            .call_confirmed(move |queues, now, effects| {
                events.follow_metadata(queues, now, effects);
                event(queues, now, effects)
            })
    }

    /// Like [`QueuePartition::call`], but does not wait until the event is stored. The result may
    /// only prepare another event.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the state partition.
    pub async fn prepare<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut QueueCoordinator, Now, &mut Effects) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let events = Arc::clone(&self.events);
        let applying = self.coordinator.call_unstored(move |queues, now, effects| {
            events.follow_metadata(queues, now, effects);
            event(queues, now, effects)
        });
        applying.await
    }

    /// Returns whether this node leads the state partition and has loaded it.
    pub(crate) fn is_active(&self) -> bool {
        self.coordinator.while_active(|| ()).is_ok()
    }

    /// Returns a receiver that changes whenever more records of a group can be delivered.
    pub fn available(&self) -> Watched<u64> {
        self.events.available.subscribe()
    }

    /// Returns a receiver that changes when a group may have records to forward.
    pub(crate) fn forwarding_due(&self) -> Watched<()> {
        self.events.forwarding_due.subscribe()
    }

    /// Returns the limit for which the partition rejects new records.
    pub(crate) fn reached_limit(&self, high_watermark: Offset) -> Option<FullAt> {
        let full_at = self.events.full_at.lock();
        full_at
            .as_ref()
            .filter(|it| high_watermark >= it.offset)
            .cloned()
    }

    /// Waits for the earlier requests that read records for a group.
    pub(crate) fn turn(&self, group: &GroupId) -> impl Future<Output = Turn> + use<> {
        let mut turns = self.turns.lock();
        // Keeps only the locks that are in use.
        if !turns.contains_key(group) {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        Turn::wait(Arc::clone(turns.entry(group.clone()).or_default()))
    }

    /// Notes a request of a Kafka client. Returns `false` while deliveries are paused.
    pub(crate) fn admit_kafka_client(&self) -> bool {
        let mut kafka = self.kafka.lock();
        if matches!(*kafka, KafkaDeliveries::PausedUntil(end) if Instant::now() < end) {
            return false;
        }
        *kafka = KafkaDeliveries::Active;
        true
    }

    /// Pauses deliveries to Kafka clients, and waits a limited time for their acknowledgements.
    pub async fn drain(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        match &mut *self.kafka.lock() {
            kafka @ KafkaDeliveries::Active => {
                *kafka = KafkaDeliveries::PausedUntil(deadline + TRANSFER_PAUSE)
            }
            _ => return,
        }
        let draining = async {
            while let Ok(true) = self
                .call(|queues, _, _| queues.groups().any(|(_, it)| it.locked > 0))
                .await
            {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        // Records that are still locked are delivered again when their locks expire.
        let _ = tokio::time::timeout_at(deadline, draining).await;
        *self.kafka.lock() = KafkaDeliveries::PausedUntil(Instant::now() + TRANSFER_PAUSE);
    }
}

/// Receives the notifications of a coordinator.
#[derive(Debug)]
struct QueueEvents {
    data: PartitionKey,
    metadata: Arc<Metadata>,
    /// Increases whenever records become available.
    available: Watchable<u64>,
    forwarding_due: Watchable<()>,
    full_at: Mutex<Option<FullAt>>,
    upkeep: mpsc::UnboundedSender<QueueNotification>,
}

impl QueueEvents {
    fn count_available(&self) {
        self.available.send_if_modified(|count| {
            *count += 1;
            true
        });
    }

    fn follow_metadata(&self, queues: &mut QueueCoordinator, now: Now, effects: &mut Effects) {
        let image = self.metadata.image();
        queues.settings_changed(image.group_configs.queues(), effects);
        if let Some(assignment) = image.assignment(self.data) {
            queues.gaps_changed(&assignment.gaps, effects);
            if let Some(end) = assignment.recovered_end {
                queues.rewind(now, end, effects);
            }
        }
    }
}

impl NotificationHandler<QueueNotification> for QueueEvents {
    fn notify(&self, notification: QueueNotification) {
        match notification {
            QueueNotification::Available(_) => self.count_available(),
            QueueNotification::ForwardingDue => self.forwarding_due.notify(),
            QueueNotification::FullAt(limit) => *self.full_at.lock() = limit,
            QueueNotification::Skipped {
                group,
                range,
                cause,
            } => {
                let image = self.metadata.image();
                let topic = image.topic_by_id(self.data.topic);
                let topic = topic.map_or("", |topic| topic.name.as_str());
                tracing::warn!(%topic, partition = %self.data.partition, offset = %range.first, records = range.len(), group = group.as_str(), error = &*cause, "a group skipped records that reached its delivery limit: give it a dead-letter topic to keep such records");
            }
            // Ignore send errors: the upkeep ends only when the replica stops.
            notification => drop(self.upkeep.unbounded_send(notification)),
        }
    }

    fn coordinator_stopped(&self) {
        *self.full_at.lock() = None;
        // Waiting requests must find out where the coordinator is now.
        self.count_available();
    }
}
