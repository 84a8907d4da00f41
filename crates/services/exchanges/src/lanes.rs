//! Carries messages to replicated queues and to the volatile queues of other nodes.
//!
//! Each destination has a *lane*: a task with one request in flight. It batches the messages of all
//! channels, and keeps their order across a failover.

use std::{sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{NodeId, PartitionId, RecordBatch};
use quipu_node::Sequenced;
use quipu_proto::peer::v1::{
    VolatileCall, VolatileMessage, VolatileReply, volatile_call::Operation,
};
use quipu_queues::{BatchSource, build_batch};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    death::Death,
    error::{ExchangeError, Refusal},
    exchanges::Exchanges,
    lane_table::{Destination, Item, Parcel},
    message::Message,
    options::Overflow,
    queue::Queue,
    sync::{RETRY_BACKOFF, TIMEOUT},
    volatile::call_of,
};

/// Half of the default `max.message.bytes`, because the size of a message is an estimate.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// The time after which a message gets `basic.nack`, unless it waits for space on a disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
const DISK_FULL_BACKOFF: Duration = Duration::from_millis(250);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Counts a lane as stalled.
struct Stall<'a>(&'a watch::Sender<usize>);

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|it| *it -= 1);
    }
}

fn full(queue: &Queue) -> ExchangeError {
    Refusal::Full.error(format!("{queue} is full"))
}

impl Parcel {
    pub(crate) fn to_call(&self) -> VolatileCall {
        let Message {
            exchange,
            routing_key,
            properties,
            body,
        } = Message::clone(&self.message);
        let (properties, delay_ms) = (properties.bytes().clone(), self.delay.as_millis() as u64);
        call_of(
            &self.queue,
            Operation::Publish(VolatileMessage {
                exchange,
                routing_key,
                properties,
                body,
                delay_ms,
                ..VolatileMessage::default()
            }),
        )
    }

    /// A queue that is gone drops the message, as if it was deleted a moment later.
    pub(crate) fn end_with(self, reply: &VolatileReply) {
        self.share.end(if reply.is_refused {
            Err(full(&self.queue))
        } else {
            Ok(())
        });
    }
}

impl Exchanges {
    pub(crate) fn dispatch(self: &Arc<Self>, parcel: Parcel) {
        let mut open = self.lanes.open.lock();
        let lane = open
            .entry(Destination::of(&parcel.queue))
            .or_insert_with_key(|destination| {
                let (sender, items) = mpsc::unbounded_channel();
                let running = Arc::clone(self).run_lane(destination.clone(), items);
                let running = self.node.stop.clone().run_until_cancelled_owned(running);
                self.node
                    .tasks
                    .spawn("AMQP lane", Box::pin(async { running.await.unwrap_or(()) }));
                sender
            });
        // The lane of a stopping node is gone. The dropped parcel then fails its ticket.
        drop(lane.send(Item::Parcel(parcel)));
    }

    /// Waits a limited time for the messages that this node is sending to a queue. Programs expect
    /// to find a message that they have just published.
    pub(crate) async fn flush(&self, queue: &Queue) {
        let (sender, flushed) = oneshot::channel();
        let sending = self
            .lanes
            .open
            .lock()
            .get(&Destination::of(queue))
            .map(move |lane| lane.send(Item::Flush(sender)));
        if sending.is_some_and(|it| it.is_ok()) {
            let _ = timeout(TIMEOUT, flushed).await;
        }
    }

    /// Returns the number of queues that wait for space on a disk.
    pub fn stalled_queues(&self) -> watch::Receiver<usize> {
        self.lanes.stalled.subscribe()
    }

    async fn run_lane(
        self: Arc<Self>,
        destination: Destination,
        mut items: mpsc::UnboundedReceiver<Item>,
    ) {
        let (mut producer, mut held) = (None, None);
        loop {
            let Some(first) = (match held.take() {
                Some(parcel) => Some(Item::Parcel(parcel)),
                None => timeout(IDLE_TIMEOUT, items.recv()).await.ok().flatten(),
            }) else {
                let mut open = self.lanes.open.lock();
                if items.is_empty() {
                    open.remove(&destination);
                    return;
                }
                continue;
            };
            let (mut batch, mut bytes, mut flushes) = (Vec::new(), 0, Vec::new());
            for item in std::iter::once(first).chain(std::iter::from_fn(|| items.try_recv().ok())) {
                let Item::Parcel(parcel) = item else {
                    flushes.push(item);
                    continue;
                };
                bytes += parcel.message.size();
                if bytes > MAX_BATCH_BYTES && !batch.is_empty() {
                    held = Some(parcel);
                    break;
                }
                batch.push(parcel);
            }
            match destination {
                _ if batch.is_empty() => {}
                Destination::Topic(..) => self.store(batch, &mut producer).await,
                Destination::Node(node) => self.hand_over(node, batch).await,
            }
        }
    }

