//! Passes a copy of a routed message to each of its queues.

use std::{sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, RecordBatch, TimestampMs, batch::BatchBuilder};
use quipu_node::{Lanes, LeaderCall, MemoryBudget, Records, Stored, WriteSource};
use quipu_proto::peer::v1::volatile_call::Operation;
use quipu_queues::Queues;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    death::Death,
    discards::Discard,
    error::{ExchangeError, Refusal},
    message::Message,
    options::Overflow,
    parcel::Parcel,
    queue::Queue,
    router::{Routed, Router},
    sync::TIMEOUT,
    ticket::{Share, Ticket},
    volatile::call_of,
    volatile_queues::VolatileQueues,
};

/// The time in which an idle consumer can take the messages of a full queue.
const DEMAND_TIMEOUT: Duration = Duration::from_millis(500);
const DEMAND_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sends the messages of this node's clients to their queues.
#[derive(Debug)]
pub struct Publisher {
    router: Arc<Router>,
    queues: Arc<Queues>,
    lanes: Lanes<Self>,
    /// Limits the messages on their way to the queues.
    pub memory: MemoryBudget,
}

impl Publisher {
    pub(crate) fn new(router: &Arc<Router>, queues: &Arc<Queues>, memory_bytes: usize) -> Self {
        Self {
            router: Arc::clone(router),
            queues: Arc::clone(queues),
            lanes: Lanes::new(&queues.writer),
            memory: MemoryBudget::new(memory_bytes),
        }
    }

    /// Sends a message to its queues. Each queue receives the messages of a caller in order.
    pub fn publish(self: &Arc<Self>, routed: Routed, ticket: Ticket) {
        let ticket = Arc::new(ticket);
        for target in &routed.targets {
            let (parcel, share) = (Parcel::new(&routed, &target.queue), Share::of(&ticket));
            match (target.key, target.queue.volatile_on()) {
                (Some(key), _) => self.submit(key, Published(parcel, share)),
                (None, Some(node)) => {
                    self.router
                        .owners
                        .enqueue(node, parcel.to_call(), move |reply| match reply {
                            Ok(reply) if reply.is_refused => {
                                share.end(Err(full(&parcel.queue).into()))
                            }
                            Ok(reply) if reply.is_missing => share.end_without_queue(&parcel),
                            Ok(_) => share.end(Ok(())),
                            Err(error) => share.end(Err(Refusal::NotFound.error(error.message))),
                        })
                }
                (None, None) => share.end_without_queue(&parcel),
            }
        }
    }

    /// Publishes a dead letter that is not stored anywhere, at most once.
    fn publish_dead_letter(self: &Arc<Self>, queue: &Queue, message: &Message, death: Death) {
        if queue.options.dead_letter_exchange.is_none() {
            return;
        }
        let routed = self.router.route_unstored_letter(queue, message, death);
        let reason = match (routed, self.memory.take(message.size())) {
            ((_, true), _) => Discard::Unroutable,
            ((routed, _), _) if routed.targets.is_empty() => Discard::Cycle,
            ((routed, _), Ok(memory)) => return self.publish(routed, Ticket::unconfirmed(memory)),
            (_, Err(_)) => Discard::Memory,
        };
        let discards = &self.router.owners.local.discards;
        discards.note(reason, queue.name(), 1);
    }

    /// Applies the timeouts of the volatile queues, and publishes their dead letters.
    pub(crate) async fn tend(self: &Arc<Self>, volatile: &VolatileQueues) {
        loop {
            let (letters, next) = volatile.tick();
            for (queue, message, death) in letters {
                self.publish_dead_letter(&queue, &message, death);
            }
            tokio::select! {
                () = volatile.needs_tick() => {}
                () = sleep(next.unwrap_or_default()), if next.is_some() => {}
            }
        }
    }

    /// Waits a limited time for the messages that this node is sending to a queue. Programs expect
    /// to find a message that they have just published.
    pub(crate) async fn flush(&self, queue: &Queue) {
        let key = self
            .router
            .partition_of(&self.queues.node.metadata.image(), queue);
        if let Some(key) = key {
            let _ = timeout(TIMEOUT, self.lanes.flush(key)).await;
        } else if let Some(node) = queue.volatile_on() {
            let call = call_of(queue, Operation::Describe(false));
            let _ = timeout(TIMEOUT, self.router.owners.call_in_order(node, call)).await;
        }
    }

