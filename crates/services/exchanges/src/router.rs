//! Finds the queues of a message, and the partitions of the replicated ones.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quipu_metadata::{BrokerError, MetadataImage};
use quipu_model::{PartitionId, PartitionKey};
use quipu_proto::{
    internal::v1::{AmqpExchange, AmqpOwner, AmqpQueue},
    peer::v1::volatile_call::Operation,
};

use crate::{
    death::Death,
    error::{ExchangeError, Refusal},
    message::Message,
    names,
    properties::Property,
    queue::{Queue, subject},
    routing::DELAYED,
    sync::TopologyCopy,
    volatile::QueueOwners,
};

#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) queue: Arc<Queue>,
    /// `None` for a volatile queue, and for one whose topic is deleted.
    pub(crate) key: Option<PartitionKey>,
}

/// A message with its queues.
#[derive(Clone, Debug)]
pub struct Routed {
    pub message: Arc<Message>,
    /// Whether the publisher must learn that no queue has the message.
    pub is_mandatory: bool,
    /// Whether the publisher waits for the outcome, and would send a refused message again.
    pub awaits_confirm: bool,
    pub(crate) targets: Vec<Target>,
    /// The time for which the queues hold the message back, in place of a delay queue.
    pub(crate) delay: Duration,
    pub(crate) held: Option<Held>,
}

/// A message for delay queues. It still has the keys in `BCC`.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) message: Arc<Message>,
    pub(crate) delay: Duration,
}

/// The place at which the routing of a message begins.
#[derive(Clone, Copy)]
enum Start<'a> {
    Published,
    /// The delayed exchange that has held the message until now.
    Due(&'a str),
}

impl Routed {
    pub fn has_queues(&self) -> bool {
        !self.targets.is_empty()
    }
}

/// The queues of a message.
struct Reach {
    targets: Vec<Target>,
    delay: Duration,
    /// Whether the queues themselves must wait for the delay.
    delays_in_queues: bool,
    /// The number of the newest entry whose topic the metadata of this node may lack.
    unconfirmed: Option<u64>,
}

impl Reach {
    fn with_letter(mut self, letter: Message) -> Routed {
        self.targets.retain(|it| !letter.would_circle(&it.queue));
        self.with(letter)
    }

    fn with(self, mut message: Message) -> Routed {
        let is_held = self
            .targets
            .iter()
            .any(|it| it.queue.delays_for().is_some());
        let held = is_held.then(|| Held {
            message: Arc::new(message.clone()),
            delay: self.delay,
        });
        message.hide_blind_copies();
        Routed {
            message: Arc::new(message),
            is_mandatory: false,
            awaits_confirm: false,
            targets: self.targets,
            delay: if self.delays_in_queues {
                self.delay
            } else {
                Duration::ZERO
            },
            held,
        }
    }
}

/// Routes messages with this node's copy of the topology.
#[derive(Debug)]
pub struct Router {
    pub(crate) topology: Arc<TopologyCopy>,
    pub(crate) owners: Arc<QueueOwners>,
    /// The metadata of this node has the topics of the queues up to this entry. For a later one,
    /// it may have none, or that of an earlier queue with the same name.
    confirmed: AtomicU64,
}

impl Router {
    pub(crate) fn new(topology: &Arc<TopologyCopy>, owners: &Arc<QueueOwners>) -> Self {
        Self {
            topology: Arc::clone(topology),
            owners: Arc::clone(owners),
            confirmed: AtomicU64::new(0),
        }
    }

