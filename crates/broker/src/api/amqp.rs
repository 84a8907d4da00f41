//! Exchanges, bindings and the queues of AMQP. Any node serves these requests.
//!
//! Each request fails if the client lacks the right to it, or if a partition that it needs has no
//! leader for 10 seconds. `docs/amqp.md` lists the rights.

mod admin;
mod consume;
mod order;
mod rights;

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_exchanges::Exchanges;
pub use quipu_exchanges::{
    Confirm, ConsumerEnd, ConsumerOptions, Counts, DEFAULT_VHOST, Declaration, Delivery, Discard,
    Discards, ExchangeError, Malformed, Message, NewConsumer, Properties, Property, Queue,
    REPLY_TO, Refusal, Registration, Routed, Table, TableWriter, Ticket, Value,
};
use quipu_metadata::Reason;
use quipu_model::acl::Operation;
use quipu_node::MemoryPermit;
pub use quipu_proto::internal::v1::{AmqpBinding as Binding, AmqpExchange as Exchange};
use tokio::sync::watch;

pub use self::consume::{Deliveries, LOCK_DURATION, Receiver};
pub use super::amqp_metrics::AmqpMetrics;
use super::session::Session;

type Reply<'a, T> = BoxFuture<'a, Result<T, ExchangeError>>;

/// The requests of a session in one vhost.
#[derive(Clone, Copy, Debug)]
pub struct AmqpCalls<'a> {
    session: &'a Session,
    vhost: &'a str,
}

impl Session {
    /// Returns the requests in a vhost.
    pub fn amqp<'a>(&'a self, vhost: &'a str) -> AmqpCalls<'a> {
        AmqpCalls {
            session: self,
            vhost,
        }
    }
}