    /// Returns the number of queues that wait for space on a disk.
    pub fn stalled_queues(&self) -> watch::Receiver<usize> {
        self.lanes.stalled.subscribe()
    }

    /// Returns how many bodies of these sizes a queue that refuses messages takes. Other nodes can
    /// take the same room at the same time. Messages for which a consumer has credit get time to
    /// leave.
    async fn room(&self, queue: &Queue, sizes: Vec<u64>) -> Result<usize, BrokerError> {
        let deadline = Instant::now() + DEMAND_TIMEOUT;
        loop {
            let length = match self.queues.queue_length(&queue.resource).await {
                // The append finds out whether the queue is deleted.
                Err(error)
                    if matches!(error.reason, Reason::UnknownTopic | Reason::UnknownGroup) =>
                {
                    Default::default()
                }
                length => length?,
            };
            let free = |max: Option<u64>, used| max.unwrap_or(u64::MAX).saturating_sub(used);
            let places = free(queue.options.max_length, length.waiting);
            let bytes = free(queue.options.max_bytes, length.waiting_bytes);
            let fitting = sizes.iter().scan(bytes, |left, size| {
                *left = left.checked_sub(*size)?;
                Some(())
            });
            if let room @ 1.. = places.min(fitting.count() as u64) {
                return Ok(room as usize);
            }
            let limit = |prefetch| if prefetch == 0 { u32::MAX } else { prefetch };
            let credit: u64 = self
                .router
                .topology
                .read()
                .consumers(queue)
                .map(|it| u64::from(limit(it.prefetch)))
                .sum();
            if credit <= length.locked || Instant::now() >= deadline {
                return Err(full(queue));
            }
            sleep(DEMAND_POLL_INTERVAL).await;
        }
    }
}

fn full(queue: &Queue) -> BrokerError {
    BrokerError::new(Reason::QueueFull, format!("{queue} is full"))
}

/// A message for a replicated queue, with the part of that queue in its ticket.
#[derive(Debug)]
pub struct Published(Parcel, Share);

impl Records for Published {
    fn size(&self) -> usize {
        self.0.size()
    }

    fn append_to(&self, batch: &mut BatchBuilder, now: TimestampMs) {
        self.0.append_to(batch, now);
    }
}

impl WriteSource for Publisher {
    type Write = Published;
    type Position = Offset;
    const TIMEOUT: Duration = Duration::from_secs(30);
    const BATCH_BYTES: usize = 512 << 10;
    const WAITS_FOR_SPACE: bool = true;

    fn lanes(&self) -> &Lanes<Self> {
        &self.lanes
    }

    fn append(&self, batch: RecordBatch) -> impl LeaderCall<Reply = Offset> + Send {
        self.queues.append(batch)
    }

    async fn admit<'a>(
        &self,
        first: &Published,
        all: impl Iterator<Item = &'a Published> + Send,
    ) -> Result<usize, BrokerError> {
        if !first.0.queue.options.refuses_overflow() {
            return Ok(usize::MAX);
        }
        let sizes = all.map(|it| it.0.message.body.len() as u64).collect();
        Box::pin(self.room(&first.0.queue, sizes)).await
    }

    fn end(self: &Arc<Self>, Published(parcel, share): Published, stored: Stored<Offset>) {
        let failure = stored.err().map(ExchangeError::from);
        let refusal = failure.as_ref().map(|it| it.refusal);
        if refusal == Some(Refusal::Full)
            && parcel.queue.options.overflow == Overflow::RejectToDeadLetters
        {
            self.publish_dead_letter(&parcel.queue, &parcel.message, Death::TooLong);
        }
        let topology = &self.router.topology;
        match failure {
            Some(error) if error.refusal != Refusal::NotFound => share.end(Err(error)),
            Some(_) => share.end_without_queue(&parcel),
            None if !parcel.is_mandatory || topology.is_open(&parcel.queue) => share.end(Ok(())),
            None => {
                let topology = Arc::clone(topology);
                let confirming = async move {
                    match topology.stays(&parcel.queue).await {
                        Ok(true) => share.end(Ok(())),
                        Ok(false) => share.end_without_queue(&parcel),
                        Err(error) => share.end(Err(error.into())),
                    }
                };
                let tasks = &self.queues.node.tasks;
                tasks.spawn("confirm of a message", Box::pin(confirming));
            }
        }
    }
}
