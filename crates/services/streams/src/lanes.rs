//! Carries new entries to their streams.
//!
//! Each stream has a *lane*: an idempotent producer with one batch in flight. The entries of all
//! connections share its batches, and a failover does not duplicate them.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{future::maybe_done, poll};
use quipu_metadata::{BrokerError, Outcome, Reason, Topic};
use quipu_model::{
    TopicId,
    batch::{BatchBuilder, Compression},
};
use quipu_node::Sequenced;
use quipu_proto::{internal::v1::EntryId, peer::v1::stream_call::Operation};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::{
    fields::NewEntries,
    gathering::Gathering,
    lane_table::{Lane, OpenBatch, Request},
    route::TIMEOUT,
    streams::Streams,
};

/// Readers decode a batch from its start, so requests share only batches up to this size.
const SHARED_BATCH_BYTES: usize = 256 << 10;
const FIRST_BATCH_BYTES: usize = 8 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

fn answer(ended: Option<(Vec<Request>, Result<EntryId, BrokerError>)>) {
    let Some((requests, first)) = ended else {
        return;
    };
    for (index, request) in requests {
        let own = |id: EntryId| EntryId {
            sequence: id.sequence + u64::from(index),
            ..id
        };
        // The client may have gone away.
        drop(request.send(first.clone().map(own)));
    }
}

impl Streams {
    /// Enqueues entries at once. The future returns the id of the first one when a majority has
    /// synced them. The others have the next sequence numbers.
    pub fn add(
        self: &Arc<Self>,
        topic: &Topic,
        entries: &NewEntries,
    ) -> impl Future<Output = Result<EntryId, BrokerError>> + use<> {
        let (sender, stored) = oneshot::channel();
        let max_bytes = SHARED_BATCH_BYTES.min(topic.config.max_message_bytes as usize);
        let now = self.node.now();
        // The lock of the table keeps an idle lane from ending meanwhile.
        let open = loop {
            let open = self.lanes.open.read();
            if open.contains_key(&topic.id) {
                break open;
            }
            drop(open);
            self.open_lane(topic.id);
        };
        let lane = &open[&topic.id];
        let mut waiting = lane.waiting.lock();
        let fits = |it: &mut OpenBatch| it.builder.len_bytes() + entries.batch_bytes() <= max_bytes;
        let mut batch = waiting.pop_back_if(fits).unwrap_or_else(|| {
            lane.has_batch.notify_one();
            let bytes = FIRST_BATCH_BYTES.max(entries.batch_bytes());
            OpenBatch {
                builder: BatchBuilder::with_capacity(Compression::None, bytes),
                requests: Vec::new(),
                opened: Instant::now(),
            }
        });
        batch.requests.push((batch.builder.len_records(), sender));
        if batch.requests.len() == lane.awaited.load(Ordering::Relaxed) {
            lane.has_batch.notify_one();
        }
        entries.append_to(&mut batch.builder, now);
        waiting.push_back(batch);
        async {
            let stopped = || BrokerError {
                outcome: Outcome::Indefinite,
                ..BrokerError::shutting_down()
            };
            stored.await.unwrap_or_else(|_| Err(stopped()))
        }
    }

    fn open_lane(self: &Arc<Self>, topic: TopicId) {
        self.lanes.open.write().entry(topic).or_insert_with(|| {
            let (this, lane) = (Arc::clone(self), Arc::new(Lane::default()));
            let own = Arc::clone(&lane);
            let running = async move {
                if this
                    .node
                    .stop
                    .run_until_cancelled(this.run_lane(topic, &own))
                    .await
                    .is_none()
                {
                    this.lanes.open.write().remove(&topic);
                }
            };
            self.node.tasks.spawn("lane of a stream", Box::pin(running));
            lane
        });
    }

    async fn run_lane(&self, topic: TopicId, lane: &Lane) {
        let (mut producer, mut ended) = (None, None);
        let mut gathering = Gathering::default();
        loop {
            let Some(OpenBatch {
                builder,
                opened,
                requests,
            }) = lane.waiting.lock().pop_front()
            else {
                answer(ended.take());
                if timeout(IDLE_TIMEOUT, lane.has_batch.notified())
                    .await
                    .is_err()
                {
                    let mut open = self.lanes.open.write();
                    if lane.waiting.lock().is_empty() {
                        open.remove(&topic);
                        return;
                    }
                }
                continue;
            };
            let (started, answered) = (Instant::now(), requests.len());
            let mut storing = pin!(maybe_done(self.store(
                topic,
                (builder, opened),
                &mut producer
            )));
            // The batch starts before the connections wake, so its sync runs beside their replies.
            let _ = poll!(&mut storing);
            answer(ended.take());
            storing.as_mut().await;
            ended = storing.take_output().map(|first| (requests, first));
            if let Some(count) = lane
                .next_requests()
                .map(|it| it + answered)
                .filter(|it| *it > 1)
                && let Some(limit) = gathering.limit(started.elapsed())
            {
                answer(ended.take());
                gathering.record(lane.gather(count, limit).await);
            }
        }
    }

    /// After a failure, `producer` is empty. The next epoch then fences a late copy of the batch.
    async fn store(
        &self,
        topic: TopicId,
        (mut builder, opened): (BatchBuilder, Instant),
        producer: &mut Option<Sequenced>,
    ) -> Result<EntryId, BrokerError> {
        if opened.elapsed() >= TIMEOUT {
            let message =
                "the stream has not stored the earlier entries in 15 seconds: retry later";
            return Err(BrokerError::new(Reason::Overloaded, message));
        }
        let (count, mut is_new) = (builder.len_records(), producer.is_none());
        let mut current = match producer.take() {
            Some(known) => known,
            None => self.lanes.producers.next(&self.node).await?,
        };
        builder.set_producer(current.id, current.epoch, current.next);
        let mut batch = builder.build()?;
        loop {
            let error = match self
                .call(topic, Operation::Append(batch.bytes().clone()))
                .await
            {
                Ok(reply) => {
                    *producer = Some(Sequenced {
                        next: current.next.plus(count),
                        ..current
                    });
                    return Ok(reply.id.unwrap_or_default());
                }
                Err(error) => error,
            };
            let is_forgotten = matches!(
                error.reason,
                Reason::OutOfOrderSequence | Reason::EarlierBatchMissing | Reason::ProducerFenced
            );
            if is_new || !is_forgotten || error.outcome == Outcome::Indefinite {
                return Err(error);
            }
            (current, is_new) = (self.lanes.producers.next(&self.node).await?, true);
            batch = batch.with_producer(current.id, current.epoch, current.next);
        }
    }
}
