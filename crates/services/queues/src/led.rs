//! Finds the queues of the partitions that this node leads.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::{group::GroupId, queue::OffsetRange};
use quipu_metadata::{BrokerError, GroupConfig, Outcome, Reason, Topic, queue_state_key};
use quipu_model::{Isolation, Offset, PartitionId, PartitionKey, TopicId};
use quipu_node::{LogEnds, RequestPartition, TrafficCounters};
use quipu_proto::peer::v1::{CreateQueueState, change_request::Change};
use quipu_replication::{AppendError, Partition};

use crate::{
    messages::QueueProgress, pages::DecodedRecords, partition::QueuePartition, queues::Queues,
};

/// The interval at which a request checks whether the state partition has a leader.
pub(crate) const STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A partition that this node leads, with its queue groups.
pub(crate) struct LedQueue<'a> {
    pub queues: &'a Arc<Queues>,
    pub topic: Arc<Topic>,
    pub traffic: Arc<TrafficCounters>,
    pub data: Partition,
    pub queue: Arc<QueuePartition>,
}

impl LedQueue<'_> {
    pub(crate) fn high_watermark(&self) -> Offset {
        *self.data.high_watermark().borrow()
    }

    pub(crate) fn isolation(&self, group: &GroupId) -> Isolation {
        self.queues.group_config(group).isolation
    }

    /// Returns the offset at which a group stops.
    pub(crate) fn readable_end(&self, group: &GroupId) -> Offset {
        LogEnds::of(&self.data).readable(self.isolation(group))
    }

    /// Reads the first of some records for a group.
    pub(crate) async fn read(
        &self,
        group: &GroupId,
        wanted: &[OffsetRange],
        max_bytes: usize,
    ) -> Result<DecodedRecords, BrokerError> {
        let (reader, source) = ((&*self.queue, group), (&self.data, self.isolation(group)));
        let pages = &self.queues.pages;
        pages
            .read_for(Some(reader), source, wanted, max_bytes)
            .await
    }

    pub(crate) fn progress(&self) -> QueueProgress {
        QueueProgress {
            high_watermark: self.high_watermark(),
            available: *self.queue.available().borrow(),
        }
    }
}

impl Queues {
    /// Creates the state topic of a topic, unless it exists.
    pub(crate) async fn create_queue_state(&self, topic: TopicId) -> Result<(), BrokerError> {
        let topic_id = topic.as_bytes().to_vec().into();
        self.node
            .controller()?
            .change_and_wait(
                Change::CreateQueueState(CreateQueueState { topic_id }),
                None,
            )
            .await
    }

    pub fn group_config(&self, group: &GroupId) -> Arc<GroupConfig> {
        self.node.metadata.image().group_configs.config(group)
    }

    /// Finds the queues of a partition that this node leads.
    pub(crate) async fn led_queue(
        self: &Arc<Self>,
        key: PartitionKey,
    ) -> Result<LedQueue<'_>, BrokerError> {
        let found = self.if_led(self.node.find_by_id(key))?;
        let data = found.running.partition;
        let queue = self
            .queue(key)
            .await?
            .ok_or_else(|| loading_error(&found.topic.topic, key))?;
        Ok(LedQueue {
            queues: self,
            topic: Arc::clone(&found.topic.topic),
            traffic: Arc::clone(&found.topic.traffic),
            data,
            queue,
        })
    }

    /// Resolves when a request may find records that it did not find before, or when this
    /// node no longer leads the partition.
    pub async fn queue_changed(
        &self,
        topic: &str,
        partition: PartitionId,
        seen: Option<QueueProgress>,
    ) {
        let Ok(found) = self.if_led(self.node.find(topic, partition)) else {
            return;
        };
        let data = &found.running.partition;
        let (Some(seen), Some(queue)) = (seen, self.partition(data.key())) else {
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
            () = self.node.stop.cancelled() => {}
        }
    }

    /// Fails if another node leads the partition that was found.
    pub(crate) fn if_led(
        &self,
        found: Result<RequestPartition, BrokerError>,
    ) -> Result<RequestPartition, BrokerError> {
        let found = found?;
        let data = &found.running.partition;
        if let Some(error) = self.node.redirect_error(data) {
            return Err(error);
        }
        // A follower whose leader is unreachable serves consumers, but it cannot lock records.
        let leadership = *data.leadership().borrow();
        if leadership.leader != Some(self.node.id) {
            let (key, leader) = (data.key(), None);
            return Err(self
                .node
                .append_error(key, AppendError::NotLeader { key, leader }));
        }
        Ok(found)
    }

    /// Returns the queue groups of a partition. Creates their state topic if it does not exist.
    /// Returns `None` if the state partition has not started on this node.
    pub async fn queue(
        &self,
        data: PartitionKey,
    ) -> Result<Option<Arc<QueuePartition>>, BrokerError> {
        if let Some(queue) = self.partition(data) {
            return Ok(Some(queue));
        }
        let state = queue_state_key(data);
        if self.node.metadata.image().assignment(state).is_none() {
            Box::pin(self.create_queue_state(data.topic)).await?;
        }
        Ok(self.partition(data))
    }
}

pub(crate) fn loading_error(topic: &Topic, key: PartitionKey) -> BrokerError {
    let (topic, partition) = (&topic.name, key.partition);
    BrokerError::new(
        Reason::CoordinatorLoading,
        format!("the queues of partition {partition} of {topic} are being loaded: retry shortly"),
    )
}

/// Returns whether this node does not serve the state partition at present.
pub(crate) fn is_state_unavailable(error: &BrokerError) -> bool {
    matches!(
        error.reason,
        Reason::NotCoordinator | Reason::CoordinatorLoading | Reason::Overloaded
    )
}

/// Returns whether a request that is not idempotent may wait for the state partition.
pub(crate) fn awaits_state(error: &BrokerError) -> bool {
    is_state_unavailable(error) && error.outcome == Outcome::Definite
}
