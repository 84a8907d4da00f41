//! Sends the settlements of a member in batches.
//!
//! Each partition has its own request in flight, so a partition without a leader cannot make the
//! locks of other partitions expire. Settlements that arrive meanwhile form the next batch.

use std::{
    collections::{HashMap, VecDeque},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_proto::v1::{self, QueueName, Receipt, SettleAction, Settlement};
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep},
};

use super::held::Slot;
use crate::{
    Result,
    backoff::backoff,
    cluster::{Cluster, MAX_QUEUE_PAYLOAD_BYTES},
    duration::bounded,
    error::{Error, ErrorReason},
    retry::{INITIAL_BACKOFF, MAX_BACKOFF, is_transient},
    rpc,
};

/// The broker's limit for one request.
const MAX_SETTLEMENTS: usize = 10_000;
/// The maximum encoded size of a settlement without its cause.
const MAX_FIELD_BYTES: usize = 64;

/// Resolves when a majority of the replicas has stored a settlement. Dropping it does not cancel
/// the settlement.
///
/// The client retries a settlement on all brokers until its request timeout. The error is
/// [`ErrorReason::NotLocked`] if the consumer no longer holds the message. After a failover,
/// an earlier attempt may have settled the message.
#[derive(Debug)]
#[must_use = "only this future shows whether the settlement has succeeded"]
pub struct SettleFuture(oneshot::Receiver<Result<()>>);

impl Future for SettleFuture {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let stopped = |_| {
            Err(Error::unreachable(
                "the runtime stopped before the message was settled",
            ))
        };
        Pin::new(&mut self.0)
            .poll(cx)
            .map(|reply| reply.unwrap_or_else(stopped))
    }
}

#[derive(Debug)]
struct Pending {
    settlement: Settlement,
    reply: oneshot::Sender<Result<()>>,
    /// The message counts against the prefetch until it is settled, which bounds the backlog.
    _slot: Option<Slot>,
}

#[derive(Debug)]
pub(super) struct Settler {
    pub(super) cluster: Arc<Cluster>,
    pub(super) topic: Arc<str>,
    queue: QueueName,
    member_id: String,
    /// The unsent settlements by partition. Each entry has a task that sends them.
    unsent: Mutex<HashMap<u32, VecDeque<Pending>>>,
    drained: Notify,
    /// The last error that no caller has waited for.
    unreported: Mutex<Option<Error>>,
}

fn millis(duration: Duration) -> u64 {
    bounded(duration).as_millis() as u64
}

pub(super) fn settlement(
    receipt: Receipt,
    action: SettleAction,
    duration: Option<Duration>,
) -> Settlement {
    Settlement {
        receipt: Some(receipt),
        action: action.into(),
        duration_ms: duration.map(millis),
        cause: String::new(),
    }
}

impl Settler {
    /// Creates the settler of a new member.
    pub(super) fn new(cluster: Arc<Cluster>, queue: QueueName) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            topic: queue.topic.as_str().into(),
            queue,
            member_id: format!("{:032x}", rand::random::<u128>()),
            unsent: Mutex::default(),
            drained: Notify::new(),
            unreported: Mutex::default(),
        })
    }

    pub(super) fn member(&self, lock_duration: Option<Duration>) -> v1::QueueMember {
        v1::QueueMember {
            queue: Some(self.queue.clone()),
            member_id: self.member_id.clone(),
            lock_ms: lock_duration.map(millis),
            batch_keys: false,
        }
    }

    pub(super) fn extend(self: &Arc<Self>, receipt: Receipt, duration: Duration) -> SettleFuture {
        self.submit(
            settlement(receipt, SettleAction::Extend, Some(duration)),
            None,
        )
    }

    pub(super) fn submit(
        self: &Arc<Self>,
        settlement: Settlement,
        slot: Option<Slot>,
    ) -> SettleFuture {
        let partition = settlement.receipt.unwrap_or_default().partition;
        let (reply, result) = oneshot::channel();
        let mut unsent = self.unsent.lock();
        let waiting = unsent.entry(partition).or_insert_with(|| {
            tokio::spawn(Arc::clone(self).drain(partition));
            VecDeque::new()
        });
        waiting.push_back(Pending {
            settlement,
            reply,
            _slot: slot,
        });
        SettleFuture(result)
    }

    /// Waits for `prepare`, and then for all settlements. Returns an error if one of them fails
    /// meanwhile and no other caller waits for it.
    pub(super) async fn flush_after(&self, prepare: impl Future<Output = ()>) -> Result<()> {
        *self.unreported.lock() = None;
        prepare.await;
        while !self.unsent.lock().is_empty() {
            self.drained.notified().await;
        }
        self.unreported.lock().take().map_or(Ok(()), Err)
    }

    async fn drain(self: Arc<Self>, partition: u32) {
        while let Some(batch) = self.next_batch(partition) {
            self.send(batch).await;
        }
        self.drained.notify_one();
    }

    fn next_batch(&self, partition: u32) -> Option<Vec<Pending>> {
        let mut unsent = self.unsent.lock();
        let waiting = unsent.get_mut(&partition)?;
        if waiting.is_empty() {
            unsent.remove(&partition);
            return None;
        }
        let mut bytes = 0;
        let fits = |pending: &&Pending| {
            bytes += MAX_FIELD_BYTES + pending.settlement.cause.len();
            bytes <= MAX_QUEUE_PAYLOAD_BYTES
        };
        let count = waiting
            .iter()
            .take(MAX_SETTLEMENTS)
            .take_while(fits)
            .count();
        Some(waiting.drain(..count).collect())
    }

    /// Sends a batch until each settlement has a final result. Repeating is safe, because a receipt
    /// belongs to one delivery.
    async fn send(&self, mut batch: Vec<Pending>) {
        let deadline = Instant::now() + self.cluster.request_timeout();
        let mut calls = 0;
        loop {
            let call = self.call(&batch);
            let mut response = self.cluster.call_where_known(&call).await;
            calls += call.attempts();
            for (index, pending) in (0..).zip(std::mem::take(&mut batch)) {
                let error = match &mut response {
                    Ok(response) => response.errors.remove(&index).map(Error::from_proto),
                    Err(error) => Some(error.clone()),
                };
                match error {
                    Some(error) if is_transient(&error) && Instant::now() < deadline => {
                        batch.push(pending)
                    }
                    Some(error) if calls > 1 => self.finish(pending, Err(error.into_indefinite())),
                    error => self.finish(pending, error.map_or(Ok(()), Err)),
                }
            }
            if batch.is_empty() {
                return;
            }
            sleep(backoff(calls, INITIAL_BACKOFF, MAX_BACKOFF)).await;
        }
    }

    fn call(&self, batch: &[Pending]) -> rpc::Call<v1::SettleResponse> {
        rpc::queue::SETTLE.with(&v1::SettleRequest {
            queue: Some(self.queue.clone()),
            member_id: self.member_id.clone(),
            settlements: batch.iter().map(|it| it.settlement.clone()).collect(),
        })
    }

    fn finish(&self, pending: Pending, result: Result<()>) {
        let Err(Err(error)) = pending.reply.send(result) else {
            return;
        };
        let is_lost = error.is(ErrorReason::NotLocked);
        // After the other actions, the member would not hold the message either.
        if !is_lost || pending.settlement.action() == SettleAction::Accept {
            tracing::warn!(topic = %self.topic, %error, "a message was not settled: it may be delivered again");
        }
        if !is_lost {
            *self.unreported.lock() = Some(error);
        }
    }
}
