//! Registers consumers, so that all nodes know their number and their order.

use std::{collections::HashSet, sync::Arc, time::Duration};

use parking_lot::Mutex;

use quipu_metadata::PRECEDENCE_LEVEL;
use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{AmqpConsumer, AmqpOwner, amqp_entry::Kind},
    peer::v1::{
        PrecedenceRequest, VolatileConsumer, VolatileReply, exchanges_client::ExchangesClient,
        volatile_call::Operation,
    },
};
use quipu_queues::{QueueLength, Queues};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    entries::{cancel, consumer_key, new_id, put, remove},
    error::{ExchangeError, Refusal},
    names::is_reply_address,
    options,
    queue::Queue,
    ranks::{MAX_WAIT, Rank, Ranks},
    sync::TopologyCopy,
    volatile::QueueOwners,
    volatile_queues::LEASE,
};

/// The interval at which a consumer checks a condition that has no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The locks of a consumer whose node has failed end within this time after a change of leader.
const MAX_HANDOVER: Duration = Duration::from_secs(35);
/// The time after which the consumers of a node that does not answer count as blocked.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub struct NewConsumer {
    pub tag: String,
    pub exclusive: bool,
    pub prefetch: u32,
    pub priority: i64,
    /// The user and the address.
    pub client: String,
}

/// The reason why the cluster has ended a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerEnd {
    QueueDeleted,
    /// The volatile queue has exceeded its memory.
    Overrun,
    /// The other nodes have not reached this one for some time.
    Forgotten,
}

/// A consumer that the cluster knows. If it is dropped, the cluster forgets it within its lease.
#[derive(Debug)]
pub struct Registration {
    consumers: Arc<Consumers>,
    pub(crate) queue: Arc<Queue>,
    id: u64,
    rank: Rank,
    /// The nodes with consumers of a higher priority, as a volatile queue has last named them.
    outranking_nodes: Mutex<Vec<u64>>,
}

/// The consumers of this node.
#[derive(Debug)]
pub struct Consumers {
    owner: AmqpOwner,
    topology: Arc<TopologyCopy>,
    owners: Arc<QueueOwners>,
    queues: Arc<Queues>,
    /// The ids of those of replicated queues.
    ids: Mutex<HashSet<u64>>,
    pub(crate) ranks: Ranks,
}

impl Consumers {
    pub(crate) fn new(
        owner: AmqpOwner,
        topology: &Arc<TopologyCopy>,
        owners: &Arc<QueueOwners>,
        queues: &Arc<Queues>,
    ) -> Self {
        Self {
            owner,
            topology: Arc::clone(topology),
            owners: Arc::clone(owners),
            queues: Arc::clone(queues),
            ids: Mutex::default(),
            ranks: Ranks::default(),
        }
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.ids.lock().contains(&id)
    }

    /// Returns whether a node has a consumer with room and a higher priority. A consumer that
    /// cannot be asked must hold up no message.
    async fn ask(&self, node: NodeId, request: PrecedenceRequest) -> bool {
        let own = &self.topology.node;
        if node == own.id {
            return self.ranks.answer(request).await;
        }
        let addresses = &own.node_addresses;
        let can_answer =
            addresses.is_reachable(node) && own.metadata.image().supports(PRECEDENCE_LEVEL);
        let Some(address) = addresses.address_of(node).filter(|_| can_answer) else {
            return false;
        };
        let wait = if request.waits {
            MAX_WAIT
        } else {
            Duration::ZERO
        };
        let deadline = Instant::now() + wait + PRECEDENCE_TIMEOUT;
        let send = |channel| async move { ExchangesClient::new(channel).precedence(request).await };
        let answer = timeout_at(deadline, own.peers.call(&address, send, deadline)).await;
        matches!(answer, Ok(Ok(it)) if it.is_outranked)
    }

    /// Returns `None` if the queue is unavailable.
    async fn count_locked(&self, queue: &Queue) -> Option<QueueLength> {
        if queue.volatile_on().is_none() {
            return self.queues.queue_length(&queue.resource).await.ok();
        }
        let counting = self
            .owners
            .count_volatile(queue, Operation::Describe(false));
        Some(QueueLength {
            locked: counting.await.ok()?.locked,
            ..QueueLength::default()
        })
    }

