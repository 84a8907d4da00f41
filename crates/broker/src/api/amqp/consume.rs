//! Receives and settles the messages of replicated and volatile queues alike.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_coordinator::{group::MemberId, queue::Settlement};
use quipu_exchanges::{Delivery, ExchangeError, NewConsumer, Queue, Registration};
use quipu_metadata::{Reason, Traffic};
use quipu_node::MemoryPermit;
use quipu_queues::QueueMember;
use tokio::time::Instant;

use super::{AmqpCalls, Reply, order::Order};
use crate::api::{QueueReceiver, Session};

/// The duration of a lock, whatever the settings of its group are.
pub const LOCK_DURATION: Duration = Duration::from_secs(30);
const MAX_RESERVED_BYTES: usize = 1 << 20;
/// A consumer can hold a million messages, which would fit into no request between nodes.
const MAX_SETTLEMENTS: usize = 10_000;

/// Locks the messages of a queue for one member.
#[derive(Debug)]
pub struct Receiver {
    session: Arc<Session>,
    queue: Arc<Queue>,
    /// `None` for a volatile queue.
    replicated: Option<Box<QueueReceiver>>,
    /// Set for a single active consumer.
    order: Option<Order>,
}

#[derive(Debug)]
pub struct Deliveries {
    pub messages: Vec<Delivery>,
    /// Keep it until the messages are sent.
    pub memory: Option<MemoryPermit>,
}

impl Receiver {
    /// # Errors
    /// Returns an error if the client may not read the queue, or if it is gone or a stream.
    pub fn new(
        session: &Arc<Session>,
        queue: &Arc<Queue>,
        member: &MemberId,
    ) -> Result<Self, ExchangeError> {
        session.amqp(&queue.vhost).check_reader(queue)?;
        queue.check_readable()?;
        let replicated = queue.volatile_on().is_none().then(|| {
            let member = QueueMember {
                queue: queue.resource.clone(),
                id: member.clone(),
                lock_duration: Some(LOCK_DURATION),
                batch_keys: false,
            };
            session.queues().queue_receiver(member).map(Box::new)
        });
        Ok(Self {
            session: Arc::clone(session),
            queue: Arc::clone(queue),
            replicated: replicated.transpose().map_err(|it| queue.explain(it))?,
            order: None,
        })
    }

    /// Lets no message overtake one whose delivery was lost between the nodes. The member must have
    /// no other receiver.
    pub fn keep_order(&mut self, member: &MemberId) {
        self.order = Some(Order::new(member.clone()));
    }

    /// Returns the time until the client's quota allows the next [`Receiver::take`].
    pub fn throttle_time(&self) -> Duration {
        self.session.records().throttle_time(Traffic::Fetch)
    }

    /// Resolves when [`Receiver::take`] may find messages or fail. This method is cancel safe.
    pub fn ready(&mut self) -> BoxFuture<'_, ()> {
        match &mut self.replicated {
            Some(receiver) => Box::pin(receiver.ready()),
            None => Box::pin(async {
                self.session
                    .unrestricted()
                    .exchanges
                    .owners
                    .volatile_ready(&self.queue)
                    .await;
            }),
        }
    }

    /// Locks available messages for 30 seconds, and charges them to the client's quota. If the
    /// future is dropped, messages may stay locked until then.
    pub fn take(&mut self, max_messages: u32) -> Reply<'_, Deliveries> {
        Box::pin(async move {
            let (calls, queue) = (self.session.amqp(&self.queue.vhost), &*self.queue);
            let taken = match &mut self.replicated {
                Some(receiver) => {
                    if let Some(order) = &mut self.order {
                        Box::pin(order.return_strays(calls, queue)).await?;
                    }
                    let mut taken = receiver
                        .take(max_messages)
                        .await
                        .and_then(quipu_queues::Taken::unless_damaged)
                        .map_err(|it| queue.explain(it))?;
                    if let Some(order) = &mut self.order {
                        Box::pin(order.admit(calls, queue, &mut taken.messages)).await;
                    }
                    let later = calls.exchanges().topology.later_entry(queue);
                    let queue = later.as_deref().unwrap_or(queue);
                    let messages = taken.messages.into_iter().map(|it| Delivery::of(it, queue));
                    Deliveries {
                        messages: messages.collect(),
                        memory: taken.memory,
                    }
                }
                None => {
                    calls.check_reader(queue)?;
                    let messages = calls
                        .exchanges()
                        .owners
                        .take_volatile(queue, max_messages)
                        .await?;
                    let bytes: usize = messages.iter().map(|it| it.message.body.len()).sum();
                    self.session.records().charge_fetch(bytes);
                    let memory = self
                        .session
                        .memory()
                        .reserve_for_response(bytes.min(MAX_RESERVED_BYTES))
                        .await?;
                    Deliveries {
                        messages,
                        memory: Some(memory),
                    }
                }
            };
            calls
                .metrics()
                .delivered
                .inc_by(taken.messages.len() as u64);
            Ok(taken)
        })
    }
}

impl<'a> AmqpCalls<'a> {
    /// Adds a consumer to a queue.
    pub fn register(self, queue: Arc<Queue>, mut new: NewConsumer) -> Reply<'a, Registration> {
        Box::pin(async move {
            self.check_reader(&queue)?;
            let caller = self.session.caller();
            new.client = format!("{}@{}", caller.principal().name(), caller.address());
            self.exchanges().consumers.register(queue, new).await
        })
    }

    /// Returns a queue with the policy that applies to it at present.
    pub fn with_present_policy(self, queue: &Arc<Queue>) -> Arc<Queue> {
        let current = self.exchanges().topology.entry_of(queue);
        current.unwrap_or_else(|| Arc::clone(queue))
    }

    /// Removes a consumer, and an auto-delete queue with its last one.
    pub fn end_consumer(self, consumer: &'a Registration) -> BoxFuture<'a, ()> {
        Box::pin(self.exchanges().end_consumer(consumer))
    }

    /// Stores the outcomes of deliveries. It retries for as long as their locks can last. A message
    /// whose outcome is not stored is delivered again. Returns whether there is no such message.
    pub fn settle(
        self,
        queue: &'a Queue,
        member: &'a MemberId,
        mut settlements: Vec<Settlement>,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if queue.volatile_on().is_some() {
                return self
                    .exchanges()
                    .owners
                    .settle_volatile(queue, settlements)
                    .await;
            }
            let (deadline, node) = (
                Instant::now() + LOCK_DURATION,
                &self.session.unrestricted().node,
            );
            let is_gone = |reason| matches!(reason, Reason::UnknownTopic | Reason::UnknownGroup);
            let mut is_stored = true;
            while !settlements.is_empty() && Instant::now() < deadline && !node.stop.is_cancelled()
            {
                let part = &settlements[..settlements.len().min(MAX_SETTLEMENTS)];
                let settling = self
                    .session
                    .queues()
                    .settle(&queue.resource, member, part.to_vec());
                let mut results = match settling.await {
                    Ok(results) => results.into_iter(),
                    Err(error) => return is_gone(error.reason),
                };
                settlements.retain(|_| match results.next() {
                    Some(Ok(())) => false,
                    Some(Err(error)) => {
                        is_stored &= error.reason.is_retryable() || is_gone(error.reason);
                        error.reason.is_retryable()
                    }
                    None => true,
                });
            }
            is_stored && settlements.is_empty()
        })
    }
}
