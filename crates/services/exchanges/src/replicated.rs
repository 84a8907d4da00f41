//! Creates and deletes the topic and the group of a replicated queue.
//!
//! The entry of the queue is stored before its topic is created, and removed after the topic is
//! deleted. Its state lets any node complete an interrupted operation.

use std::{collections::HashMap, sync::Arc};

use quipu_metadata::{
    AMQP_BYTES_LABEL, AMQP_DELAYS_LABEL, AMQP_EARLIER_TTL_LABEL, AMQP_EXCHANGE_LABEL,
    AMQP_LENGTH_LABEL, AMQP_NAME_LABEL, AMQP_QUEUE_LABEL, AMQP_QUORUM_LABEL, AMQP_SINGLE_LABEL,
    AMQP_TTL_LABEL, Author, BrokerError, DeletionScope, MetadataImage, Outcome, Ownership,
    Provision, Reason, Role,
};
use quipu_proto::internal::v1::{AmqpQueue, amqp_queue::State};
use quipu_queues::NewQueue;

use crate::{
    entries::{queue_key, remove},
    error::ExchangeError,
    exchanges::Exchanges,
    message::Message,
    options::{Kind, Options, Overflow},
    queue::Queue,
};

/// The maximum of `share.delivery.count.limit`.
const MAX_FAILURES: u64 = 10_000;
/// The number of changes of its time to live that a queue remembers.
const MAX_TTL_CHANGES: usize = 16;

