//! Appends dead letters and scheduled records to their target topics. A failed append is retried
//! until it succeeds.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{OptionFuture, join_all},
};
use quipu_coordinator::{
    group::GroupId,
    queue::{Forwarding, Outbox, push_range},
};
use quipu_metadata::{BrokerError, GroupConfigs, Reason};
use quipu_model::{Offset, PartitionKey, ProducerEpoch, Sequence, TimestampMs};
use quipu_node::Sequenced;
use quipu_replication::Watched;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    led::LedQueue,
    partition::QueuePartition,
    peer::Append,
    queues::Queues,
    route::TIMEOUT,
    scheduled,
    shipment::{Shipment, is_mixed},
};

/// The mixed batches that are not stored yet. Each keeps its routes while this node leads.
type Unsent = HashMap<GroupId, (Forwarding, Shipment)>;

const MIN_RETRY_BACKOFF: Duration = Duration::from_millis(20);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(5);

impl Queues {
    /// Runs a task that forwards records for each state partition that starts on this node.
    pub async fn forward_queues(self: Arc<Self>) {
        loop {
            for (key, queue, stopped) in self.started_partitions().await {
                let queues = Arc::clone(&self);
                let forwarding = async move {
                    tokio::select! {
                        () = stopped.cancelled() => {}
                        () = queues.forward_partition(key, &queue) => {}
                    }
                };
                self.node
                    .tasks
                    .spawn("forwarding of a queue", forwarding.boxed());
            }
        }
    }

    async fn forward_partition(self: &Arc<Self>, key: PartitionKey, queue: &QueuePartition) {
        let (mut backoff, mut settled) = (MIN_RETRY_BACKOFF, Offset::ZERO);
        let mut unsent = Unsent::new();
        while let Some(topic) = self.node.topic_name(key.topic) {
            if !queue.is_active() {
                unsent.clear();
                // The coordinator sends this notification when it has loaded its state.
                queue.forwarding_due().await;
                continue;
            }
            let forwarding = async {
                let led = Box::pin(self.led_queue(key)).await?;
                // The work has its own box, so that the task of an idle queue is small.
                if let Some(idle) = Box::pin(led.forward(&mut settled, &mut unsent)).await? {
                    led.wait(idle).await;
                }
                Ok::<_, BrokerError>(())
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

/// What can give an idle partition records to forward.
struct Idle {
    appended: Option<Watched<Offset>>,
    available: Option<watch::Receiver<u64>>,
    due: Option<TimestampMs>,
    configs: Arc<GroupConfigs>,
    groups: Vec<GroupId>,
}

impl LedQueue<'_> {
    /// Forwards one batch of each group. If no group has one, returns what to wait for.
    /// New records count for the limits of AMQP queues once they are below `settled`.
    async fn forward(
        &self,
        settled: &mut Offset,
        unsent: &mut Unsent,
    ) -> Result<Option<Idle>, BrokerError> {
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
                    .await
                    .map(|()| None);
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
                return Ok(None);
            }
            is_busy = !self.find_due(&scheduled::queue_of(target)?.group).await?;
        }
        let groups = self.groups().await?;
        unsent.retain(|group, _| groups.contains(group));
        let available = self.queue.available();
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
            match self.forward_batch(group.clone(), unsent).await {
                Ok(forwarded) => is_busy |= forwarded,
                Err(error) => failure = Err(error),
            }
        }
        if has_limits && *settled < self.high_watermark() {
            *settled = self.high_watermark();
            sleep(if is_busy { Duration::ZERO } else { GRACE }).await;
            return failure.map(|()| None);
        }
        if is_busy {
            return Ok(None);
        }
        failure?;
        Ok(Some(Idle {
            appended: (target.is_some() || has_limits).then_some(appended),
            available: has_limits.then_some(available),
            due,
            configs,
            groups,
        }))
    }

    async fn wait(&self, mut idle: Idle) {
        let delay = idle.due.map(|due| due.since(self.queues.node.now()));
        tokio::select! {
            Some(()) = OptionFuture::from(delay.map(sleep)) => {}
            Some(Ok(())) = OptionFuture::from(idle.available.as_mut().map(|it| it.changed())) => {
                sleep(GRACE).await;
            }
            () = self.queue.forwarding_due() => {}
            Some(Ok(())) = OptionFuture::from(idle.appended.as_mut().map(|it| it.changed())) => {}
            // The next event also passes changed settings to the coordinator.
            () = self.settings_changed(idle.configs, &idle.groups) => {}
        }
    }

    /// Applies expiry, and the maximum length up to `end`. Returns the time of the next call.
    async fn enforce_limits(
        &self,
        group: &GroupId,
        end: Offset,
    ) -> Result<Option<TimestampMs>, BrokerError> {
        let is_complete = self.catch_up_to(group, end).await?;
        let own = group.clone();
        let expiring = self
            .queue
            .prepare(move |queues, now, effects| queues.expire_head(now, &own, effects));
        let due = expiring.await?.unwrap_or_default();
        Ok(if is_complete {
            due
        } else {
            Some(self.queues.node.now())
        })
    }

