//! Lists, measures and deletes the groups of a partition that this node leads.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quipu_coordinator::{
    group::GroupId,
    queue::{OffsetRange, QueueCoordinator, QueueError, QueueView},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, TimestampMs, batch::Record};
use quipu_node::LogEnds;
use tokio::time::timeout;

use crate::{
    acquire::MAX_TAKE_BYTES,
    inspect::delivery_time,
    led::{LedQueue, loading_error},
    messages::QueueLength,
    router::Discarded,
};

/// The time for which a measurement waits for the records of one group in the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which the creation of a queue's group waits for the current metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of messages among which a measurement looks for the one that is due the longest.
const MAX_HEAD_RECORDS: usize = 256;

/// What the coordinator knows of the length of a group.
struct Described {
    view: QueueView,
    loaded_for: Duration,
    /// The first offset that is locked, waiting or new, and not redriven.
    first_in_log: Offset,
    redriven_at: Option<TimestampMs>,
}

pub(crate) fn unfinished(queues: &QueueCoordinator, group: &GroupId, end: Offset) -> u64 {
    queues.describe(group).map_or(0, |it| it.lag(end))
}

impl LedQueue<'_> {
    /// Notifies the exchanges of the messages that an AMQP queue has discarded.
    pub(crate) fn note(&self, group: &GroupId, discarded: Discarded) {
        if self.queues.group_config(group).queue.follows_amqp
            && let Some(router) = self.queues.router.get().and_then(Weak::upgrade)
        {
            router.note(group, discarded);
        }
    }

    /// Deletes a group whose queue is being deleted, and returns the end of its messages. Fails
    /// until it has forwarded its dead letters, including the messages whose time has passed.
    pub(crate) async fn delete(&self, group: GroupId) -> Result<Offset, BrokerError> {
        let (data, config) = (self.data.clone(), self.queues.group_config(&group));
        let may_owe = config.queue.has_dead_letters;
        // The reader of a log expires only what it has scanned, because the log has any length.
        let is_owner = self
            .topic
            .stored_owner()
            .is_some_and(|it| it.role.is_queue());
        let owns = config.queue.scans && is_owner && self.topic.is_named_like(&group);
        let owed_end = match config.queue.follows_amqp || owns {
            true => self.readable_end(&group),
            false => Offset::ZERO,
        };
        // Messages can have expired behind an open transaction. The closed topic begins no other.
        let is_closed = config.queue.follows_amqp && is_owner && self.topic.is_named_like(&group);
        if may_owe && is_closed && owed_end < self.high_watermark() {
            let message = format!(
                "queue {group} forwards its expired messages when the open transaction in its topic has ended: see `quipu txn list`"
            );
            return Err(BrokerError::new(Reason::GroupNotEmpty, message));
        }
        if may_owe && !self.catch_up(&group).await? && owed_end > Offset::ZERO {
            return Err(QueueError::DeadLettersPending(group).into());
        }
        let (metadata, own) = (Arc::clone(&self.queues.node.metadata), group.clone());
        let deleting = self.queue.answer(move |queues, now, effects| {
            // The sender can have paused, so that the name belongs to a new queue.
            if metadata
                .image()
                .group_configs
                .is_queue(data.key().topic, &own)
            {
                return Err(QueueError::UnknownGroup(own));
            }
            let end = *data.high_watermark().borrow();
            let (exists, before) = (queues.describe(&own).is_ok(), unfinished(queues, &own, end));
            let owes = exists && may_owe && !queues.wind_up(now, &own, owed_end, effects)?;
            let outcomes = queues.take_outcomes_of(&own);
            if exists && !owes {
                queues.purge(now, &own, OffsetRange::new(Offset::ZERO, end), effects)?;
                queues.delete(now, &own, effects)?;
            }
            // The next queue must get all of an open transaction, or it would deliver a part.
            let next = (!owes).then(|| LogEnds::of(&data).readable(config.isolation));
            Ok((
                next,
                before.saturating_sub(unfinished(queues, &own, end)),
                outcomes,
            ))
        });
        let (next, deleted, outcomes) = deleting.await??;
        self.note(&group, Discarded::Deleted(deleted));
        self.note(&group, Discarded::Dropped(outcomes));
        Ok(next.ok_or(QueueError::DeadLettersPending(group))?)
    }

    /// Returns the groups of the partition. If the partition was added to a topic with queues,
    /// creates their groups first.
    pub(crate) async fn groups(&self) -> Result<Vec<GroupId>, BrokerError> {
        if let Some(groups) = self.list_groups(false).await? {
            return Ok(groups);
        }
        // An earlier leader can have deleted a queue that the metadata of this node still has.
        let confirming = self.queues.node.controller()?.catch_up();
        if !matches!(
            timeout(METADATA_TIMEOUT, Box::pin(confirming)).await,
            Ok(Ok(()))
        ) {
            return Err(loading_error(&self.topic, self.data.key()));
        }
        Ok(self.list_groups(true).await?.unwrap_or_default())
    }

    /// Returns `None` if a queue of the metadata has no group, and may not get one.
    async fn list_groups(&self, creates: bool) -> Result<Option<Vec<GroupId>>, BrokerError> {
        let (metadata, key, start) = (
            Arc::clone(&self.queues.node.metadata),
            self.data.key(),
            self.data.start_offset(),
        );
        let listing = self.queue.prepare(move |queues, now, effects| {
            let image = metadata.image();
            for group in image.group_configs.queues_of(key.topic) {
                if !creates && queues.describe(group).is_err() {
                    return Ok(None);
                }
                let topic = image.topic_by_id(key.topic);
                let first = topic.map_or(start, |it| it.queue_start(group, key.partition));
                queues.create(now, group, start.max(first), effects)?;
            }
            Ok(Some(queues.groups().map(|(id, _)| id.clone()).collect()))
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
            let scanning = Box::pin(async {
                self.catch_up(&group).await?;
                self.finish_outlived_head(&group).await?;
                self.queues.skip_gaps(&self.data, &self.queue, &group).await
            });
            // Records that are not scanned count as waiting.
            let is_readable = self.unless_bucket_fails(scanning).await?.is_some();
            let weighing = Box::pin(self.limit_bytes(&group, self.readable_end(&group)));
            let waiting_bytes = self.unless_bucket_fails(weighing).await?.unwrap_or(0);
            let own = group.clone();
            let expires = self.queues.group_config(&group).queue.follows_amqp;
            let Ok(Described {
                view,
                loaded_for,
                first_in_log,
                redriven_at,
            }) = self
                .queue
                .call(move |queues, now, effects| {
                    // The expiry of a queue waits for its expired messages.
                    if expires {
                        queues.expire_head(now, &own, effects)?;
                    }
                    let head = queues.head(&own, Offset::new(u64::MAX), 1)?;
                    Ok::<_, QueueError>(Described {
                        view: queues.describe(&own)?,
                        loaded_for: queues.elapsed(now),
                        first_in_log: head.first().map(|it| it.first).unwrap_or_default(),
                        redriven_at: queues.first_redrive_time(&own),
                    })
                })
                .await?
            else {
                continue;
            };
            let end = self.readable_end(&group);
            let rest = OffsetRange::new(first_in_log.max(self.data.start_offset()), end);
            let times = match is_readable {
                true => {
                    self.unless_bucket_fails(Box::pin(self.oldest(&group, rest)))
                        .await?
                }
                false => None,
            };
            let (first_written, oldest) = times.flatten().unzip();
            let oldest = oldest.into_iter().chain(redriven_at).min();
            // AMQP clients decide by the length whether they may delete a queue. Their confirmed
            // messages can wait behind an open transaction.
            let counted_end = if expires { self.high_watermark() } else { end };
            lengths.push((
                group,
                QueueLength {
                    waiting_bytes,
                    oldest,
                    first_written,
                    is_age_unknown: times.is_none(),
                    loaded_for: Some(loaded_for),
                    ..QueueLength::of(&view, counted_end)
                },
            ));
        }
        Ok(lengths)
    }

    /// Returns the timestamp of the first record of `rest`, and the time since which the oldest
    /// message is due.
    async fn oldest(
        &self,
        group: &GroupId,
        rest: OffsetRange,
    ) -> Result<Option<(TimestampMs, TimestampMs)>, BrokerError> {
        let (pages, config) = (&self.queues.pages, self.queues.group_config(group));
        let mut read = pages.read(&self.data, config.isolation, &[rest], 0).await?;
        let has_time = |it: &Record| it.timestamp != TimestampMs::NONE;
        let Some(first) = read.records.pop().filter(has_time) else {
            return Ok(None);
        };
        let due = |it: &Record| delivery_time(it).map_or(it.timestamp, |at| at.max(it.timestamp));
        if !config.reads_headers || due(&first) == first.timestamp {
            return Ok(Some((first.timestamp, first.timestamp)));
        }
        // Later messages can have been due before this one.
        let own = group.clone();
        let listing = self
            .queue
            .prepare(move |queues, _, _| queues.head(&own, rest.end, MAX_HEAD_RECORDS));
        let head = listing.await?.unwrap_or_default();
        let read = self.read(group, &head, MAX_TAKE_BYTES).await?;
        let times = read.records.iter().filter(|it| has_time(it)).map(due);
        Ok(Some((first.timestamp, times.fold(due(&first), Ord::min))))
    }

    /// Returns `None` if a read may need the bucket, and fails or takes too long. Declarations and
    /// listings need a length, and must work during an outage.
    pub(crate) async fn unless_bucket_fails<T>(
        &self,
        reading: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<Option<T>, BrokerError> {
        if !self.data.is_evicted(self.data.start_offset()) {
            return reading.await.map(Some);
        }
        match timeout(BUCKET_TIMEOUT, reading).await {
            Ok(Err(error))
                if matches!(
                    error.reason,
                    Reason::StorageFailed | Reason::PartitionDamaged
                ) =>
            {
                Ok(None)
            }
            Ok(read) => read.map(Some),
            Err(_) => Ok(None),
        }
    }
}
