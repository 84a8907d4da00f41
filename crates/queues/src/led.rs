//! Delivers records to the members of queue groups, and applies their acknowledgements.

mod acquire;
mod batches;
mod forward;
mod gaps;
mod leader;
mod lifecycle;
mod observe;
mod push;
mod push_pause;
mod receiver;
mod route;
mod schedules;
mod subscriptions;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{Acknowledgement, AcquireMode, Acquired, QueueError, Retries, SessionEnd},
};
use quipu_model::{Isolation, Offset, PartitionId, PartitionKey, TopicId};
use quipu_proto::peer::v1::{CreateQueueState, change_request::Change};
use quipu_replication::{AppendError, Partition};
use tokio::time::Instant;

pub(crate) use self::receiver::QueueReceiver;
pub(crate) use self::route::{BatchSource, build_batch};
pub use self::{lifecycle::NewQueue, receiver::Taken, subscriptions::NewSubscription};
use super::{Core, RequestPartition};
use crate::{
    error::{BrokerError, Outcome, Reason},
    isolation::LogEnds,
    metadata::{GroupConfig, Topic, queue_state_key},
    queues::QueuePartition,
    traffic::TrafficCounters,
};

/// The interval at which a request checks whether this node leads the state partition.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an acknowledgement waits until this node leads the state partition.
const STATE_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// The request of a queue group's member for records of a partition.
#[derive(Clone, Debug)]
pub struct Receive<'a> {
    pub group: &'a GroupId,
    pub member: &'a MemberId,
    pub topic: &'a str,
    pub partition: PartitionId,
    pub max_records: u32,
    /// The maximum number of bytes. The first batch is returned whatever its size.
    pub max_bytes: usize,
    pub mode: AcquireMode,
    pub retries: Retries,
}

/// The state of a partition when a request found no records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueProgress {
    high_watermark: Offset,
    available: u64,
}

/// The records that a member has acquired.
#[derive(Clone, Debug)]
pub struct Received {
    /// The complete batches that contain the records. They can also contain records that the member
    /// has not acquired.
    pub batches: Bytes,
    pub acquired: Vec<Acquired>,
    /// `None` if this node cannot serve queue groups of the partition yet.
    pub progress: Option<QueueProgress>,
}

impl Received {
    fn nothing(progress: Option<QueueProgress>) -> Self {
        Self {
            batches: Bytes::new(),
            acquired: Vec::new(),
            progress,
        }
    }
}

/// The reason why a request of a queue group's member failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QueueRequestError {
    /// The queue group rejected the request.
    #[error(transparent)]
    Refused(#[from] QueueError),
    /// The leader was not reached, or the result could not be stored.
    #[error(transparent)]
    Node(#[from] BrokerError),
}

/// A partition that this node leads, with its queue groups.
struct LedQueue<'a> {
    core: &'a Arc<Core>,
    topic: Arc<Topic>,
    traffic: Arc<TrafficCounters>,
    data: Partition,
    queue: Arc<QueuePartition>,
}

impl LedQueue<'_> {
    fn high_watermark(&self) -> Offset {
        *self.data.high_watermark().borrow()
    }

    fn isolation(&self, group: &GroupId) -> Isolation {
        self.core.group_config(group).isolation
    }

    /// Returns the offset at which a group stops.
    fn readable_end(&self, group: &GroupId) -> Offset {
        LogEnds::of(&self.data).readable(self.isolation(group))
    }

    fn progress(&self) -> QueueProgress {
        QueueProgress {
            high_watermark: self.high_watermark(),
            available: *self.queue.available().borrow(),
        }
    }
}

impl Core {
    /// Locks records for a member of a queue group and returns them. Returns nothing if no records
    /// can be delivered now.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition.
    pub(crate) async fn receive(
        self: &Arc<Self>,
        request: Receive<'_>,
    ) -> Result<Received, BrokerError> {
        let started = Instant::now();
        let receiving = async {
            let led = self.led_queue(request.topic, request.partition).await?;
            if !led.queue.admit_kafka_client() {
                return Ok(Received::nothing(None));
            }
            led.receive(&request)
                .await
                .inspect(|received| led.traffic.fetched(received.batches.len()))
                .map_err(|error| self.with_partition_name(led.data.key(), error))
        };
        match receiving.await {
            Ok(received) if !received.acquired.is_empty() => {
                self.metrics
                    .fetched(started.elapsed(), received.batches.len() as u64);
                Ok(received)
            }
            // Another node leads the state partition, or this one is loading it.
            Err(error) if is_state_unavailable(&error) => Ok(Received::nothing(None)),
            received => received,
        }
    }

    /// Creates the state topic of a topic, unless it exists.
    async fn create_queue_state(&self, topic: TopicId) -> Result<(), BrokerError> {
        let topic_id = topic.as_bytes().to_vec().into();
        self.controller()?
            .change_and_wait(
                Change::CreateQueueState(CreateQueueState { topic_id }),
                None,
            )
            .await
    }

    pub(crate) fn group_config(&self, group: &GroupId) -> Arc<GroupConfig> {
        self.metadata.image().group_configs.config(group)
    }