impl<'a> AmqpCalls<'a> {
    fn exchanges(self) -> &'a Arc<Exchanges> {
        &self.session.unrestricted().exchanges
    }

    pub fn metrics(self) -> &'a AmqpMetrics {
        &self.session.unrestricted().amqp_metrics
    }

    pub fn discards(self) -> &'a Discards {
        self.exchanges().discards()
    }

    fn audit(self, verb: &str, kind: &str, name: &str) {
        let vhost = self.vhost;
        self.session
            .caller()
            .audit_change(format_args!("{verb} {kind} {name:?} in vhost {vhost:?}"));
    }

    /// Checks that the vhost exists, and that the cluster serves AMQP.
    pub fn open(self) -> Reply<'a, ()> {
        Box::pin(self.exchanges().topology.open_vhost(self.vhost))
    }

    /// Checks that an exchange exists.
    pub fn find_exchange(self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            self.check_exchange(Operation::Describe, name)?;
            self.exchanges()
                .topology
                .find_exchange(self.vhost, name)
                .await
                .map(drop)
        })
    }

    /// Creates an exchange unless an equivalent one exists.
    pub fn declare_exchange(self, new: Exchange) -> Reply<'a, ()> {
        Box::pin(async move {
            if !self.may_exchange(Operation::Describe, &new.name) {
                self.check_exchange(Operation::Create, &new.name)?;
            }
            let authorize = || {
                self.check_new_exchange(&new)?;
                self.audit("created", "exchange", &new.name);
                Ok(())
            };
            let (exchanges, author) = (self.exchanges(), self.session.author());
            exchanges
                .topology
                .declare_exchange(self.vhost, new.clone(), &authorize)
                .await?;
            exchanges
                .provide_delay_queue(self.vhost, &new, author)
                .await
        })
    }

    /// Deletes an exchange, if it exists.
    pub fn delete_exchange(self, name: &'a str, if_unused: bool) -> Reply<'a, ()> {
        Box::pin(async move {
            self.check_exchange(Operation::Delete, name)?;
            self.exchanges()
                .topology
                .delete_exchange(self.vhost, name, if_unused)
                .await?;
            self.audit("deleted", "exchange", name);
            Ok(())
        })
    }

    /// Adds or removes a binding. `connection` must own an exclusive queue.
    pub fn bind(self, binding: Binding, is_added: bool, connection: u64) -> Reply<'a, ()> {
        Box::pin(async move {
            self.check_exchange(Operation::Read, &binding.source)?;
            let queue = if binding.is_to_exchange {
                self.check_exchange(Operation::Write, &binding.destination)?;
                None
            } else {
                self.check_queue(Operation::Write, &binding.destination)?;
                match self
                    .exchanges()
                    .find_queue(self.vhost, &binding.destination)
                    .await
                {
                    Err(error) if !is_added && error.refusal == Refusal::NotFound => return Ok(()),
                    found => Some(found?),
                }
            };
            queue.iter().try_for_each(|it| it.check_owner(connection))?;
            match is_added {
                true => {
                    self.exchanges()
                        .topology
                        .bind(self.vhost, binding, queue.as_deref())
                        .await
                }
                false => self.exchanges().topology.unbind(self.vhost, binding).await,
            }
        })
    }

    /// Creates a queue unless an equivalent one exists.
    pub fn declare_queue(self, declaration: &'a Declaration) -> Reply<'a, Arc<Queue>> {
        Box::pin(async move {
            if !declaration.name.is_empty() {
                self.check_queue(Operation::Describe, &declaration.name)?;
            }
            let authorize = |new: &Queue| {
                let may_claim = self.check_new_queue(new)?;
                // Volatile queues and streams have no group.
                if new.volatile_on().is_none() && new.check_readable().is_ok() {
                    self.session.check_hidden_queues(&new.resource)?;
                }
                Ok(may_claim)
            };
            self.exchanges()
                .declare_queue(self.vhost, declaration, &authorize, self.session.author())
                .await
        })
    }

    /// Creates the queue in which a channel receives direct replies.
    ///
    /// # Errors
    /// Returns an error if the node has no memory for it.
    pub fn declare_reply_queue(self) -> Result<Arc<Queue>, ExchangeError> {
        self.session.caller().check_authenticated()?;
        self.exchanges().declare_reply_queue(self.vhost)
    }

    /// Returns a queue that is not exclusive to another connection. With `is_current`, its number
    /// of consumers includes those that other nodes have just added.
    pub fn find_queue(
        self,
        name: &'a str,
        connection: u64,
        is_current: bool,
    ) -> Reply<'a, Arc<Queue>> {
        Box::pin(async move {
            self.check_queue(Operation::Describe, name)?;
            if is_current {
                self.exchanges().look_up(self.vhost, name).await?;
            }
            let queue = self.exchanges().find_queue(self.vhost, name).await?;
            queue.check_owner(connection).map(|()| queue)
        })
    }

    /// Counts the messages and the consumers of a queue, which restarts its `x-expires`.
    pub fn counts(self, queue: &'a Queue) -> Reply<'a, Counts> {
        Box::pin(self.exchanges().counts(queue, true))
    }

    /// Removes the waiting messages, and returns their number.
    pub fn purge_queue(self, queue: &'a Queue) -> Reply<'a, u64> {
        Box::pin(async move {
            self.check_reader(queue)?;
            let purged = self.exchanges().purge_queue(queue).await?;
            self.audit("purged", "queue", queue.name());
            Ok(purged)
        })
    }

    /// Deletes a queue with its messages.
    pub fn delete_queue(self, queue: &'a Queue) -> Reply<'a, ()> {
        self.delete_queue_if(queue, false)
    }

    /// With `if_empty`, fails if a message waits for a consumer or for its time.
    pub fn delete_queue_if(self, queue: &'a Queue, if_empty: bool) -> Reply<'a, ()> {
        Box::pin(async move {
            // Only its own connection finds an exclusive queue, and must be able to end it.
            if !queue.is_exclusive() {
                self.check_deletion(queue)?;
            }
            if queue.volatile_on().is_none() && !queue.owns_topic() {
                let queues = &self.session.unrestricted().queues;
                // A stream has no group, and the deletion itself handles a queue that is gone.
                match queues.check_deletable(&queue.resource).await {
                    Err(error) if error.reason == Reason::GroupNotEmpty => return Err(error.into()),
                    _ => {}
                }
            }
            let (exchanges, author) = (self.exchanges(), self.session.author());
            match if_empty {
                true => exchanges.delete_empty_queue(queue, author).await,
                false => exchanges.delete_queue(queue, author).await,
            }
        })
    }

    /// Waits for the memory of a message. The caller passes it to the [`Ticket`].
    ///
    /// # Errors
    /// Returns an error if the message exceeds the memory for all messages.
    pub async fn reserve(self, bytes: usize) -> Result<MemoryPermit, ExchangeError> {
        Ok(self.exchanges().publisher.memory.wait(bytes).await?)
    }

    /// Returns the number of queues whose publishers wait for space on a disk.
    pub fn stalled_queues(self) -> watch::Receiver<usize> {
        self.exchanges().publisher.stalled_queues()
    }

    /// Authorizes a message, charges it to the client's quota, and finds its queues.
    ///
    /// # Errors
    /// Returns an error if the message is invalid, or if its exchange is missing or internal.
    pub async fn route(self, message: Message) -> Result<Routed, ExchangeError> {
        message.check()?;
        self.check_publisher(&message)?;
        self.session
            .throttle(1, message.body.len() + message.properties.bytes().len())
            .await;
        self.exchanges().router.route(self.vhost, message).await
    }

    /// Returns whether a message has a queue.
    pub async fn is_routable(self, routed: &Routed) -> bool {
        self.exchanges().router.is_routable(routed).await
    }

    /// Sends a message to its queues. The ticket reports when a majority has synced it in each
    /// replicated one.
    pub fn publish(self, routed: Routed, ticket: Ticket) {
        self.metrics().count_publish(&routed);
        self.exchanges().publisher.publish(routed, ticket);
    }
}