    /// Resolves at a change of the metadata that concerns this partition. Otherwise, each change
    /// would cost several events in the coordinator of every queue.
    async fn settings_changed(&self, mut before: Arc<GroupConfigs>, groups: &[GroupId]) {
        let (node, topic) = (&self.queues.node, self.topic.id);
        let target = scheduled::target_of(&self.topic.name);
        loop {
            let own = node.metadata.next_change(topic, groups);
            let of_target = node.metadata.next_change(target.unwrap_or(topic), &[]);
            let now = Arc::clone(&node.metadata.image().group_configs);
            if !now.is_same_for(&before, topic, groups)
                || target.is_some_and(|target| node.topic_name(target).is_none())
            {
                return;
            }
            before = now;
            tokio::select! {
                () = own => {}
                () = of_target => {}
            }
        }
    }

    /// Scans the records of a schedule topic. Returns whether none remain.
    async fn find_due(&self, group: &GroupId) -> Result<bool, BrokerError> {
        self.queues.node.agreed_time()?;
        match self.data.key().partition {
            // This completes the replacement of a schedule if its request was interrupted.
            scheduled::CRON_PARTITION => drop(self.update_schedules(group, None).await?),
            _ => self.open(group, None).await?,
        }
        self.catch_up(group).await
    }

    /// Forwards the next batch of a group. Returns `false` if there is none.
    async fn forward_batch(
        &self,
        group: GroupId,
        unsent: &mut Unsent,
    ) -> Result<bool, BrokerError> {
        let (own, log_start) = (group.clone(), self.data.start_offset());
        let listing = self.queue.call(move |queues, now, effects| {
            queues.log_start_moved(now, log_start, effects);
            queues.outbox(&own)
        });
        let Some(Outbox { last, records }) = listing.await? else {
            return Ok(false);
        };
        let in_flight = last.as_ref().filter(|last| !last.ranges.is_empty());
        let (batch, shipment) = match unsent.remove(&group).filter(|it| Some(&it.0) == in_flight) {
            Some(kept) => kept,
            None => {
                let resent = in_flight.map(|it| it.partition);
                let Some(shipment) = self.shipment(&group, &records, resent).await? else {
                    let dropping = self.queue.call(move |queues, now, effects| {
                        queues.drop_dead_letters(now, &group, effects)
                    });
                    dropping.await??;
                    return Ok(false);
                };
                // If the routes of a mixed batch have changed, a target could take other letters
                // for a repetition. A new epoch may repeat letters, but loses none.
                match in_flight
                    .filter(|it| !is_mixed(it.partition) || it.partition == shipment.label)
                {
                    Some(batch) => (batch.clone(), shipment),
                    None => (
                        self.store_batch(group.clone(), last, &shipment).await?,
                        shipment,
                    ),
                }
            }
        };
        if let Err(error) = self.append(&batch, &shipment).await {
            unsent.extend(is_mixed(shipment.label).then_some((group, (batch, shipment))));
            return Err(error);
        }
        let Shipment {
            repeats, others, ..
        } = shipment;
        if let Some(others) = others.into_inner() {
            others.await;
        }
        let ending = self.queue.call(move |queues, now, effects| {
            queues.end_forwarding(now, &group, batch, &repeats, effects)
        });
        ending.await??;
        Ok(true)
    }

    /// Appends the parts of a batch at the same time. They have the same producer epoch, so each
    /// target recognizes a repetition.
    async fn append(&self, batch: &Forwarding, shipment: &Shipment) -> Result<(), BrokerError> {
        let (queues, deadline) = (&**self.queues, Instant::now() + TIMEOUT);
        let producer = Sequenced {
            id: batch.producer,
            epoch: batch.epoch,
            next: Sequence::new(0),
        };
        let mut appending = Vec::new();
        for (key, records) in &shipment.parts {
            let call = move |batch| Append {
                queues,
                batch,
                is_forwarded: true,
            };
            appending.push(
                queues
                    .writer
                    .append((*key, producer), &**records, call, deadline),
            );
        }
        let mut errors = join_all(appending)
            .await
            .into_iter()
            .filter_map(Result::err);
        let failure = errors.find(|error| match error.reason {
            // An earlier attempt stored these records and some that were deleted since.
            Reason::DuplicateSequence => false,
            // The letters were routed before the deletion of this queue, and end with it.
            Reason::UnknownTopic => !is_mixed(shipment.label),
            _ => true,
        });
        failure.map_or(Ok(()), Err)
    }

    /// Stores the next batch of a group, with the next epoch of its producer.
    async fn store_batch(
        &self,
        group: GroupId,
        last: Option<Forwarding>,
        shipment: &Shipment,
    ) -> Result<Forwarding, BrokerError> {
        let mut ranges = Vec::new();
        for &offset in &shipment.offsets {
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
            partition: shipment.label,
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
