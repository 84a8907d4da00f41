//! Decides which records the next batch of a group has, and where each of them goes.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_coordinator::{group::GroupId, queue::Outgoing};
use quipu_metadata::{
    BrokerError, Ownership, Provision, Reason, Role, Topic, default_dead_letter_topic,
};
use quipu_model::{
    Offset, PartitionId, PartitionKey, TimestampMs, batch::Record, headers, partition_for_key,
};
use quipu_node::Records;
use twox_hash::XxHash3_64;

use crate::{
    dead_letter::dead_letter,
    led::LedQueue,
    messages::{Cron, QueueName},
    pages::record_bytes,
    queues::Queues,
    router::{Grouping, LetterRouter},
    scheduled,
};

/// The maximum size of a batch with more than one record.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The label of a mixed batch has this bit, which no partition has. The lower ones are a hash of
/// its routes. The hash must never change, because the label is stored.
const MIXED: u32 = 1 << 30;

pub(crate) fn is_mixed(label: PartitionId) -> bool {
    label.get() & MIXED != 0
}

/// The records of a batch, by target.
#[derive(Default)]
pub(crate) struct Shipment {
    /// The offsets of the originals, in ascending order.
    pub offsets: Vec<Offset>,
    /// The group stores it with the batch: the target partition, unless the batch is mixed.
    pub label: PartitionId,
    /// At most one for each partition.
    pub parts: Vec<(PartitionKey, Box<dyn Records>)>,
    /// The next times of periodic records.
    pub repeats: Vec<(Offset, TimestampMs)>,
    /// Delivers the letters to the targets that are not topics.
    pub others: Mutex<Option<BoxFuture<'static, ()>>>,
}

/// A record for the target topic. It has the offset of the original.
struct Copied {
    record: Record,
    /// The next time of a periodic record.
    repeat_at: Option<TimestampMs>,
}

impl Queues {
    /// Sets the router once, before the node starts. It is a part that is built on the queues.
    pub fn set_router(&self, router: Weak<dyn LetterRouter>) {
        assert!(self.router.set(router).is_ok(), "the queues have a router");
    }

    /// # Panics
    /// Panics if it is called twice.
    pub fn set_owner(&self, owner: Weak<dyn quipu_node::Owner>) {
        self.appender
            .owners
            .set(quipu_node::Ending::WhenEmpty, owner);
    }
}

