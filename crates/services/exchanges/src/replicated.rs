//! Creates and deletes the topic and the group of a replicated queue.
//!
//! The entry of the queue is stored before its topic is created, and removed after the topic is
//! deleted. Its state lets any node complete an interrupted operation.

use std::{collections::HashMap, sync::Arc};

use quipu_metadata::{
    AMQP_LENGTH_LABEL, AMQP_QUEUE_LABEL, AMQP_TTL_LABEL, Author, BrokerError, Reason,
};

use quipu_proto::{
    internal::v1::amqp_queue::State,
    peer::v1::{AlterGroup, DeleteTopicById, change_request::Change},
};
use quipu_queues::{AMQP_TOPIC_LABEL, NewQueue};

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

fn settings<const N: usize>(pairs: [(&str, String); N]) -> HashMap<String, String> {
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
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
    settings([
        (AMQP_QUEUE_LABEL, queue.id().to_string()),
        (
            AMQP_TOPIC_LABEL,
            if queue.owns_topic() {
                queue.resource.topic.to_string()
            } else {
                String::new()
            },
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
        ("errors.deadletterqueue.topic.name", dead_letters.to_owned()),
    ])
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

    /// Returns `None` if the queue was deleted meanwhile.
    pub(crate) async fn complete_creation(
        &self,
        queue: Arc<Queue>,
        author: Author<'_>,
    ) -> Result<Option<Arc<Queue>>, ExchangeError> {
        if queue.is_live() {
            return Ok(Some(queue));
        }
        let key = queue_key(&queue.vhost, queue.name());
        if let Err(error) = self.store_settings(&queue, author).await {
            if !error.reason.is_retryable() {
                self.topology
                    .change(remove(key, Some(queue.number)))
                    .await?;
            }
            return Err(error.into());
        }
        self.topology
            .store_entry(&queue, |it| it.set_state(State::Live))
            .await?;
        self.topology.propagate().await;
        Ok(self
            .topology
            .read()
            .queue(&queue.vhost, queue.name())
            .filter(|it| it.id() == queue.id() && it.is_live()))
    }

    /// Creates the topic and the group.
    async fn store_settings(&self, queue: &Queue, author: Author<'_>) -> Result<(), BrokerError> {
        let (resource, topic_settings) = (&queue.resource, topic_settings(queue));
        if queue.options.kind == Kind::Stream {
            self.queues
                .ensure_topic(&resource.topic, None, topic_settings, author)
                .await?;
        } else {
            let new = NewQueue {
                topic_settings,
                settings: group_settings(queue),
                ..NewQueue::default()
            };
            self.queues.create_queue(resource, new, author).await?;
        }
        // This changes nothing, but the other nodes then know the topic before its entry.
        let unchanged = AlterGroup {
            group: resource.group.to_string(),
            ..AlterGroup::default()
        };
        self.node
            .change_on_all_nodes(Change::AlterGroup(unchanged), author)
            .await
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
        let alter = AlterGroup {
            group: resource.group.to_string(),
            set: changed(group_settings),
            reset: Vec::new(),
        };
        controller
            .change_and_wait(Change::AlterGroup(alter), author)
            .await
    }

    pub(crate) async fn complete_deletion(
        &self,
        queue: &Queue,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        self.topology.propagate().await;
        let (controller, resource) = (self.node.controller()?, &queue.resource);
        controller.catch_up().await?;
        let image = self.node.metadata.image();
        // The entry still exists after the image was read, so the topic is not that of a successor.
        self.topology.refresh().await?;
        if self
            .topology
            .read()
            .queue(&queue.vhost, queue.name())
            .is_none_or(|it| it.id() != queue.id())
        {
            return Ok(());
        }
        match self.queues.delete_queue(resource, author).await {
            Err(error) if matches!(error.reason, Reason::UnknownGroup | Reason::UnknownTopic) => {}
            deleted => deleted?,
        }
        if queue.owns_topic()
            && image.cluster_config.may_delete_topics
            && let Some(topic) = image.topic(&resource.topic)
        {
            let topic_id = topic.id.as_bytes().to_vec().into();
            self.node
                .change_on_all_nodes(
                    Change::DeleteTopicById(DeleteTopicById { topic_id }),
                    author,
                )
                .await?;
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
