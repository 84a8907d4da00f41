//! Registers consumers, so that all nodes know their number and their order.

use std::{sync::Arc, time::Duration};

use quipu_proto::{
    internal::v1::{AmqpConsumer, amqp_entry::Kind},
    peer::v1::{VolatileConsumer, VolatileReply, volatile_call::Operation},
};
use tokio::time::{Instant, sleep};

use crate::{
    entries::{consumer_key, put, remove},
    error::{ExchangeError, Refusal},
    exchanges::{Exchanges, new_id},
    names::is_reply_address,
    queue::Queue,
    volatile_queues::LEASE,
};

/// The interval at which a consumer checks a condition that has no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The locks of a consumer whose node has failed end within this time.
const MAX_HANDOVER: Duration = Duration::from_secs(35);

#[derive(Clone, Debug, Default)]
pub struct NewConsumer {
    pub tag: String,
    pub exclusive: bool,
    pub prefetch: u32,
    /// The user and the address.
    pub client: String,
}

/// The reason why the cluster has ended a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsumerEnd {
    QueueDeleted,
    /// The other nodes have not reached this one for some time.
    Forgotten,
}

/// A consumer that the cluster knows. If it is dropped, the cluster forgets it within its lease.
#[derive(Debug)]
pub struct Registration {
    exchanges: Arc<Exchanges>,
    queue: Arc<Queue>,
    id: u64,
}

impl Exchanges {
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
            client,
        } = new;
        let registration = Registration {
            exchanges: Arc::clone(self),
            queue: Arc::clone(&queue),
            id: new_id(),
        };
        let id = registration.id;
        let in_use = || Refusal::AccessRefused.error(format!("{queue} in exclusive use"));
        if queue.volatile_on().is_some() {
            let reply = self
                .on_owner(
                    &queue,
                    Operation::Consume(VolatileConsumer {
                        id,
                        exclusive,
                        renews: false,
                    }),
                )
                .await?;
            return match reply {
                VolatileReply {
                    is_missing: true, ..
                } => Err(queue.missing()),
                VolatileReply {
                    is_refused: true, ..
                } => Err(in_use()),
                _ => Ok(registration),
            };
        }
        self.consumers.lock().insert(id);
        self.ensure_entry(&queue).await?;
        self.touch(&queue).await?;
        let consumer = AmqpConsumer {
            queue: queue.name().to_owned(),
            id,
            owner: Some(self.owner),
            tag,
            exclusive,
            prefetch,
            client,
        };
        self.change(put(&queue.vhost, Kind::Consumer(consumer), Some(0)))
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
        Ok(registration)
    }
}

impl Registration {
    /// Returns whether the consumer of a replicated queue is the oldest one.
    fn position(&self) -> Result<bool, ConsumerEnd> {
        let topology = self.exchanges.topology.read();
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

    async fn renew(&self) -> Result<VolatileReply, ExchangeError> {
        let renewal = VolatileConsumer {
            id: self.id,
            exclusive: false,
            renews: true,
        };
        self.exchanges
            .on_owner(&self.queue, Operation::Consume(renewal))
            .await
    }

    /// Returns whether the queue may have further consumers.
    pub fn has_rivals(&self) -> bool {
        match self.queue.volatile_on() {
            Some(_) => !self.queue.is_exclusive() && !is_reply_address(self.queue.name()),
            None => self.exchanges.topology.read().count_consumers(&self.queue) > 1,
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
            let mut changes = self.exchanges.topology.write().watch(&self.queue);
            while self.position() != Ok(true) {
                // The topology keeps the sender while it has a receiver.
                let _ = changes.changed().await;
            }
        }
        let deadline = Instant::now() + MAX_HANDOVER;
        while Instant::now() < deadline
            && !self
                .exchanges
                .counts(&self.queue, false)
                .await
                .is_ok_and(|it| it.locked == 0)
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps the consumer registered, and resolves when it is not any more.
    pub async fn ended(&self) -> ConsumerEnd {
        if self.queue.volatile_on().is_none() {
            let mut changes = self.exchanges.topology.write().watch(&self.queue);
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
                Ok(reply) if reply.is_missing => return ConsumerEnd::QueueDeleted,
                Ok(reply) if reply.is_refused => return ConsumerEnd::Forgotten,
                Ok(_) => renewed_at = Instant::now(),
                Err(_) if renewed_at.elapsed() >= LEASE => return ConsumerEnd::QueueDeleted,
                Err(_) => {}
            }
        }
    }

    /// Removes the consumer, and an auto-delete queue with its last one. After an error, the
    /// cluster does that later.
    pub async fn end(&self) {
        let (exchanges, queue) = (&self.exchanges, &self.queue);
        if queue.volatile_on().is_none() {
            if self.position().is_ok() {
                let _ = exchanges.touch(queue).await;
                let _ = exchanges
                    .change(remove(consumer_key(&queue.vhost, self.id), None))
                    .await;
            }
        } else if exchanges
            .on_owner(queue, Operation::Cancel(self.id))
            .await
            .is_ok_and(|it| it.is_missing)
        {
            let _ = exchanges.remove_volatile_entry(queue).await;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.exchanges.consumers.lock().remove(&self.id);
    }
}
