//! Routes a message, and passes a copy to each of its queues.

use std::{sync::Arc, time::Duration};

use quipu_proto::{
    internal::v1::{AmqpOwner, AmqpQueue},
    peer::v1::volatile_call::Operation,
};

use crate::{
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    lane_table::Parcel,
    message::{MAX_DURATION_MS, Message},
    names,
    queue::{Queue, subject},
    ticket::{Share, Ticket},
};

/// A message with its queues.
#[derive(Clone, Debug)]
pub struct Routed {
    pub message: Arc<Message>,
    pub(crate) queues: Vec<Arc<Queue>>,
    pub(crate) delay: Duration,
}

impl Routed {
    pub fn has_queues(&self) -> bool {
        !self.queues.is_empty()
    }
}

impl Exchanges {
    /// Routes the message of a client.
    ///
    /// # Errors
    /// Returns an error if the exchange is missing or internal, or if the topology is unavailable.
    pub async fn route(&self, vhost: &str, message: Message) -> Result<Routed, ExchangeError> {
        self.ensure_current().await?;
        let name = &message.exchange;
        let is_internal = self
            .topology
            .read()
            .vhost(vhost)
            .and_then(|it| Some(it.exchanges.get(name)?.internal));
        let is_internal = match is_internal {
            Some(known) => known,
            None => Box::pin(self.find_exchange(vhost, name)).await?.internal,
        };
        if is_internal {
            return Err(Refusal::AccessRefused.error(format!(
                "cannot publish to internal {}",
                subject("exchange", vhost, name)
            )));
        }
        Ok(self.route_now(vhost, message))
    }

    pub(crate) fn route_now(&self, vhost: &str, mut message: Message) -> Routed {
        let (keys, headers) = (message.routing_keys(), message.properties.headers());
        let reached = self
            .topology
            .read()
            .vhost(vhost)
            .map(|it| it.route(&message.exchange, &keys, &headers));
        let mut reached = reached.unwrap_or_default();
        if reached.default_exchange {
            reached
                .queues
                .extend(keys.iter().filter_map(|name| self.queue_named(vhost, name)));
        }
        let mut queues = reached.queues;
        queues.retain(|it| it.is_live() && it.options.shared_topic.is_none());
        queues.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        queues.dedup_by(|a, b| a.name() == b.name());
        let delay = headers.get("x-delay").filter(|_| reached.delayed_exchange);
        let delay = delay.and_then(|it| it.as_integer().or_else(|| it.as_text()?.parse().ok()));
        let delay = delay.and_then(|it| u64::try_from(it).ok()).unwrap_or(0);
        message.hide_blind_copies();
        Routed {
            message: Arc::new(message),
            queues,
            delay: Duration::from_millis(delay.min(MAX_DURATION_MS)),
        }
    }

    /// Returns the queue that the default exchange has for a key. Only the node of a server-named
    /// queue knows whether it exists.
    fn queue_named(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        let Some(node) = names::node_in(name) else {
            let known = self.topology.read().queue(vhost, name);
            return known.or_else(|| self.foreign_queue(vhost, name));
        };
        let local = self.volatile.get(vhost, name);
        if local.is_some() || (node == self.owner.node && !names::is_reply_address(name)) {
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
        for queue in &routed.queues {
            let is_certain = queue.id() != 0 || names::is_reply_address(queue.name());
            if is_certain
                || Box::pin(self.on_owner(queue, Operation::Describe(false)))
                    .await
                    .is_ok_and(|it| !it.is_missing)
            {
                return true;
            }
        }
        false
    }

    /// Sends a message to its queues. Each queue receives the messages of a caller in order.
    pub fn publish(self: &Arc<Self>, routed: Routed, ticket: Ticket) {
        let ticket = Arc::new(ticket);
        for queue in routed.queues {
            let parcel = Parcel {
                message: Arc::clone(&routed.message),
                queue,
                delay: routed.delay,
                share: Share::of(&ticket),
            };
            match parcel.queue.volatile_on() {
                Some(node) if node == self.node.id => {
                    let reply = self.volatile.call(parcel.to_call());
                    parcel.end_with(&reply);
                }
                _ => self.dispatch(parcel),
            }
        }
    }
}