    /// # Errors
    /// Returns an error if the queue is gone, or if it or the consumer is exclusive and not alone.
    pub async fn register(
        self: &Arc<Self>,
        queue: Arc<Queue>,
        new: NewConsumer,
    ) -> Result<Registration, ExchangeError> {
        let NewConsumer {
            tag,
            exclusive,
            prefetch,
            priority,
            client,
        } = new;
        let registration = Registration {
            consumers: Arc::clone(self),
            queue: Arc::clone(&queue),
            id: new_id(),
            rank: self.ranks.add(queue.id(), priority),
            outranking_nodes: Mutex::default(),
        };
        let id = registration.id;
        let in_use = || Refusal::AccessRefused.error(format!("{queue} in exclusive use"));
        if queue.volatile_on().is_some() {
            let new = VolatileConsumer {
                exclusive,
                ..VolatileConsumer::default()
            };
            return match registration.lease(new).await? {
                VolatileReply {
                    lacks_memory: true, ..
                } => Err(queue.overrun()),
                VolatileReply {
                    is_missing: true, ..
                } => Err(queue.missing()),
                VolatileReply {
                    is_refused: true, ..
                } => Err(in_use()),
                _ => Ok(registration),
            };
        }
        self.ids.lock().insert(id);
        self.topology.ensure_entry(&queue).await?;
        self.topology.touch(&queue).await?;
        let consumer = AmqpConsumer {
            queue: queue.name().to_owned(),
            id,
            owner: Some(self.owner),
            tag,
            exclusive,
            prefetch,
            client,
            priority,
        };
        self.topology
            .change(put(&queue.vhost, Kind::Consumer(consumer), Some(0)))
            .await?;
        // Of two consumers that exclude each other, the one with the earlier entry stays.
        let conflicts = self
            .topology
            .read()
            .consumers(&queue)
            .take_while(|it| it.id != id)
            .any(|it| it.exclusive || exclusive);
        if conflicts {
            registration.end().await;
            return Err(in_use());
        }
        registration.position().map_err(|_| queue.missing())?;
        // The other consumers must give way from the next message on.
        let outranks = self
            .topology
            .read()
            .consumers(&queue)
            .any(|it| it.priority < priority);
        if outranks {
            self.topology.propagate().await;
        }
        Ok(registration)
    }
}

impl Registration {
    /// Returns whether the consumer of a replicated queue is the oldest one.
    fn position(&self) -> Result<bool, ConsumerEnd> {
        let topology = self.consumers.topology.read();
        let queue = topology.queue(&self.queue.vhost, self.queue.name());
        if queue.is_none_or(|it| it.id() != self.queue.id() || !it.is_live()) {
            return Err(ConsumerEnd::QueueDeleted);
        }
        if !topology
            .entries
            .contains_key(&consumer_key(&self.queue.vhost, self.id))
        {
            return Err(ConsumerEnd::Forgotten);
        }
        Ok(topology
            .consumers(&self.queue)
            .next()
            .is_some_and(|it| it.id == self.id))
    }

    /// Adds the consumer to a volatile queue, or renews its lease.
    async fn lease(&self, terms: VolatileConsumer) -> Result<VolatileReply, ExchangeError> {
        let consumer = VolatileConsumer {
            id: self.id,
            priority: self.rank.priority,
            node: self.consumers.owner.node,
            ..terms
        };
        let owners = &self.consumers.owners;
        let reply = owners
            .on_owner(&self.queue, Operation::Consume(consumer))
            .await?;
        self.outranking_nodes
            .lock()
            .clone_from(&reply.outranking_nodes);
        Ok(reply)
    }

    async fn renew(&self) -> Result<VolatileReply, ExchangeError> {
        let renewal = VolatileConsumer {
            renews: true,
            ..VolatileConsumer::default()
        };
        self.lease(renewal).await
    }

    /// Notes whether the client can take a message. While it can, consumers with a lower priority
    /// get none.
    pub fn set_room(&self, has_room: bool) {
        self.rank.set_room(has_room);
    }

    fn question(&self, waits: bool) -> PrecedenceRequest {
        PrecedenceRequest {
            queue: self.queue.id(),
            priority: self.rank.priority,
            waits,
        }
    }

    /// Returns a node on which a consumer with a higher priority has room. A single active consumer
    /// gives way only as in [`Self::hand_over`].
    pub async fn outranked_on(&self) -> Option<NodeId> {
        let topology = &self.consumers.topology;
        if self.queue.options.has_single_consumer {
            return None;
        }
        if self.rank.is_outranked() {
            return Some(topology.node.id);
        }
        let nodes = match self.queue.volatile_on() {
            Some(_) => self.outranking_nodes.lock().clone(),
            None => topology
                .read()
                .outranking_nodes(&self.queue, self.rank.priority),
        };
        for node in nodes.into_iter().map(NodeId::new) {
            if Box::pin(self.consumers.ask(node, self.question(false))).await {
                return Some(node);
            }
        }
        None
    }

