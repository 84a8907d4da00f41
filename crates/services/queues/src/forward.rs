//! Appends dead letters and scheduled records to their target topics. A failed append is retried
//! until it succeeds.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::FutureExt;
use quipu_coordinator::{
    group::GroupId,
    queue::{Forwarding, Outbox, Outgoing, push_range},
};
use quipu_metadata::{BrokerError, GroupConfigs, Reason, Topic};
use quipu_model::{
    Offset, PartitionId, PartitionKey, ProducerEpoch, Sequence, TimestampMs, batch::Record,
    headers, partition_for_key,
};
use quipu_storage::io::Clock as _;
use quipu_transport::ClockProblem;
use tokio::time::sleep;

use crate::{
    dead_letter::dead_letter,
    led::LedQueue,
    messages::{BatchSource, Cron, QueueName},
    new_batch::build_batch,
    pages::record_bytes,
    partition::QueuePartition,
    queues::Queues,
    scheduled,
};

const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(20);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// The maximum size of a batch with more than one record.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;

impl Queues {
    /// Runs a task that forwards records for each state partition that starts on this node.
    pub async fn forward_queues(self: Arc<Self>) {
        loop {
            for (key, queue, stopped) in self.started_partitions().await {
                let forwarding = Arc::clone(&self).forward_partition(key, queue);
                let forwarding = stopped.run_until_cancelled_owned(forwarding);
                self.node
                    .tasks
                    .spawn("forwarding of a queue", forwarding.map(drop).boxed());
            }
        }
    }

    async fn forward_partition(self: Arc<Self>, key: PartitionKey, queue: Arc<QueuePartition>) {
        let (mut backoff, mut settled) = (MIN_RETRY_BACKOFF, Offset::ZERO);
        while let Some(topic) = self.node.topic_name(key.topic) {
            if !queue.is_active() {
                // The coordinator sends this notification when it has loaded its state.
                queue.forwarding_due().await;
                continue;
            }
            let forwarding = async {
                self.led_queue(topic.as_str(), key.partition)
                    .await?
                    .forward_or_wait(&mut settled)
                    .await
            };
            let Err(error) = Box::pin(forwarding).await else {
                backoff = MIN_RETRY_BACKOFF;
                continue;
            };
            if backoff == MAX_RETRY_BACKOFF
                && !matches!(error.reason, Reason::NotLeader | Reason::NotCoordinator)
            {
                tracing::warn!(%topic, partition = %key.partition, %error, "dead letters or scheduled records are not stored yet; the broker keeps them and retries");
            }
            sleep(backoff).await;
            backoff = (2 * backoff).min(MAX_RETRY_BACKOFF);
        }
    }
}

/// The time in which consumers can take new messages before they count for the maximum length.
const GRACE: Duration = Duration::from_millis(25);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A record for the target topic. It has the offset of the original.
struct Copied {
    record: Record,
    /// The next time of a periodic record.
    repeat_at: Option<TimestampMs>,
}

