//! Passes a copy of a routed message to each of its queues.

use std::{sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, RecordBatch, TimestampMs, batch::BatchBuilder};
use quipu_node::{Lanes, LeaderCall, MemoryBudget, Records, Stored, WriteSource};
use quipu_proto::peer::v1::{VolatileReply, volatile_call::Operation};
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
/// The time in which the sweep ends the queues of a failed node, also after a change of its leader.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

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
                    let could_double = routed.awaits_confirm && routed.targets.len() > 1;
                    let (own, call) = (Arc::clone(self), parcel.to_call());
                    self.router
                        .owners
                        .enqueue(node, call, move |reply| match reply {
                            Ok(reply) => end_volatile(&reply, &parcel, share),
                            Err(error) if could_double => own.await_removal(parcel, share, error),
                            Err(error) => share.end(Err(Refusal::NotFound.error(error.message))),
                        })
                }
                (None, None) => share.end_without_queue(&parcel),
            }
        }
    }

    /// Ends the part of a volatile queue whose node has not answered. Each retry would add a copy
    /// to the other queues, so the confirm waits for the cluster to end this one. If the queue
    /// survives, it may lack the message, which the publisher must learn.
    fn await_removal(&self, parcel: Parcel, share: Share, error: BrokerError) {
        let failure = Refusal::NotFound.error(error.message);
        // Waiting messages must leave memory for other publishers.
        if parcel.queue.number == 0 || self.memory.used() > self.memory.total() / 2 {
            return share.end(Err(failure));
        }
        let (topology, owners) = (
            Arc::clone(&self.router.topology),
            Arc::clone(&self.router.owners),
        );
        let confirming = async move {
            let mut changes = topology.watch(&parcel.queue);
            let removed = timeout(REMOVAL_TIMEOUT, async {
                while topology.entry_of(&parcel.queue).is_some() {
                    // The topology keeps the sender while it has a receiver.
                    let _ = changes.changed().await;
                }
            });
            let Some(Ok(())) = topology.node.stop.run_until_cancelled(removed).await else {
                return share.end(Err(failure));
            };
            owners
                .local
                .discards
                .note(Discard::Unreachable, parcel.queue.name(), 1);
            share.end_without_queue(&parcel);
        };
        let tasks = &self.queues.node.tasks;
        tasks.spawn("confirm of a message", Box::pin(confirming));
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

/// Ends the part of a volatile queue with the reply of its node.
fn end_volatile(reply: &VolatileReply, parcel: &Parcel, share: Share) {
    match reply {
        // A node of 0.6 keeps a queue that is out of memory, and tells its readers nothing. Only an
        // error shows the loss without confirms. It omits the queue, whose name can be a secret.
        VolatileReply { lacks_memory: true, .. } => share.end(Err(Refusal::Precondition.error(
            "a temporary queue has no memory for the message: consume it faster, give it an x-max-length, or raise --memory",
        ))),
        VolatileReply { is_refused: true, .. } => share.end(Err(full(&parcel.queue).into())),
        VolatileReply { is_missing: true, .. } => share.end_without_queue(parcel),
        _ => share.end(Ok(())),
    }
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

#[cfg(test)]
mod tests {
    use quipu_node::MemoryPermit;
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn a_lack_of_memory_on_an_older_node_is_no_refusal_that_the_queue_has_asked_for() {
        let routed = Routed {
            message: Arc::default(),
            is_mandatory: false,
            awaits_confirm: false,
            targets: Vec::new(),
            delay: Duration::ZERO,
            held: None,
        };
        let parcel = Parcel::new(&routed, &Arc::new(Queue::example("q", &[])));
        for (lacks_memory, expected) in [(false, Refusal::Full), (true, Refusal::Precondition)] {
            let (sender, mut confirms) = mpsc::unbounded_channel();
            let share = Share::of(&Arc::new(Ticket::new(1, sender, MemoryPermit::default())));
            let reply = VolatileReply {
                is_refused: true,
                lacks_memory,
                ..VolatileReply::default()
            };
            end_volatile(&reply, &parcel, share);
            let failure = confirms.try_recv().unwrap().failure;
            assert_eq!(failure.map(|it| it.refusal), Some(expected));
        }
    }
}