impl LedQueue<'_> {
    /// Returns `None` if the group has no target. `resent` is the label of a stored batch, which
    /// keeps all its records.
    pub(crate) async fn shipment(
        &self,
        group: &GroupId,
        records: &[Outgoing],
        resent: Option<PartitionId>,
    ) -> Result<Option<Shipment>, BrokerError> {
        let config = self.queues.group_config(group);
        if config.queue.follows_amqp && config.queue.has_dead_letters {
            return self.routed(group, records, resent).await.map(Some);
        }
        let Some(target) = self.target(group).await? else {
            return Ok(None);
        };
        let mut copies = self.copy(group, records, &target, resent.is_some()).await?;
        let partitions = target.assignments.len() as u32;
        let label = resent.unwrap_or_else(|| {
            let of = |it: &Copied| Some(partition_for_key(it.record.key.as_ref()?, partitions));
            let first = copies.iter().find_map(of);
            let partition = first.unwrap_or_else(|| rand::random_range(0..partitions));
            copies.retain(|it| of(it).is_none_or(|own| own == partition));
            PartitionId::new(partition)
        });
        let mut shipment = Shipment {
            offsets: copies.iter().map(|it| it.record.offset).collect(),
            label,
            repeats: copies
                .iter()
                .filter_map(|it| Some((it.record.offset, it.repeat_at?)))
                .collect(),
            ..Shipment::default()
        };
        if !copies.is_empty() {
            // The group may have received another dead-letter topic since the batch began.
            let key = target.key(PartitionId::new(label.get() % partitions));
            let records = Vec::from_iter(copies.into_iter().map(|it| it.record));
            shipment.parts.push((key, Box::new(records)));
        }
        Ok(Some(shipment))
    }

    /// Routes the dead letters of an AMQP queue through its exchange.
    async fn routed(
        &self,
        group: &GroupId,
        records: &[Outgoing],
        resent: Option<PartitionId>,
    ) -> Result<Shipment, BrokerError> {
        let (mut letters, mut offsets, mut bytes) = (Vec::new(), Vec::new(), 0);
        for outgoing in records {
            let Some(record) = self.original(group, outgoing).await? else {
                // Compaction has removed the record, which ends with its neighbors.
                offsets.push(outgoing.offset);
                continue;
            };
            bytes += record_bytes(&record);
            if bytes > MAX_BATCH_BYTES && resent.is_none() && !letters.is_empty() {
                break;
            }
            letters.push((record, outgoing));
        }
        let grouping = match resent {
            Some(label) if !is_mixed(label) => Grouping::Repeated,
            _ => Grouping::Mixed,
        };
        let router = self.queues.router.get().and_then(Weak::upgrade);
        let router = router.ok_or_else(BrokerError::shutting_down)?;
        let mut routed = router.route(group, &letters, grouping).await?;
        if !routed.unroutable.is_empty()
            && let Some(target) = self.target(group).await?
        {
            if routed.parts.iter().any(|it| it.0 == target.id) {
                // The topic is also a queue, and can take only one part of a batch.
                routed = router.route(group, &letters, Grouping::Alike).await?;
            }
            let (queue, now) = (self.queue_name(group), self.queues.node.now());
            let origin = (&queue, self.data.key().partition);
            let kept = routed.unroutable.iter().map(|it| &letters[*it]);
            let kept = Vec::from_iter(
                kept.map(|it| dead_letter(origin, it.1, Some(it.0.clone()), true, now)),
            );
            if !kept.is_empty() {
                routed.parts.push((
                    target.id,
                    std::mem::take(&mut routed.unroutable),
                    Box::new(kept),
                ));
            }
        }
        let leaving = (0..routed.count).filter(|it| routed.waiting.binary_search(it).is_err());
        offsets.extend(leaving.map(|it| letters[it].1.offset));
        offsets.sort_unstable();
        let (mut routes, mut parts) = (Vec::new(), Vec::new());
        for (topic, indexes, records) in routed.parts {
            routes.extend(topic.as_bytes());
            routes.extend(
                indexes
                    .iter()
                    .flat_map(|it| letters[*it].1.offset.get().to_le_bytes()),
            );
            let partition = PartitionId::default();
            parts.push((PartitionKey { topic, partition }, records));
        }
        let hash = XxHash3_64::oneshot(&routes) as u32 % MIXED;
        Ok(Shipment {
            offsets,
            label: PartitionId::new(if routed.is_mixed { MIXED | hash } else { 0 }),
            parts,
            repeats: Vec::new(),
            others: Mutex::new(routed.others),
        })
    }

    /// Returns the record to forward, or `None` if compaction has removed it.
    async fn original(
        &self,
        group: &GroupId,
        outgoing: &Outgoing,
    ) -> Result<Option<Record>, BrokerError> {
        if outgoing.redriven.is_some() {
            return Ok(outgoing.redriven.clone());
        }
        let (reader, pages) = (Some((&*self.queue, group)), &self.queues.pages);
        pages.record(reader, &self.data, outgoing.offset).await
    }

    fn queue_name(&self, group: &GroupId) -> QueueName {
        let (topic, group) = (self.topic.name.clone(), group.clone());
        QueueName { topic, group }
    }

    /// Returns the topic to which a group forwards records. Creates a missing dead-letter topic.
    async fn target(&self, group: &GroupId) -> Result<Option<Arc<Topic>>, BrokerError> {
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
        let image = self.queues.node.metadata.image();
        if let Some(known) = image.topic(&name).filter(|it| !image.is_unclaimed(it)) {
            return Ok(Some(Arc::clone(known)));
        }
        // A topic that is created here would prevent the creation of the queue with its attributes.
        if config.is_sqs_queue {
            return Err(BrokerError::new(
                Reason::UnknownTopic,
                format!("dead-letter queue {name} does not exist: create it again"),
            ));
        }
        // RabbitMQ drops unroutable dead letters, so programs do not expect them to fill a disk.
        let (role, retention) = match config.queue.follows_amqp {
            true if default_dead_letter_topic(&self.topic.name, group).as_ref() == Some(&name) => {
                (Role::AmqpDeadLetters, "604800000")
            }
            _ => (Role::DeadLetters, "-1"),
        };
        let queue = match self.topic.stored_owner() {
            Some(owner) if owner.role.is_queue() && self.topic.is_named_like(group) => &owner.name,
            _ => group.as_str(),
        };
        let settings = HashMap::from([("retention.ms".to_owned(), retention.to_owned())]);
        let wanted = Provision::new(&name, None, settings, Ownership::new(role, queue));
        self.queues.node.provide_topic(wanted, None).await.map(Some)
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
        let queue = self.queue_name(group);
        let origin = (&queue, self.data.key().partition);
        let (mut copies, mut bytes) = (Vec::new(), 0);
        for outgoing in records {
            // A batch that is sent again must stay small, even if copying was enabled in between.
            let copies_record = config.copies_dead_letters && bytes <= 2 * MAX_BATCH_BYTES;
            let mut copy = match self.original(group, outgoing).await? {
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
}