    /// Finds the queues of a partition that this node leads.
    async fn led_queue(
        self: &Arc<Self>,
        topic: &str,
        partition: PartitionId,
    ) -> Result<LedQueue<'_>, BrokerError> {
        let found = self.find_led(topic, partition)?;
        let data = found.running.partition;
        let queue = self
            .queue(data.key())
            .await?
            .ok_or_else(|| loading_error(topic, partition))?;
        Ok(LedQueue {
            core: self,
            topic: Arc::clone(&found.topic.topic),
            traffic: Arc::clone(&found.topic.traffic),
            data,
            queue,
        })
    }

    /// Applies acknowledgements of a member: all of them or, after an error, none.
    ///
    /// # Errors
    /// Returns an error if the member does not hold a record, or if this node does not lead the
    /// partition.
    pub(crate) async fn acknowledge(
        &self,
        group: &GroupId,
        member: &MemberId,
        (topic, partition): (&str, PartitionId),
        acknowledgements: Vec<Acknowledgement>,
    ) -> Result<(), QueueRequestError> {
        let found = self.find_led(topic, partition)?;
        let key = found.running.partition.key();
        let deadline = Instant::now() + STATE_LEADER_TIMEOUT;
        let acknowledgements: Arc<[Acknowledgement]> = acknowledgements.into();
        loop {
            let Some(queue) = self.queues.partition(key) else {
                return Err(QueueError::UnknownGroup(group.clone()).into());
            };
            let (group, member) = (group.clone(), member.clone());
            let acknowledgements = Arc::clone(&acknowledgements);
            let settling = queue.call(move |queues, now, effects| {
                queues.acknowledge(now, &group, &member, &acknowledgements, effects)
            });
            match settling.await {
                Err(error)
                    if is_state_unavailable(&error)
                        && error.outcome == Outcome::Definite
                        && Instant::now() < deadline =>
                {
                    tokio::time::sleep(STATE_POLL_INTERVAL).await;
                }
                settled => return Ok(settled??),
            }
        }
    }

    /// Releases the records that a member holds in the given partitions. In partitions that another
    /// node leads, the records are released when their locks expire.
    pub(crate) async fn end_queue_session(
        &self,
        group: &GroupId,
        member: &MemberId,
        partitions: impl IntoIterator<Item = PartitionKey>,
        end: SessionEnd,
    ) {
        for key in partitions {
            let Some(queue) = self.queues.partition(key) else {
                continue;
            };
            let (group, member) = (group.clone(), member.clone());
            let ending = queue.call(move |queues, now, effects| {
                queues.end_session(now, &group, &member, end, effects);
            });
            if let Err(error) = ending.await {
                tracing::debug!(topic_id = %key.topic, partition = %key.partition, %error, "the records of a member stay locked until their locks expire");
            }
        }
    }

    /// Resolves when [`Core::receive`] may find records that it did not find before, or when this
    /// node no longer leads the partition.
    pub(crate) async fn queue_changed(
        &self,
        topic: &str,
        partition: PartitionId,
        seen: Option<QueueProgress>,
    ) {
        let Ok(found) = self.find_led(topic, partition) else {
            return;
        };
        let data = &found.running.partition;
        let (Some(seen), Some(queue)) = (seen, self.queues.partition(data.key())) else {
            return tokio::time::sleep(STATE_POLL_INTERVAL).await;
        };
        let mut high_watermark = data.high_watermark();
        let mut available = queue.available();
        let mut leadership = data.leadership();
        tokio::select! {
            _ = high_watermark.wait_for(|now| *now != seen.high_watermark) => {}
            _ = available.wait_for(|now| *now != seen.available) => {}
            _ = leadership.changed() => {}
            () = found.running.stopped.cancelled() => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Finds a partition that this node leads.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, or if another node leads it.
    fn find_led(
        &self,
        topic: &str,
        partition: PartitionId,
    ) -> Result<RequestPartition, BrokerError> {
        let found = self.find(topic, partition)?;
        let data = &found.running.partition;
        if let Some(error) = self.redirect_error(data) {
            return Err(error);
        }
        // A follower whose leader is unreachable serves consumers, but it cannot lock records.
        let leadership = *data.leadership().borrow();
        if leadership.leader != Some(self.node) {
            let (key, leader) = (data.key(), None);
            return Err(self.append_error(key, AppendError::NotLeader { key, leader }));
        }
        Ok(found)
    }

    /// Returns the queue groups of a partition. Creates their state topic if it does not exist.
    /// Returns `None` if the state partition has not started on this node.
    pub(crate) async fn queue(
        &self,
        data: PartitionKey,
    ) -> Result<Option<Arc<QueuePartition>>, BrokerError> {
        if let Some(queue) = self.queues.partition(data) {
            return Ok(Some(queue));
        }
        let state = queue_state_key(data);
        if self.metadata.image().assignment(state).is_none() {
            Box::pin(self.create_queue_state(data.topic)).await?;
        }
        Ok(self.queues.partition(data))
    }
}

/// Returns whether this node does not serve the state partition at present.
fn is_state_unavailable(error: &BrokerError) -> bool {
    matches!(
        error.reason,
        Reason::NotCoordinator | Reason::CoordinatorLoading | Reason::Overloaded
    )
}

fn loading_error(topic: &str, partition: PartitionId) -> BrokerError {
    BrokerError::new(
        Reason::CoordinatorLoading,
        format!("the queues of partition {partition} of {topic} are being loaded: retry shortly"),
    )
}
