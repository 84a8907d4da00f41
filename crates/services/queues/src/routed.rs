//! The work of an AMQP queue that needs no consumer: expiry, the maximum length, and dead letters
//! that an exchange routes.

use std::sync::Weak;

use quipu_coordinator::{
    group::GroupId,
    queue::{Forwarding, Outbox},
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, PartitionId, Sequence, TimestampMs, TopicName, batch::Record};

use crate::{
    dead_letter::dead_letter,
    forward::MAX_BATCH_BYTES,
    led::LedQueue,
    messages::{BatchSource, QueueName},
    new_batch::build_batch,
    pages::record_bytes,
    queues::Queues,
    router::LetterRouter,
};

impl Queues {
    /// Sets the router once, before the node starts. It is a part that is built on the queues.
    pub fn set_router(&self, router: Weak<dyn LetterRouter>) {
        assert!(self.router.set(router).is_ok(), "the queues have a router");
    }
}

impl LedQueue<'_> {
    /// Applies expiry, and the maximum length up to `end`. Returns the time of the next call.
    pub(crate) async fn enforce_limits(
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

    /// Forwards a batch to each target. The same producer epoch goes to all of them, so each one
    /// recognizes a repetition.
    pub(crate) async fn forward_routed(
        &self,
        group: GroupId,
        outbox: Outbox,
    ) -> Result<(), BrokerError> {
        let Outbox { last, records } = outbox;
        let in_flight = last.clone().filter(|last| !last.ranges.is_empty());
        let (mut letters, mut ended, mut bytes) = (Vec::new(), Vec::new(), 0);
        for outgoing in &records {
            let Some(record) = self
                .queues
                .pages
                .record(&self.data, outgoing.offset)
                .await?
            else {
                // Compaction has removed the record, which ends with its neighbors.
                ended.push(outgoing.offset);
                continue;
            };
            bytes += record_bytes(&record);
            if bytes > MAX_BATCH_BYTES && in_flight.is_none() && !letters.is_empty() {
                break;
            }
            letters.push((record, outgoing));
        }

        let router = self.queues.router.get().and_then(Weak::upgrade);
        let router = router.ok_or_else(BrokerError::shutting_down)?;
        let routed = router.route(&group, &letters, in_flight.is_some()).await?;
        let batch = match in_flight {
            Some(batch) => batch,
            None => {
                ended.extend(routed.chosen.iter().map(|it| letters[*it].1.offset));
                ended.sort_unstable();
                self.store_batch(group.clone(), last, ended, PartitionId::default())
                    .await?
            }
        };
        for (topic, records) in &routed.batches {
            self.append_letters(topic, records, &batch).await?;
        }
        routed.others.await;
        if routed.is_unroutable
            && let Some(target) = self.target(&group).await?
        {
            let queue = QueueName {
                topic: self.topic.name.clone(),
                group: group.clone(),
            };
            let (origin, now) = ((&queue, self.data.key().partition), self.queues.node.now());
            let kept = routed
                .chosen
                .iter()
                .map(|it| &letters[*it])
                .map(|(record, failed)| {
                    dead_letter(origin, failed, Some(record.clone()), true, now)
                });
            self.append_letters(&target.name, &kept.collect::<Vec<_>>(), &batch)
                .await?;
        }
        let group = group.clone();
        let ending = self.queue.call(move |queues, now, effects| {
            queues.end_forwarding(now, &group, batch, &[], effects)
        });
        Ok(ending.await??)
    }

    async fn append_letters(
        &self,
        topic: &TopicName,
        records: &[Record],
        batch: &Forwarding,
    ) -> Result<(), BrokerError> {
        let built =
            build_batch(records)?.with_producer(batch.producer, batch.epoch, Sequence::new(0));
        match self
            .queues
            .append_anywhere(topic, batch.partition, built, BatchSource::Forwarded)
            .await
        {
            Err(error) if error.reason == Reason::DuplicateSequence => Ok(()),
            appended => appended.map(drop),
        }
    }
}
