//! Accounts for the schedules that end with their topic.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_model::{TopicId, TopicName};

use crate::{
    messages::StoredCron,
    operations::{Describe, Open},
    queues::Queues,
    scheduled,
};

/// The schedules of a topic.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    periodic: Vec<StoredCron>,
    one_time: u64,
}

impl Inventory {
    fn total(&self) -> u64 {
        self.periodic.len() as u64 + self.one_time
    }
}

impl Queues {
    /// Counts the periodic and the one-time schedules of a topic.
    pub fn count_schedules<'a>(
        self: &'a Arc<Self>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<u64, BrokerError>> {
        Box::pin(async move {
            // Another node can have created the first one.
            self.node.controller()?.catch_up().await?;
            Ok(self.inventory(self.id_of(topic.as_str())?).await?.total())
        })
    }

    pub(crate) async fn inventory(
        self: &Arc<Self>,
        target: TopicId,
    ) -> Result<Inventory, BrokerError> {
        let Some((queue, store)) = self.schedule_queue(target)? else {
            return Ok(Inventory::default());
        };
        let (key, group) = (store.key(scheduled::ONCE_PARTITION), &queue.group);
        self.on_leader(key, Open { group, start: None }).await?;
        let lengths = self.on_leader(key, Describe { only: Some(group) }).await?;
        let one_time = lengths.iter().map(|it| it.1.waiting + it.1.delayed).sum();
        let periodic = self.update_schedules(target, None).await?;
        Ok(Inventory { periodic, one_time })
    }

    /// Counts and logs schedules that are never published. `name` is that of their topic.
    pub(crate) fn note_discarded(
        &self,
        (target, name): (TopicId, Option<&TopicName>),
        all: &Inventory,
    ) {
        let topic = name.map_or("", TopicName::as_str);
        self.discarded_schedules.inc_by(all.total());
        for StoredCron { cron, .. } in &all.periodic {
            tracing::warn!(topic, topic_id = %target, schedule = cron.name, cron = cron.expression, "a periodic schedule has ended with its topic: create it again if it is still needed");
        }
        if all.one_time > 0 {
            tracing::warn!(topic, topic_id = %target, records = all.one_time, "one-time schedules have ended with their topic: create them again if they are still needed");
        }
    }

    /// Deletes the schedule topic of a deleted topic. That stops the caller, so the account comes
    /// first. The purge keeps a repetition from counting again.
    pub(crate) async fn discard_schedules(
        self: &Arc<Self>,
        target: (TopicId, Option<&TopicName>),
    ) -> Result<(), BrokerError> {
        let (queue, all) = (
            scheduled::queue_of(target.0)?,
            self.inventory(target.0).await?,
        );
        self.note_discarded(target, &all);
        self.purge_queue(&queue).await?;
        let controller = self.node.controller()?;
        controller.delete_topic(queue.topic.as_str(), None).await
    }
}
