//! Reports the state of queues to producers, retention and metrics.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{Offset, PartitionKey, TopicName};
use quipu_replication::Partition;
use tokio::time::timeout;

use crate::{
    core::Core,
    error::{BrokerError, Reason},
    metadata::queue_state_key,
    queues::{QueueLength, QueueName},
};

/// How long retention and metrics wait for a coordinator.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Core {
    /// Checks that no queue of a partition has reached its maximum length.
    pub(crate) fn check_queue_length(
        &self,
        topic: &TopicName,
        data: &Partition,
    ) -> Result<(), BrokerError> {
        let queue = self.queues.partition(data.key());
        match queue.and_then(|queue| queue.full_group(*data.high_watermark().borrow())) {
            Some(group) if data.is_leader() => Err(BrokerError::new(
                Reason::QueueFull,
                format!(
                    "the queue of group {group} is full in partition {} of {topic}: retry after consumers have caught up, or raise quipu.share.max.length",
                    data.key().partition
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Returns the first offset that queues need to keep, however old its record is.
    pub(crate) async fn retained_by_queues(&self, key: PartitionKey) -> Option<Offset> {
        let image = self.metadata.image();
        image.assignment(queue_state_key(key))?;
        // If the state is unavailable, any record may be needed.
        let Some(queue) = self.queues.partition(key) else {
            return Some(Offset::ZERO);
        };
        let asking = queue.call(move |queues, _, _| {
            let needed = queues.groups().filter_map(|(group, view)| {
                match image.group_configs.config(group).retains_unfinished {
                    true => Some(view.start),
                    false => view.first_dead,
                }
            });
            needed.min()
        });
        match timeout(TIMEOUT, asking).await {
            Ok(Ok(first)) => first,
            _ => Some(Offset::ZERO),
        }
    }

    pub(crate) async fn update_queue_metrics(self: &Arc<Self>) {
        let measuring = self
            .queues
            .keys()
            .into_iter()
            .map(|key| timeout(TIMEOUT, self.measure_queues(key)));
        let mut lengths = BTreeMap::<_, QueueLength>::new();
        for (queue, length) in join_all(measuring)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .flatten()
        {
            lengths.entry(queue).or_default().add(length);
        }
        self.queues.metrics.set(
            lengths,
            self.queues.limits.used_bytes.load(Ordering::Relaxed),
            self.now(),
        );
    }

    /// Updates the counters of a partition's queues and returns their lengths. Returns `None` if
    /// this node does not serve them.
    async fn measure_queues(
        self: &Arc<Self>,
        key: PartitionKey,
    ) -> Option<Vec<(QueueName, QueueLength)>> {
        let topic = self.topic_name(key.topic)?;
        let name = |group| QueueName {
            topic: topic.clone(),
            group,
        };
        let led = self.led_queue(topic.as_str(), key.partition).await.ok()?;
        let lengths = led.lengths(None).await.ok()?;
        for (group, outcomes) in led
            .queue
            .prepare(|queues, _, _| queues.take_outcomes())
            .await
            .ok()?
        {
            self.queues.metrics.count(&name(group), &outcomes);
        }
        Some(
            lengths
                .into_iter()
                .map(|(group, length)| (name(group), length))
                .collect(),
        )
    }
}