    /// Waits until no consumer with a higher priority has room on a node.
    pub async fn give_way(&self, node: NodeId) {
        while Box::pin(self.consumers.ask(node, self.question(true))).await {}
    }

    /// Returns whether the queue may have further consumers.
    pub fn has_rivals(&self) -> bool {
        match self.queue.volatile_on() {
            Some(_) => !self.queue.is_exclusive() && !is_reply_address(self.queue.name()),
            None => self.consumers.topology.read().count_consumers(&self.queue) > 1,
        }
    }

    /// Waits until the consumer may receive messages. A single active consumer starts when its
    /// predecessor has settled its messages, which keeps their order.
    pub async fn activated(&self) {
        if !self.queue.options.has_single_consumer {
            return;
        }
        if self.queue.volatile_on().is_some() {
            while !self
                .renew()
                .await
                .is_ok_and(|it| it.first_consumer == self.id)
            {
                sleep(POLL_INTERVAL).await;
            }
        } else {
            let mut changes = self.consumers.topology.watch(&self.queue);
            while self.position() != Ok(true) {
                // The topology keeps the sender while it has a receiver.
                let _ = changes.changed().await;
            }
        }
        let start = Instant::now();
        loop {
            let waited = start.elapsed();
            if let Some(length) = self.consumers.count_locked(&self.queue).await {
                // Locks that last this long have a holder that is alive, and renews them.
                let lasted = length.loaded_for.map_or(waited, |it| it.min(waited));
                if length.locked == 0 || lasted >= MAX_HANDOVER {
                    return;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether this single active consumer has a rival with a higher priority. As in
    /// RabbitMQ, only a quorum queue looks at it.
    pub fn is_displaced(&self) -> bool {
        let (queue, topology) = (&self.queue, &self.consumers.topology);
        queue.options.has_single_consumer
            && queue.options.kind == options::Kind::Quorum
            && topology
                .read()
                .has_higher_consumer(queue, self.rank.priority)
    }

    /// Goes to the end of the line once the queue's messages are settled, and waits there. It ends
    /// early if the consumer is no longer displaced. No request for messages may be in flight.
    pub async fn hand_over(&self) {
        while self.is_displaced() {
            let length = self.consumers.count_locked(&self.queue).await;
            if length.is_some_and(|it| it.locked == 0) && self.enter_again().await {
                return self.activated().await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stores the entry of the consumer again, which makes it the newest one.
    async fn enter_again(&self) -> bool {
        let (topology, vhost) = (&self.consumers.topology, &self.queue.vhost);
        let key = consumer_key(vhost, self.id);
        let entry = topology.read().entries.get(&key).cloned();
        match entry.and_then(|it| Some(put(vhost, it.kind?, Some(it.number)))) {
            Some(change) => matches!(topology.change(change).await, Ok(true)),
            None => false,
        }
    }

    /// Keeps the consumer registered, and resolves when it is not any more.
    pub async fn ended(&self) -> ConsumerEnd {
        if self.queue.volatile_on().is_none() {
            let mut changes = self.consumers.topology.watch(&self.queue);
            loop {
                match self.position() {
                    Ok(_) => drop(changes.changed().await),
                    Err(end) => return end,
                }
            }
        }
        let mut renewed_at = Instant::now();
        loop {
            sleep(LEASE / 6).await;
            match self.renew().await {
                Ok(reply) if reply.lacks_memory => return ConsumerEnd::Overrun,
                Ok(reply) if reply.is_missing => return ConsumerEnd::QueueDeleted,
                Ok(reply) if reply.is_refused => return ConsumerEnd::Forgotten,
                Ok(_) => renewed_at = Instant::now(),
                Err(_) if renewed_at.elapsed() >= LEASE => return ConsumerEnd::QueueDeleted,
                Err(_) => {}
            }
        }
    }

    /// Removes the consumer. An auto-delete queue ends with its last one. After an error, the
    /// cluster does that later.
    pub(crate) async fn end(&self) {
        let (
            Consumers {
                topology, owners, ..
            },
            queue,
        ) = (&*self.consumers, &self.queue);
        if queue.volatile_on().is_none() {
            if self.position().is_ok() {
                let _ = topology.touch(queue).await;
                let key = consumer_key(&queue.vhost, self.id);
                // The clients of a node that stops return through another one.
                let removal = match topology.node.drain.has_begun() {
                    true => remove(key, None),
                    false => cancel(key, None),
                };
                let _ = topology.change(removal).await;
            }
        } else if owners
            .on_owner(queue, Operation::Cancel(self.id))
            .await
            .is_ok_and(|it| it.is_missing)
        {
            let _ = topology.remove_volatile_entry(queue).await;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.consumers.ids.lock().remove(&self.id);
    }
}