impl LedQueue<'_> {
    /// Forwards one batch of each group. If no group has one, waits until that may have changed.
    /// New records count for the limits of AMQP queues once they are below `settled`.
    async fn forward_or_wait(&self, settled: &mut Offset) -> Result<(), BrokerError> {
        let mut appended = self.data.high_watermark();
        appended.mark_unchanged();
        let configs = Arc::clone(&self.queues.node.metadata.image().group_configs);
        let (mut is_busy, mut failure) = (false, Ok(()));
        let target = scheduled::target_of(&self.topic.name);
        if let Some(target) = target {
            if self.queues.node.topic_name(target).is_none() {
                return self
                    .queues
                    .node
                    .controller()?
                    .delete_topic(self.topic.name.as_str(), None)
                    .await;
            }
            if self
                .queues
                .node
                .metadata
                .image()
                .cluster_config
                .bucket
                .is_delivery_paused
            {
                sleep(PAUSE_POLL_INTERVAL).await;
                return Ok(());
            }
            is_busy = !self.find_due(&scheduled::queue_of(target)?.group).await?;
        }
        let groups = self.groups().await?;
        let mut available = self.queue.available();
        let is_amqp = |it: &&GroupId| configs.config(it).queue.follows_amqp;
        let (mut has_limits, mut due) = (false, None);
        for group in groups.iter().filter(is_amqp) {
            has_limits = true;
            let next = self
                .enforce_limits(group, self.readable_end(group).min(*settled))
                .await?;
            due = due.into_iter().chain(next).min();
        }
        for group in &groups {
            match self.forward_batch(group.clone()).await {
                Ok(forwarded) => is_busy |= forwarded,
                Err(error) => failure = Err(error),
            }
        }
        if has_limits && *settled < self.high_watermark() {
            *settled = self.high_watermark();
            sleep(if is_busy { Duration::ZERO } else { GRACE }).await;
            return failure;
        }
        if !is_busy {
            failure?;
            let delay = due.map(|due| due.since(self.queues.node.now()));
            tokio::select! {
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                Ok(()) = available.changed(), if has_limits => sleep(GRACE).await,
                () = self.queue.forwarding_due() => {}
                Ok(()) = appended.changed(), if target.is_some() || has_limits => {}
                // The next event also passes changed settings to the coordinator.
                () = self.settings_changed(configs, &groups) => {}
            }
        }
        Ok(())
    }

    /// Resolves at a change of the metadata that concerns this partition. Otherwise, each change
    /// would cost several events in the coordinator of every queue.
    async fn settings_changed(&self, mut before: Arc<GroupConfigs>, groups: &[GroupId]) {
        let (node, topic) = (&self.queues.node, self.topic.id);
        let target = scheduled::target_of(&self.topic.name);
        let mut applied = node.metadata.applied();
        loop {
            let now = Arc::clone(&node.metadata.image().group_configs);
            if !now.is_same_for(&before, topic, groups)
                || target.is_some_and(|target| node.topic_name(target).is_none())
            {
                return;
            }
            before = now;
            // The sender lives as long as the node.
            let _ = applied.changed().await;
        }
    }

    /// Scans the records of a schedule topic. Returns whether none remain.
    async fn find_due(&self, group: &GroupId) -> Result<bool, BrokerError> {
        let clock = &self.queues.node.clock;
        // A node whose own clock differs uses the time of the majority.
        if clock.confirmed().is_none() && !matches!(clock.problem(), Some(ClockProblem::Differs(_)))
        {
            let message = "no majority of the nodes agrees on the time: check their clocks";
            return Err(BrokerError::new(Reason::CoordinatorLoading, message));
        }
        match self.data.key().partition {
            // This completes the replacement of a schedule if its request was interrupted.
            scheduled::CRON_PARTITION => drop(self.update_schedules(group, None).await?),
            _ => self.open(group, None).await?,
        }
        self.catch_up(group).await
    }

    /// Forwards the next batch of a group. Returns `false` if there is none.
    async fn forward_batch(&self, group: GroupId) -> Result<bool, BrokerError> {
        let (own, log_start) = (group.clone(), self.data.start_offset());
        let listing = self.queue.call(move |queues, now, effects| {
            queues.log_start_moved(now, log_start, effects);
            queues.outbox(&own)
        });
        let Some(Outbox { last, records }) = listing.await? else {
            return Ok(false);
        };
        let config = self.queues.group_config(&group);
        if config.queue.follows_amqp && config.queue.has_dead_letters {
            self.forward_routed(group, Outbox { last, records }).await?;
            return Ok(true);
        }
        let Some(target) = self.target(&group).await? else {
            self.queue
                .call(move |queues, now, effects| queues.drop_dead_letters(now, &group, effects))
                .await??;
            return Ok(false);
        };
        let partitions = target.assignments.len() as u32;
        let in_flight = last.clone().filter(|last| !last.ranges.is_empty());
        let mut copies = self
            .copy(&group, &records, &target, in_flight.is_some())
            .await?;
        let batch = match in_flight {
            Some(batch) => batch,
            None => {
                self.begin(group.clone(), last, &mut copies, partitions)
                    .await?
            }
        };
        if !copies.is_empty() {
            let built = build_batch(copies.iter().map(|copy| &copy.record))?;
            let built = built.with_producer(batch.producer, batch.epoch, Sequence::new(0));
            // The group may have received another dead-letter topic since the batch began.
            let partition = PartitionId::new(batch.partition.get() % partitions);
            match self
                .queues
                .append_anywhere(&target.name, partition, built, BatchSource::Forwarded)
                .await
            {
                // An earlier attempt stored these records and some that were deleted since.
                Err(error) if error.reason == Reason::DuplicateSequence => {}
                appended => drop(appended?),
            }
        }
        let repeats: Vec<_> = copies
            .iter()
            .filter_map(|copy| Some((copy.record.offset, copy.repeat_at?)))
            .collect();
        self.queue
            .call(move |queues, now, effects| {
                queues.end_forwarding(now, &group, batch, &repeats, effects)
            })
            .await??;
        Ok(true)
    }

    /// Returns the topic to which a group forwards records. Creates a missing dead-letter topic.
    pub(crate) async fn target(&self, group: &GroupId) -> Result<Option<Arc<Topic>>, BrokerError> {
        let config = self.queues.group_config(group);
        if config.queue.publishes {
            let target = scheduled::target_of(&self.topic.name);
            return Ok(
                target.and_then(|id| self.queues.node.metadata.image().topic_by_id(id).cloned())
            );
        }
        let Some(name) = config.dead_letter_topic(&self.topic.name, group)? else {
            return Ok(None);
        };
        // A topic that is created here would prevent the creation of the queue with its attributes.
        if config.is_sqs_queue && self.queues.node.metadata.image().topic(&name).is_none() {
            return Err(BrokerError::new(
                Reason::UnknownTopic,
                format!("dead-letter queue {name} does not exist: create it again"),
            ));
        }
        // RabbitMQ drops unroutable dead letters, so programs do not expect them to fill a disk.
        let retention = if config.queue.follows_amqp {
            "604800000"
        } else {
            "-1"
        };
        let settings = HashMap::from([("retention.ms".to_owned(), retention.to_owned())]);
        self.queues
            .ensure_topic(&name, None, settings, None)
            .await
            .map(Some)
    }

    /// Builds the records for the target topic. A batch that is sent again keeps all its records.
    async fn copy(
        &self,
        group: &GroupId,
        records: &[Outgoing],
        target: &Topic,
        is_resent: bool,
    ) -> Result<Vec<Copied>, BrokerError> {
        let (config, now) = (self.queues.group_config(group), self.queues.node.now());
        let queue = QueueName {
            topic: self.topic.name.clone(),
            group: group.clone(),
        };
        let origin = (&queue, self.data.key().partition);
        let (mut copies, mut bytes) = (Vec::new(), 0);
        for outgoing in records {
            // A batch that is sent again must stay small, even if copying was enabled in between.
            let copies_record = config.copies_dead_letters && bytes <= 2 * MAX_BATCH_BYTES;
            let mut copy = match self
                .queues
                .pages
                .record(&self.data, outgoing.offset)
                .await?
            {
                Some(mut record) if config.queue.publishes => {
                    let repeat_at = Cron::of(&record).and_then(|cron| cron.next_time(now).ok());
                    record.headers.retain(|it| {
                        ![headers::DELIVER_AT, scheduled::EXPRESSION_HEADER].contains(&it.key_str())
                    });
                    record.timestamp = now;
                    Copied { record, repeat_at }
                }
                original => Copied {
                    record: dead_letter(origin, outgoing, original, copies_record, now),
                    repeat_at: None,
                },
            };
            if target.config.cleanup.compact && copy.record.key.is_none() {
                copy.record.key =
                    Some(format!("{}/{}/{}", queue.topic, origin.1, outgoing.offset).into());
            }
            bytes += record_bytes(&copy.record);
            if bytes > MAX_BATCH_BYTES && !is_resent && !copies.is_empty() {
                break;
            }
            copies.push(copy);
        }
        Ok(copies)
    }

    /// Stores a new batch. Keeps the copies that belong to the same partition as the first one.
    async fn begin(
        &self,
        group: GroupId,
        last: Option<Forwarding>,
        copies: &mut Vec<Copied>,
        partitions: u32,
    ) -> Result<Forwarding, BrokerError> {
        let partition_of =
            |copy: &Copied| Some(partition_for_key(copy.record.key.as_ref()?, partitions));
        let partition = copies
            .iter()
            .find_map(partition_of)
            .unwrap_or_else(|| rand::random_range(0..partitions));
        copies.retain(|copy| partition_of(copy).is_none_or(|own| own == partition));
        let offsets = copies.iter().map(|copy| copy.record.offset).collect();
        self.store_batch(group, last, offsets, PartitionId::new(partition))
            .await
    }

    /// Stores the next batch of a group, with the next epoch of its producer.
    pub(crate) async fn store_batch(
        &self,
        group: GroupId,
        last: Option<Forwarding>,
        offsets: Vec<Offset>,
        partition: PartitionId,
    ) -> Result<Forwarding, BrokerError> {
        let mut ranges = Vec::new();
        for offset in offsets {
            push_range(&mut ranges, offset.into());
        }
        let (producer, epoch) = match last
            .as_ref()
            .and_then(|last| Some((last.producer, last.epoch.get().checked_add(1)?)))
        {
            Some(next) => next,
            None => (self.queues.node.controller()?.next_producer_id().await?, 0),
        };
        let batch = Forwarding {
            producer,
            epoch: ProducerEpoch::new(epoch),
            partition,
            ranges,
        };
        let next = batch.clone();
        self.queue
            .call(move |queues, now, effects| {
                queues.begin_forwarding(now, &group, last.as_ref(), next, effects)
            })
            .await??;
        Ok(batch)
    }
}
