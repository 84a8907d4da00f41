//! Appends dead letters and scheduled records to their target topics. A failed append is retried
//! until it succeeds.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_coordinator::{
    group::GroupId,
    queue::{Forwarding, Outbox, push_range},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, ProducerEpoch, Sequence, TimestampMs};
use quipu_node::Sequenced;
use tokio::time::{Instant, sleep};

use crate::{
    idle::{GRACE, Growth, Idle},
    led::LedQueue,
    peer::Append,
    route::TIMEOUT,
    scheduled,
    shipment::{Shipment, is_mixed},
};

/// The mixed batches that are not stored yet. Each keeps its routes while this node leads.
pub(crate) type Unsent = HashMap<GroupId, (Forwarding, Shipment)>;

const PAUSE_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl LedQueue<'_> {
    /// Forwards one batch of each group, and scans backlogs. Without work, returns what to wait
    /// for. New records count for the limits of AMQP queues once they are below `settled`.
    pub(crate) async fn forward(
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
            let image = self.queues.node.metadata.image();
            // The leader of the periodic schedules discards all those of a deleted topic.
            if image.cluster_config.bucket.is_delivery_paused || image.topic_by_id(target).is_none()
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
        let (mut has_limits, mut due) = (false, None::<TimestampMs>);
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
        let (scanned, mut has_scans) = (self.high_watermark(), false);
        for group in groups.iter().filter(|it| target.is_none() && !is_amqp(it)) {
            if configs.config(group).queue.scans {
                has_scans = true;
                // The members report a log that cannot be read.
                let scanning = self.unless_bucket_fails(Box::pin(self.catch_up(group)));
                is_busy |= matches!(scanning.await, Ok(Some(false)));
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
            growth: has_scans.then(|| Growth::after(scanned, self.data.high_watermark())),
            due: due.map(|due| Box::pin(sleep(due.since(self.queues.node.now())))),
            topic: self.topic.id,
            target,
            settings: configs.version(self.topic.id, groups.into_iter()),
        }))
    }

    /// Applies expiry, and the maximum length up to `end`. Returns the time of the next call.
    async fn enforce_limits(
        &self,
        group: &GroupId,
        end: Offset,
    ) -> Result<Option<TimestampMs>, BrokerError> {
        let is_complete = self.catch_up_to(group, end).await?;
        self.limit_bytes(group, end).await?;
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
            mut repeats,
            others,
            ..
        } = shipment;
        if !repeats.is_empty() {
            Box::pin(self.end_replaced(&group, &mut repeats)).await?;
        }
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
