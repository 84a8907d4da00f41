//! Finds, declares, measures, purges and deletes queues.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{Author, BrokerError};
use quipu_proto::{
    internal::v1::{AmqpQueue, amqp_entry, amqp_queue::State},
    peer::v1::volatile_call::Operation,
};

use tokio::time::sleep;

use crate::{
    consumers::Registration,
    entries::{new_id, put},
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    names,
    options::{KNOWN_ARGUMENTS, Kind},
    queue::{Counts, Queue},
    routes::{MAX_ATTEMPTS, check_flag, check_same, check_unreserved},
    signature::new_key,
    sync::RETRY_BACKOFF,
    table::{Table, Value},
};

/// The connection of an exclusive queue may be closing, if its client has just reconnected.
const LOCKED_ATTEMPTS: usize = 8;
/// A declaration waits this often for the deletion of its name, and then completes it.
const DELETING_ATTEMPTS: usize = 40;

/// The parameters of `queue.declare`.
#[derive(Clone, Debug, Default)]
pub struct Declaration {
    /// Empty for a server-named queue.
    pub name: String,
    pub durable: bool,
    pub exclusive: bool,
    pub auto_delete: bool,
    pub arguments: Table,
    /// The id of the declaring connection.
    pub connection: u64,
}

/// Checks the creation of a queue. Returns whether the client may create its topic.
pub(crate) type Authorize<'a> = &'a (dyn Fn(&Queue) -> Result<bool, BrokerError> + Sync);

fn check_equivalent(new: &Queue, known: &Queue) -> Result<(), ExchangeError> {
    let subject = &known.to_string();
    if new.stored.connection != known.stored.connection {
        return Err(known.locked());
    }
    // A queue of another protocol has no flags, and is as durable as any.
    if known.owns_topic() || known.volatile_on().is_some() {
        check_flag(subject, "durable", new.stored.durable, known.stored.durable)?;
        let kind = |it: &Queue| Some(Value::text(format!("{:?}", it.options.kind).to_lowercase()));
        // RabbitMQ fills in the default type of the vhost, which an imported queue then has.
        if Table::stored(&new.stored.arguments)
            .get("x-queue-type")
            .is_some()
        {
            check_same(subject, "x-queue-type", kind(new), kind(known))?;
        }
    }
    check_flag(
        subject,
        "auto_delete",
        new.stored.auto_delete,
        known.stored.auto_delete,
    )?;
    let argument = |it: &Queue, name| Table::stored(&it.stored.arguments).get(name);
    KNOWN_ARGUMENTS
        .iter()
        .try_for_each(|name| check_same(subject, name, argument(new, name), argument(known, name)))
}

fn check_not_delay_queue(name: &str) -> Result<(), ExchangeError> {
    match names::is_delay_queue(name) {
        true => Err(Refusal::AccessRefused.error(format!(
            "queue name '{name}' is reserved for the messages of a delayed exchange: use another one"
        ))),
        false => Ok(()),
    }
}