    /// Routes the message of a client.
    ///
    /// # Errors
    /// Returns an error if the exchange is missing or internal, or if the topology is unavailable.
    pub async fn route(&self, vhost: &str, message: Message) -> Result<Routed, ExchangeError> {
        self.topology.ensure_current().await?;
        let name = &message.exchange;
        let traits = |it: &AmqpExchange| (it.internal, it.r#type == DELAYED);
        let known = self
            .topology
            .read()
            .vhost(vhost)
            .and_then(|it| it.exchanges.get(name).map(traits));
        let (is_internal, is_delayed) = match known {
            Some(known) => known,
            None => traits(&Box::pin(self.topology.find_exchange(vhost, name)).await?),
        };
        if is_delayed && Message::delay(&message.properties.headers()).is_none() {
            return Err(Refusal::Precondition.error(format!(
                "invalid header x-delay for {}: use a number of milliseconds, up to ten years",
                subject("exchange", vhost, name)
            )));
        }
        if is_internal {
            return Err(Refusal::AccessRefused.error(format!(
                "cannot publish to internal {}",
                subject("exchange", vhost, name)
            )));
        }
        let reach = self.confirmed_reach(vhost, &message, Start::Published);
        Ok(reach.await?.with(message))
    }

    /// Returns a dead letter with its queues, and whether it matches none. The message of a delay
    /// queue has not died, and stays as it is.
    pub(crate) async fn route_dead_letter(
        &self,
        queue: &Queue,
        message: &Message,
        death: Death,
    ) -> Result<(Routed, bool), BrokerError> {
        let start = queue.delays_for().map_or(Start::Published, Start::Due);
        let letter = match start {
            Start::Published => message.died(queue, death, self.topology.node.now()),
            Start::Due(_) => message.clone(),
        };
        let reach = self.confirmed_reach(&queue.vhost, &letter, start).await?;
        let is_unroutable = reach.targets.is_empty();
        Ok((reach.with_letter(letter), is_unroutable))
    }

    /// Routes a dead letter that may be lost, without waiting for the metadata.
    pub(crate) fn route_unstored_letter(
        &self,
        queue: &Queue,
        message: &Message,
        death: Death,
    ) -> (Routed, bool) {
        let letter = message.died(queue, death, self.topology.node.now());
        let reach = self.reach(&queue.vhost, &letter, Start::Published);
        let is_unroutable = reach.targets.is_empty();
        (reach.with_letter(letter), is_unroutable)
    }

    /// Stores the entries of the queues that other protocols have created, because only an entry
    /// keeps the key that signs a user id.
    async fn store_keys(
        &self,
        vhost: &str,
        message: &Message,
        start: Start<'_>,
    ) -> Result<(), BrokerError> {
        for Target { queue, .. } in self.reach(vhost, message, start).targets {
            if queue.number == 0 && queue.volatile_on().is_none() {
                self.topology.ensure_entry(&queue).await?;
                self.topology.propagate().await;
            }
        }
        Ok(())
    }

    async fn confirmed_reach(
        &self,
        vhost: &str,
        message: &Message,
        start: Start<'_>,
    ) -> Result<Reach, BrokerError> {
        if message.properties.get(Property::UserId).is_some() {
            Box::pin(self.store_keys(vhost, message, start)).await?;
        }
        loop {
            let reach = self.reach(vhost, message, start);
            let Some(number) = reach.unconfirmed else {
                return Ok(reach);
            };
            Box::pin(self.topology.node.controller()?.catch_up()).await?;
            self.confirmed.fetch_max(number, Ordering::Release);
        }
    }

    fn reach(&self, vhost: &str, message: &Message, start: Start<'_>) -> Reach {
        // A queue that is live after the image was read has no successor in that image.
        let confirmed = self.confirmed.load(Ordering::Acquire);
        let image = self.topology.node.metadata.image();
        let (keys, headers) = (message.routing_keys(), message.properties.headers());
        let (first, delay) = match start {
            Start::Published => (
                &*message.exchange,
                Message::delay(&headers).unwrap_or_default(),
            ),
            Start::Due(exchange) => (exchange, Duration::ZERO),
        };
        let reached = self
            .topology
            .read()
            .vhost(vhost)
            .map(|it| it.route(first, &keys, &headers, !delay.is_zero()));
        let reached = reached.unwrap_or_default();
        let mut queues = reached.queues;
        if reached.default_exchange {
            let names = keys.iter().filter(|it| !names::is_delay_queue(it));
            queues.extend(names.filter_map(|name| self.queue_named(vhost, name)));
        }
        queues.retain(|it| it.is_live() && it.options.shared_topic.is_none());
        queues.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        queues.dedup_by(|a, b| a.name() == b.name());
        let replicated = queues.iter().filter(|it| it.volatile_on().is_none());
        let target = |queue: Arc<Queue>| Target {
            key: self.partition_of(&image, &queue),
            queue,
        };
        Reach {
            unconfirmed: replicated
                .map(|it| it.number)
                .max()
                .filter(|it| *it > confirmed),
            targets: queues.into_iter().map(target).collect(),
            delay,
            delays_in_queues: reached.delayed_exchange,
        }
    }

    /// Returns the partition of a replicated queue to which this node writes.
    pub(crate) fn partition_of(
        &self,
        image: &MetadataImage,
        queue: &Queue,
    ) -> Option<PartitionKey> {
        let topic = image
            .topic(&queue.resource.topic)
            .filter(|_| queue.volatile_on().is_none())?;
        let partition = self.topology.node.id.get() % topic.assignments.len() as u64;
        Some(topic.key(PartitionId::new(partition as u32)))
    }

    /// Returns the queue that the default exchange has for a key. Only the node of a server-named
    /// queue knows whether it exists.
    fn queue_named(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        let Some(node) = names::node_in(name) else {
            let known = self.topology.read().queue(vhost, name);
            return known.or_else(|| self.topology.foreign_queue(vhost, name));
        };
        let local = self.owners.local.get(vhost, name);
        if local.is_some()
            || (node == self.topology.node.id.get() && !names::is_reply_address(name))
        {
            return local;
        }
        let stored = AmqpQueue {
            name: name.to_owned(),
            owner: Some(AmqpOwner {
                node,
                incarnation: 0,
            }),
            ..AmqpQueue::default()
        };
        Queue::new(vhost, stored, 0).ok().map(Arc::new)
    }

    /// Returns whether a message has a queue. A reply always has one, as in RabbitMQ.
    pub async fn is_routable(&self, routed: &Routed) -> bool {
        for Target { queue, .. } in &routed.targets {
            let is_certain = queue.id() != 0 || names::is_reply_address(queue.name());
            if is_certain
                || Box::pin(self.owners.on_owner(queue, Operation::Describe(false)))
                    .await
                    .is_ok_and(|it| !it.is_missing)
            {
                return true;
            }
        }
        false
    }
}
