//! Lists, measures and purges the groups of a partition that this node leads.

use std::sync::Arc;

use quipu_coordinator::{
    group::GroupId,
    queue::{OffsetRange, QueueError},
};
use quipu_metadata::BrokerError;
use quipu_model::{Offset, TimestampMs};

use crate::{led::LedQueue, messages::QueueLength};

impl LedQueue<'_> {
    /// Finishes the messages of a group. A deletion fails until the group has forwarded its dead
    /// letters, including the messages whose time has passed.
    pub(crate) async fn purge(&self, group: GroupId, deletes: bool) -> Result<(), BrokerError> {
        let (data, config) = (self.data.clone(), self.queues.group_config(&group));
        let (is_amqp, may_owe) = (
            config.queue.follows_amqp,
            deletes && config.queue.has_dead_letters,
        );
        // Other queues expire only what they have scanned, and may read a log of any length.
        let owed_end = if is_amqp {
            self.readable_end(&group)
        } else {
            Offset::ZERO
        };
        if may_owe && !self.catch_up(&group).await? && is_amqp {
            return Err(QueueError::DeadLettersPending(group).into());
        }
        let purging = self.queue.call(move |queues, now, effects| {
            let end = *data.high_watermark().borrow();
            if is_amqp && !deletes {
                return queues.purge_waiting(now, &group, end, effects);
            }
            if may_owe && !queues.wind_up(now, &group, owed_end, effects)? {
                return Err(QueueError::DeadLettersPending(group));
            }
            queues.purge(now, &group, OffsetRange::new(Offset::ZERO, end), effects)?;
            if deletes {
                queues.delete(now, &group, effects)?;
            }
            Ok(())
        });
        match purging.await? {
            Err(QueueError::UnknownGroup(_)) => Ok(()),
            purged => Ok(purged?),
        }
    }

    /// Returns the groups of the partition. If the partition was added to a topic with queues,
    /// creates their groups first.
    pub(crate) async fn groups(&self) -> Result<Vec<GroupId>, BrokerError> {
        let (metadata, topic, start) = (
            Arc::clone(&self.queues.node.metadata),
            self.topic.id,
            self.data.start_offset(),
        );
        let listing = self.queue.prepare(move |queues, now, effects| {
            for group in metadata.image().group_configs.queues_of(topic) {
                queues.create(now, group, start, effects)?;
            }
            Ok(queues.groups().map(|(id, _)| id.clone()).collect())
        });
        listing.await?
    }

    /// Returns the length of one group, or of all groups.
    pub(crate) async fn lengths(
        &self,
        only: Option<&GroupId>,
    ) -> Result<Vec<(GroupId, QueueLength)>, BrokerError> {
        let mut lengths = Vec::new();
        for group in self.groups().await? {
            if only.is_some_and(|only| *only != group) {
                continue;
            }
            self.catch_up(&group).await?;
            self.queues
                .skip_gaps(&self.data, &self.queue, &group)
                .await?;
            let own = group.clone();
            let expires = self.queues.group_config(&group).queue.follows_amqp;
            let Ok(view) = self
                .queue
                .call(move |queues, now, effects| {
                    // The expiry of a queue waits for its expired messages.
                    if expires {
                        queues.expire_head(now, &own, effects)?;
                    }
                    queues.describe(&own)
                })
                .await?
            else {
                continue;
            };
            let end = self.readable_end(&group);
            let rest = [OffsetRange::new(
                view.oldest.max(self.data.start_offset()),
                end,
            )];
            let oldest = self
                .queues
                .pages
                .read(&self.data, self.isolation(&group), &rest, 0)
                .await?
                .records
                .pop();
            let oldest = oldest
                .map(|record| record.timestamp)
                .filter(|it| *it != TimestampMs::NONE);
            lengths.push((
                group,
                QueueLength {
                    oldest,
                    ..QueueLength::of(&view, end)
                },
            ));
        }
        Ok(lengths)
    }
}