fn settings<const N: usize>(pairs: [(&str, String); N]) -> HashMap<String, String> {
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Returns the value of [`AMQP_BYTES_LABEL`] for a queue with a limit in bytes.
pub(crate) fn byte_limit(queue: &Queue) -> Option<String> {
    let options = &queue.options;
    options.max_bytes.map(|it| match options.overflow {
        Overflow::DropHead => it.to_string(),
        _ => "reject".to_owned(),
    })
}

/// Empty values replace those that an earlier queue with this name may have left.
fn group_settings(queue: &Queue) -> HashMap<String, String> {
    let Options {
        ttl,
        max_length,
        overflow,
        dead_letter_exchange,
        ..
    } = &queue.options;
    let max_length = max_length.filter(|_| *overflow == Overflow::DropHead);
    let max_failures = queue
        .options
        .delivery_limit()
        .map(|it| it.saturating_add(1).min(MAX_FAILURES));
    let dead_letters = dead_letter_exchange
        .as_ref()
        .map_or("", |_| "{topic}.{group}.dead");
    let mut all = settings([
        (AMQP_QUEUE_LABEL, queue.id().to_string()),
        // The maximum. Celery holds each delayed task as an unacknowledged message.
        ("share.partition.max.record.locks", "1000000".to_owned()),
        (
            AMQP_SINGLE_LABEL,
            queue.options.has_single_consumer.to_string(),
        ),
        (
            AMQP_QUORUM_LABEL,
            (queue.options.kind == Kind::Quorum).to_string(),
        ),
        (
            AMQP_TTL_LABEL,
            ttl.map(|it| it.as_millis().to_string()).unwrap_or_default(),
        ),
        (
            AMQP_LENGTH_LABEL,
            max_length.map(|it| it.to_string()).unwrap_or_default(),
        ),
        (
            "share.delivery.count.limit",
            max_failures.map_or("-1".to_owned(), |it| it.to_string()),
        ),
        (
            AMQP_EXCHANGE_LABEL,
            dead_letter_exchange.is_some().to_string(),
        ),
        (AMQP_BYTES_LABEL, byte_limit(queue).unwrap_or_default()),
        ("errors.deadletterqueue.topic.name", dead_letters.to_owned()),
    ]);
    if queue.delays_for().is_some() {
        all.insert(AMQP_DELAYS_LABEL.to_owned(), true.to_string());
    }
    let name = queue.ownership().name;
    if name != queue.resource.group.as_str() {
        all.insert(AMQP_NAME_LABEL.to_owned(), name);
    }
    all
}

/// Acknowledged messages stay for a short time only. A stream has the limits of its arguments.
fn topic_settings(queue: &Queue) -> HashMap<String, String> {
    let mut all = settings([
        ("cleanup.policy", "delete".to_owned()),
        ("message.timestamp.type", "LogAppendTime".to_owned()),
        (
            "max.message.bytes",
            (Message::MAX_BODY_BYTES + (1 << 20)).to_string(),
        ),
    ]);
    if queue.options.kind == Kind::Stream {
        let Options {
            max_age, max_bytes, ..
        } = queue.options;
        let limit = |it: Option<u64>| it.map_or("-1".to_owned(), |it| it.to_string());
        all.extend(settings([
            (
                "retention.ms",
                limit(max_age.map(|it| it.as_millis() as u64)),
            ),
            ("retention.bytes", limit(max_bytes)),
        ]));
    } else {
        all.extend(settings([
            ("retention.ms", "3600000".to_owned()),
            ("segment.ms", "3600000".to_owned()),
            ("retention.bytes", (128 << 20).to_string()),
            ("segment.bytes", (32 << 20).to_string()),
        ]));
    }
    all
}

impl Exchanges {
    /// Returns whether the metadata has the topic and the group of a replicated queue.
    pub(crate) fn is_stored(&self, queue: &Queue) -> bool {
        let image = self.node.metadata.image();
        let topic = image.topic(&queue.resource.topic);
        topic.is_some_and(|it| {
            queue.options.kind == Kind::Stream
                || image.group_configs.is_queue(it.id, &queue.resource.group)
        })
    }

    /// Returns whether the metadata of this node lacks a queue, or has its predecessor.
    pub(crate) fn is_ahead_of_metadata(&self, queue: &Queue) -> bool {
        if queue.volatile_on().is_some() {
            return false;
        }
        let (image, group) = (self.node.metadata.image(), &queue.resource.group);
        let label = image.group_configs.setting(group, AMQP_QUEUE_LABEL);
        let is_other = |it: &str| it.parse().ok() != Some(queue.id());
        !self.is_stored(queue) || queue.owns_topic() && label.is_some_and(is_other)
    }

    /// Returns the metadata of a queue, with the label that a change must find. The entry still
    /// exists after the image was read, so a node that pauses cannot change a successor.
    async fn confirm(
        &self,
        queue: &Queue,
    ) -> Result<Option<(Arc<MetadataImage>, HashMap<String, String>)>, BrokerError> {
        self.node.controller()?.catch_up().await?;
        let image = self.node.metadata.image();
        self.topology.refresh().await?;
        let current = self.topology.read().queue(&queue.vhost, queue.name());
        let label = image
            .group_configs
            .setting(&queue.resource.group, AMQP_QUEUE_LABEL);
        let expected = settings([(AMQP_QUEUE_LABEL, label.unwrap_or_default().to_owned())]);
        let is_same =
            |it: Arc<Queue>| (it.id(), it.stored.state) == (queue.id(), queue.stored.state);
        Ok(current.is_some_and(is_same).then_some((image, expected)))
    }

    /// Returns `None` if the queue was deleted meanwhile, or if another node was faster.
    pub(crate) async fn complete_creation(
        &self,
        queue: Arc<Queue>,
        author: Author<'_>,
    ) -> Result<Option<Arc<Queue>>, ExchangeError> {
        if queue.is_live() {
            return Ok(Some(queue));
        }
        let Some((_, expected)) = self.confirm(&queue).await? else {
            return Ok(None);
        };
        let (resource, owner) = (&queue.resource, queue.ownership());
        let asked = Some(owner.clone()).filter(|_| queue.owns_topic());
        let stored = if queue.options.kind == Kind::Stream {
            let asked = asked.unwrap_or(Ownership::LOG);
            let wanted = Provision::new(&resource.topic, Some(1), topic_settings(&queue), asked);
            self.node.provide_topic(wanted, author).await
        } else {
            let new = NewQueue {
                partitions: Some(1),
                topic_settings: topic_settings(&queue),
                settings: group_settings(&queue),
                owner: asked,
                expected,
                ..NewQueue::default()
            };
            self.queues.create_queue(resource, new, author).await
        };
        let topic = match stored {
            Ok(topic) => topic,
            Err(error) if error.reason == Reason::UnknownGroup => return Ok(None),
            Err(error) if error.reason.is_retryable() => return Err(error.into()),
            Err(error) => {
                let key = queue_key(&queue.vhost, queue.name());
                self.topology
                    .change(remove(key, Some(queue.number)))
                    .await?;
                return Err(error.into());
            }
        };
        let owns_topic = self.node.metadata.image().owner_of(&topic).is(owner.role);
        let finish = |it: &mut AmqpQueue| {
            it.set_state(State::Live);
            it.owns_topic &= owns_topic;
        };
        self.topology.store_entry(&queue, finish).await?;
        self.topology.propagate().await;
        Ok(self
            .topology
            .read()
            .queue(&queue.vhost, queue.name())
            .filter(|it| it.id() == queue.id() && it.is_live()))
    }

    /// Changes the settings that differ between two versions of a queue. An operator may have
    /// changed the others.
    pub(crate) async fn change_settings(
        &self,
        before: &Queue,
        after: &Queue,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        let changed = |of: fn(&Queue) -> HashMap<String, String>| {
            let (before, mut set) = (of(before), of(after));
            set.retain(|name, value| before.get(name) != Some(value));
            set
        };
        let (controller, resource) = (self.node.controller()?, &after.resource);
        if after.options.kind == Kind::Stream {
            return controller
                .alter_topic(
                    resource.topic.as_str(),
                    changed(topic_settings),
                    Vec::new(),
                    author,
                )
                .await
                .map(drop);
        }
        let mut set = changed(group_settings);
        if set.contains_key(AMQP_TTL_LABEL) {
            // The queue gives a message its limit only when it scans the record.
            let earlier = group_settings(before)
                .remove(AMQP_TTL_LABEL)
                .unwrap_or_default();
            let (image, last) = (
                self.node.metadata.image(),
                format!("{} {earlier}", self.node.now().get()),
            );
            let known = image
                .group_configs
                .setting(&resource.group, AMQP_EARLIER_TTL_LABEL);
            let mut changes: Vec<_> = known.into_iter().flat_map(|it| it.split(',')).collect();
            changes.push(&last);
            let kept = &changes[changes.len().saturating_sub(MAX_TTL_CHANGES)..];
            set.insert(AMQP_EARLIER_TTL_LABEL.to_owned(), kept.join(","));
        }
        let new = NewQueue {
            settings: set,
            expected: settings([(AMQP_QUEUE_LABEL, after.id().to_string())]),
            ..NewQueue::default()
        };
        self.queues
            .create_queue(resource, new, author)
            .await
            .map(drop)
    }

    pub(crate) async fn complete_deletion(
        &self,
        queue: &Queue,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        self.topology.propagate().await;
        let Some((image, expected)) = self.confirm(queue).await? else {
            return Ok(());
        };
        let deleted = match (image.topic(&queue.resource.topic), queue.options.kind) {
            (Some(topic), Kind::Stream) if queue.owns_topic() => {
                self.queues
                    .delete_topic(topic, Role::AmqpStream, author)
                    .await
            }
            (None, _) | (_, Kind::Stream) => Ok(()),
            (Some(topic), _) => {
                let scope = match queue.owns_topic() {
                    true => DeletionScope::Owned,
                    false => DeletionScope::Group,
                };
                let name = (topic.id, &queue.resource.group);
                self.queues
                    .delete_queue(name, scope, expected, author)
                    .await
            }
        };
        match deleted {
            Err(error)
                if matches!(error.reason, Reason::UnknownGroup | Reason::UnknownTopic)
                    && error.outcome == Outcome::Definite => {}
            deleted => deleted?,
        }
        self.topology
            .change(remove(
                queue_key(&queue.vhost, queue.name()),
                Some(queue.number),
            ))
            .await
            .map(drop)
    }
}