impl Exchanges {
    /// Returns the current state of a queue, which may be one that is being created or deleted.
    pub async fn look_up(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<Option<Arc<Queue>>, ExchangeError> {
        if let Some(node) = names::node_in(name) {
            return self.owners.find_volatile(vhost, name, node).await;
        }
        self.topology.refresh().await?;
        let known = self.topology.read().queue(vhost, name);
        Ok(known.or_else(|| self.topology.foreign_queue(vhost, name)))
    }

    /// # Errors
    /// Returns an error if the queue does not exist.
    pub async fn find_queue(&self, vhost: &str, name: &str) -> Result<Arc<Queue>, ExchangeError> {
        check_not_delay_queue(name)?;
        self.topology.ensure_current().await?;
        let known = self
            .topology
            .read()
            .queue(vhost, name)
            .filter(|it| it.is_live());
        let found = match known {
            Some(known) => Some(known),
            None => self.look_up(vhost, name).await?.filter(|it| it.is_live()),
        };
        let found = found.ok_or_else(|| ExchangeError::missing("queue", vhost, name))?;
        if self.is_ahead_of_metadata(&found) {
            Box::pin(self.node.controller()?.catch_up()).await?;
        }
        Ok(found)
    }

    fn new_queue(
        &self,
        vhost: &str,
        declaration: &Declaration,
        name: String,
    ) -> Result<Queue, ExchangeError> {
        let Declaration {
            durable,
            exclusive,
            auto_delete,
            ..
        } = *declaration;
        let stored = AmqpQueue {
            name,
            id: new_id(),
            durable,
            auto_delete,
            arguments: Bytes::copy_from_slice(declaration.arguments.bytes()),
            connection: if exclusive { declaration.connection } else { 0 },
            ..AmqpQueue::default()
        };
        let mut queue = self.with_policy(&Queue::new(vhost, stored, 0)?)?;
        let is_plain = queue.options.kind == Kind::Classic && queue.options.shared_topic.is_none();
        if !(exclusive || auto_delete && !(durable && is_plain) || declaration.name.is_empty()) {
            queue.stored.set_state(State::Creating);
            queue.stored.user_key = new_key();
            queue.stored.owns_topic = self
                .node
                .metadata
                .image()
                .topic(&queue.resource.topic)
                .is_none();
        } else if is_plain {
            queue.stored.owner = Some(self.owner);
        } else {
            return Err(Refusal::Precondition.error(format!("invalid property for {queue}: a quorum queue, a stream or a reader of a topic needs a name, and is neither exclusive nor auto-delete")));
        }
        Ok(queue)
    }

    /// Creates the queue in which a channel receives direct replies.
    ///
    /// # Errors
    /// Returns an error if the node has no memory for it.
    pub fn declare_reply_queue(&self, vhost: &str) -> Result<Arc<Queue>, ExchangeError> {
        let declaration = Declaration {
            auto_delete: true,
            ..Declaration::default()
        };
        self.volatile.insert(self.new_queue(
            vhost,
            &declaration,
            names::generate(self.node.id, true),
        )?)
    }

    /// Creates a queue unless an equivalent one exists. Only a creation calls `authorize`.
    ///
    /// # Errors
    /// Returns an error if the queue is invalid, differs from the existing one, or is locked.
    pub async fn declare_queue(
        &self,
        vhost: &str,
        declaration: &Declaration,
        authorize: Authorize<'_>,
        author: Author<'_>,
    ) -> Result<Arc<Queue>, ExchangeError> {
        check_not_delay_queue(&declaration.name)?;
        self.declare(vhost, declaration, authorize, author).await
    }

    pub(crate) async fn declare(
        &self,
        vhost: &str,
        declaration: &Declaration,
        authorize: Authorize<'_>,
        author: Author<'_>,
    ) -> Result<Arc<Queue>, ExchangeError> {
        let name = &declaration.name;
        if name.is_empty() {
            let new = self.new_queue(vhost, declaration, names::generate(self.node.id, false))?;
            new.check_effects()?;
            authorize(&new)?;
            return self.volatile.insert(new);
        }
        for attempt in 0..MAX_ATTEMPTS {
            let (known, mut new) = (
                self.look_up(vhost, name).await?,
                self.new_queue(vhost, declaration, name.clone())?,
            );
            let expected = match known {
                None => 0,
                // The node that began the deletion can have failed.
                Some(known)
                    if known.stored.state() == State::Deleting && attempt >= DELETING_ATTEMPTS =>
                {
                    self.complete_deletion(&known, None).await?;
                    continue;
                }
                Some(known)
                    if known.stored.state() == State::Deleting
                        || known.volatile_on().is_none()
                            && known.is_closing(&self.node.metadata.image()) =>
                {
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Some(known) if self.is_abandoned(&known).await? => known.number,
                Some(known)
                    if attempt < LOCKED_ATTEMPTS
                        && known.check_owner(declaration.connection).is_err() =>
                {
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Some(known) => {
                    check_equivalent(&new, &known)?;
                    match self.complete_creation(known, author).await? {
                        Some(queue) => return Ok(queue),
                        None => continue,
                    }
                }
            };
            if new.delays_for().is_none() {
                check_unreserved("queue", name)?;
            }
            new.check_effects()?;
            if new.volatile_on().is_none() {
                // An old image can still have the topic of the previous queue with this name.
                self.node.controller()?.catch_up().await?;
                new = self.new_queue(vhost, declaration, name.clone())?;
            }
            let may_claim = authorize(&new)?;
            if let Some(topic) = new
                .options
                .shared_topic
                .as_ref()
                .filter(|_| new.owns_topic())
            {
                return Err(Refusal::NotFound
                    .error(format!("no topic '{topic}' for {new}: create it first")));
            }
            new.stored.owns_topic |= may_claim && self.may_claim(&new);
            if let Some(queue) = self.create(new, expected, author).await? {
                return Ok(queue);
            }
        }
        Err(ExchangeError::contended(name))
    }

    /// Returns whether a reader or a deleted queue has left the topic of a new queue.
    fn may_claim(&self, new: &Queue) -> bool {
        let image = self.node.metadata.image();
        let topic = image.topic(&new.resource.topic);
        new.volatile_on().is_none()
            && new.options.shared_topic.is_none()
            && topic.is_some_and(|it| image.may_claim(it, new.ownership().role))
    }

    /// Returns whether an entry has outlived its process or its topic.
    pub(crate) async fn is_abandoned(&self, queue: &Queue) -> Result<bool, ExchangeError> {
        if let Some(node) = queue.volatile_on() {
            return Ok(!self.node.node_addresses.is_reachable(node)
                || self
                    .owners
                    .on_owner(queue, Operation::Describe(false))
                    .await?
                    .is_missing);
        }
        if queue.is_live() && !self.is_stored(queue) {
            self.node.controller()?.catch_up().await?;
            // The entry routes the dead letters that a deletion still forwards.
            return Ok(!self.is_stored(queue) && !queue.is_closing(&self.node.metadata.image()));
        }
        Ok(false)
    }

    /// Returns `None` if another client was faster.
    async fn create(
        &self,
        new: Queue,
        expected: u64,
        author: Author<'_>,
    ) -> Result<Option<Arc<Queue>>, ExchangeError> {
        // The queue must exist before another node can read its entry.
        let creating = new
            .volatile_on()
            .map(|_| self.volatile.begin(new.clone()))
            .transpose()?;
        self.topology
            .change(put(
                &new.vhost,
                amqp_entry::Kind::Queue(new.stored.clone()),
                Some(expected),
            ))
            .await?;
        let Some(stored) = self
            .topology
            .read()
            .queue(&new.vhost, new.name())
            .filter(|it| it.id() == new.id())
        else {
            return Ok(None);
        };
        let Some(creating) = creating else {
            return self.complete_creation(stored, author).await;
        };
        creating.finish();
        self.topology.propagate().await;
        Ok(Some(stored))
    }

    /// Counts the messages, including those that this node is still sending to the queue.
    ///
    /// # Errors
    /// Returns an error if the queue is gone or unavailable.
    pub async fn counts(&self, queue: &Queue, is_use: bool) -> Result<Counts, ExchangeError> {
        self.publisher.flush(queue).await;
        if queue.volatile_on().is_some() {
            return self
                .owners
                .count_volatile(queue, Operation::Describe(is_use))
                .await;
        }
        if is_use {
            self.topology.touch(queue).await?;
        }
        let length = match queue.options.kind {
            Kind::Stream => Ok(quipu_queues::QueueLength::default()),
            _ => self.queues.queue_length(&queue.resource).await,
        };
        let length = length.map_err(|error| queue.explain(error))?;
        let pushers = u32::from(self.queues.has_subscription(&queue.resource));
        let consumers = self.topology.read().count_consumers(queue) as u32 + pushers;
        Ok(Counts {
            waiting: length.waiting,
            locked: length.locked,
            consumers,
        })
    }

    /// Removes the waiting messages, and returns their number.
    ///
    /// # Errors
    /// Returns an error if the queue is gone or unavailable.
    pub async fn purge_queue(&self, queue: &Queue) -> Result<u64, ExchangeError> {
        queue.check_readable()?;
        self.publisher.flush(queue).await;
        match queue.volatile_on() {
            Some(_) => Ok(self
                .owners
                .count_volatile(queue, Operation::Purge(true))
                .await?
                .waiting),
            None => self
                .queues
                .purge_queue(&queue.resource)
                .await
                .map_err(|it| queue.explain(it)),
        }
    }

    /// Removes a consumer, and an auto-delete queue with its last one. After an error, the cluster
    /// does that later.
    pub async fn end_consumer(&self, consumer: &Registration) {
        consumer.end().await;
        let queue = &consumer.queue;
        let current = self.topology.read().queue(&queue.vhost, queue.name());
        let has_ended =
            |it: &Arc<Queue>| it.stored.auto_delete && it.stored.state() == State::Deleting;
        if let Some(ended) = current.filter(has_ended) {
            let _ = self.complete_deletion(&ended, None).await;
        }
    }

    /// Deletes a queue with its messages and its bindings, unless it is gone.
    ///
    /// # Errors
    /// Returns an error if the queue is unavailable. The cluster may still complete the deletion.
    pub async fn delete_queue(
        &self,
        queue: &Queue,
        author: Author<'_>,
    ) -> Result<(), ExchangeError> {
        if queue.volatile_on().is_some() {
            self.owners.on_owner(queue, Operation::Delete(true)).await?;
            return Ok(self.topology.remove_volatile_entry(queue).await?);
        }
        self.topology.ensure_entry(queue).await?;
        for _ in 0..MAX_ATTEMPTS {
            let current = self.topology.read().queue(&queue.vhost, queue.name());
            match current.filter(|it| it.id() == queue.id()) {
                None => return Ok(()),
                Some(current) if current.stored.state() == State::Deleting => {
                    return Ok(self.complete_deletion(&current, author).await?);
                }
                Some(current) => {
                    self.topology
                        .store_entry(&current, |it| it.set_state(State::Deleting))
                        .await?
                }
            };
        }
        Err(ExchangeError::contended(queue.name()))
    }
}
