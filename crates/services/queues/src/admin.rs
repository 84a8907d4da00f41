//! Describes, resets and deletes queue groups in partitions that any node may lead.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{
    group::GroupId,
    queue::{Effects, QueueCoordinator, QueueError},
};
use quipu_metadata::{BrokerError, Reason, Topic, queue_state_key};
use quipu_model::{NodeId, Offset, PartitionId, PartitionKey};
use quipu_node::LogEnds;
use tokio::time::Instant;

use crate::{
    led::awaits_state,
    messages::{ManagedOffsets, QueueAction, QueueOffsets},
    peer::Manage,
    queues::Queues,
};

/// How long a leader waits until it also leads the state partitions. It is shorter than
/// the time limit of a call, so that the results for the other partitions arrive in time.
const STATE_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

impl Queues {
    /// Returns the topics that queue groups have read.
    pub fn queue_topics(&self) -> Vec<Arc<Topic>> {
        let image = self.node.metadata.image();
        let has_state = |topic: &&Arc<Topic>| {
            let partition = PartitionId::default();
            let key = PartitionKey {
                topic: topic.id,
                partition,
            };
            !topic.name.is_internal() && image.assignment(queue_state_key(key)).is_some()
        };
        let mut topics: Vec<_> = image.topics().filter(has_state).cloned().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        topics
    }

    /// Describes or changes a queue group in several partitions. Returns one result for each of
    /// them, in the same order.
    pub fn manage_queues<'a>(
        &'a self,
        group: &'a GroupId,
        actions: &'a [(PartitionKey, QueueAction)],
    ) -> BoxFuture<'a, Vec<ManagedOffsets>> {
        Box::pin(async move {
            let mut by_leader = BTreeMap::<Option<NodeId>, Vec<usize>>::new();
            for (index, (key, _)) in actions.iter().enumerate() {
                by_leader
                    .entry(self.node.leader_of(*key))
                    .or_default()
                    .push(index);
            }
            let asking = by_leader.into_values().map(async |indexes| {
                let own: Vec<_> = indexes.iter().map(|index| actions[*index]).collect();
                let asking = self.node.try_on_leader(own[0].0, Manage(self, group, &own));
                let results = asking
                    .await
                    .unwrap_or_else(|error| vec![Err(error); own.len()]);
                indexes.into_iter().zip(results).collect::<Vec<_>>()
            });
            let results = join_all(asking).await;
            let mut results: Vec<_> = results.into_iter().flatten().collect();
            results.sort_by_key(|(index, _)| *index);
            results.into_iter().map(|(_, result)| result).collect()
        })
    }

    /// Describes or changes a queue group in partitions that this node leads.
    pub(crate) async fn manage_own_queues(
        &self,
        group: &GroupId,
        actions: &[(PartitionKey, QueueAction)],
    ) -> Vec<ManagedOffsets> {
        let deadline = Instant::now() + STATE_LEADER_TIMEOUT;
        let acting = actions.iter().map(async |(key, action)| {
            let attempt = || self.manage_queue(group, *key, *action);
            Ok(self.node.retry(deadline, awaits_state, attempt).await?.0)
        });
        join_all(acting).await
    }

    async fn manage_queue(
        &self,
        group: &GroupId,
        key: PartitionKey,
        action: QueueAction,
    ) -> ManagedOffsets {
        let data = self.node.table.replica(key).filter(|data| data.is_leader());
        let data = data.ok_or_else(|| {
            BrokerError::new(
                Reason::NotLeader,
                format!("this node does not lead {key}: retry shortly"),
            )
        })?;
        let has_state = self
            .node
            .metadata
            .image()
            .assignment(queue_state_key(key))
            .is_some();
        if !has_state && !matches!(action, QueueAction::Reset(_)) {
            return Ok(None);
        }
        let image = self.node.metadata.image();
        // The queue would return at its first record, and repeat its finished messages.
        if let (QueueAction::Delete, Some(topic)) = (action, image.topic_by_id(key.topic))
            && topic.is_named_like(group)
            && image.owner_of(topic).role.is_queue()
        {
            image.owner_of(topic).check_deletion(&topic.name)?;
        }
        let queue = self.queue(key).await?;
        let queue = queue.ok_or_else(|| {
            BrokerError::new(
                Reason::CoordinatorLoading,
                format!("the queue groups of {key} are being loaded: retry shortly"),
            )
        })?;
        let end = LogEnds::of(&data).readable(self.group_config(group).isolation);
        if matches!(action, QueueAction::Describe) {
            self.skip_gaps(&data, &queue, group).await?;
        }
        let log_start = data.start_offset();
        let group = group.clone();
        let acting = queue.call(move |queues, now, effects: &mut Effects| {
            queues.log_start_moved(now, log_start, effects);
            match action {
                QueueAction::Describe => {}
                QueueAction::Reset(offset) => queues.reset(now, &group, offset, effects)?,
                QueueAction::Delete => queues.delete(now, &group, effects)?,
            }
            describe(queues, &group, end)
        });
        let (start, lag) = match acting.await? {
            Ok(progress) => progress,
            Err(QueueError::UnknownGroup(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(QueueOffsets {
            start,
            lag,
            leader_epoch: data.leader().1,
        }))
    }
}

fn describe(
    queues: &QueueCoordinator,
    group: &GroupId,
    end: Offset,
) -> Result<(Offset, u64), QueueError> {
    let view = queues.describe(group)?;
    Ok((view.start, view.lag(end)))
}