    /// The volatile queues of an unreachable node are lost, so their messages are not repeated.
    async fn hand_over(&self, node: NodeId, batch: Vec<Parcel>) {
        match self
            .call_node(node, batch.iter().map(Parcel::to_call).collect())
            .await
        {
            Ok(replies) => batch
                .into_iter()
                .zip(replies)
                .for_each(|(parcel, reply)| parcel.end_with(&reply)),
            Err(error) => {
                let error = Refusal::NotFound.error(error.message);
                batch
                    .into_iter()
                    .for_each(|it| it.share.end(Err(error.clone())));
            }
        }
    }

    async fn store(self: &Arc<Self>, mut batch: Vec<Parcel>, producer: &mut Option<Sequenced>) {
        let queue = Arc::clone(&batch[0].queue);
        let result = match self.refuse_excess(&queue, &mut batch).await {
            Ok(()) if batch.is_empty() => Ok(()),
            Ok(()) => self.append(&queue, &batch, producer).await,
            Err(error) => Err(error),
        };
        let result = result
            .map_err(ExchangeError::from)
            .or_else(|error| match error.refusal {
                // The queue was deleted, with the messages.
                Refusal::NotFound => Ok(()),
                _ => Err(error),
            });
        batch
            .into_iter()
            .for_each(|it| it.share.end(result.clone()));
    }

    /// Applies the maximum length of a queue that refuses messages. Other nodes can take the same
    /// places at the same time.
    async fn refuse_excess(
        self: &Arc<Self>,
        queue: &Arc<Queue>,
        batch: &mut Vec<Parcel>,
    ) -> Result<(), BrokerError> {
        let Some(max) = queue.options.refuses_beyond() else {
            return Ok(());
        };
        let waiting = match self.queues.queue_length(&queue.resource).await {
            // The metadata of this node may be behind. The append finds out.
            Err(error) if matches!(error.reason, Reason::UnknownTopic | Reason::UnknownGroup) => 0,
            length => length?.waiting,
        };
        let room = max.saturating_sub(waiting);
        for refused in batch.split_off(batch.len().min(room as usize)) {
            if queue.options.overflow == Overflow::RejectToDeadLetters {
                self.publish_dead_letter(queue, &refused.message, Death::TooLong);
            }
            refused.share.end(Err(full(queue)));
        }
        Ok(())
    }

    async fn append(
        &self,
        queue: &Queue,
        batch: &[Parcel],
        producer: &mut Option<Sequenced>,
    ) -> Result<(), BrokerError> {
        let now = self.node.now();
        let records: Vec<_> = batch
            .iter()
            .map(|it| it.message.to_record(queue, it.delay, now))
            .collect();
        let (mut deadline, mut is_unknown, mut stall) =
            (Instant::now() + STORE_TIMEOUT, false, None);
        loop {
            let error = match self
                .append_once(queue, build_batch(&records)?, producer)
                .await
            {
                Err(error) if error.reason != Reason::DuplicateSequence => error,
                _ => {
                    producer
                        .iter_mut()
                        .for_each(|it| it.next = it.next.plus(records.len() as u32));
                    return Ok(());
                }
            };
            is_unknown |= error.outcome == Outcome::Indefinite;
            match error.reason {
                Reason::DiskFull => {
                    stall.get_or_insert_with(|| {
                        self.lanes.stalled.send_modify(|it| *it += 1);
                        Stall(&self.lanes.stalled)
                    });
                    deadline = Instant::now() + STORE_TIMEOUT;
                    sleep(DISK_FULL_BACKOFF).await;
                }
                // The partition has forgotten the producer.
                Reason::OutOfOrderSequence
                | Reason::EarlierBatchMissing
                | Reason::ProducerFenced
                    if !is_unknown && Instant::now() < deadline =>
                {
                    *producer = None
                }
                reason
                    if reason.is_retryable()
                        && reason != Reason::QueueFull
                        && Instant::now() < deadline =>
                {
                    sleep(RETRY_BACKOFF).await
                }
                _ => {
                    // The next epoch fences a late copy of this batch.
                    *producer = None;
                    return Err(error);
                }
            }
        }
    }

    async fn append_once(
        &self,
        queue: &Queue,
        batch: RecordBatch,
        producer: &mut Option<Sequenced>,
    ) -> Result<(), BrokerError> {
        let Sequenced { id, epoch, next } = match *producer {
            Some(known) => known,
            None => *producer.insert(self.lanes.producers.next(&self.node).await?),
        };
        let name = &queue.resource.topic;
        let find = || {
            self.node
                .metadata
                .image()
                .topic(name)
                .map(|it| it.assignments.len() as u64)
        };
        if find().is_none() {
            // Only current metadata can show that the queue was deleted.
            self.node.controller()?.catch_up().await?;
        }
        let partitions = find().ok_or_else(|| BrokerError::unknown_topic(name.as_str()))?;
        let partition = PartitionId::new((self.node.id.get() % partitions) as u32);
        let batch = batch.with_producer(id, epoch, next);
        self.queues
            .append_anywhere(name, partition, batch, BatchSource::Client)
            .await
            .map(drop)
    }
}
