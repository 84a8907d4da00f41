//! The dead letters that a replicated queue must hand over before it is deleted. Their publishers
//! have a confirm, and expect them in another queue.

use std::time::Duration;

use quipu_coordinator::queue::QueueError;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::TimestampMs;
use quipu_queues::QueueLength;
use tokio::time::{Instant, sleep};

use crate::{exchanges::Exchanges, options::Kind, queue::Queue, sync::RETRY_BACKOFF};

/// Each measurement expires a few thousand messages at most. With this many dead letters, more
/// messages can be past their own `expiration`.
const EXPIRY_BACKLOG: u64 = 1000;

impl Exchanges {
    /// Returns whether a queue has dead letters, or messages whose time to live has passed.
    pub(crate) async fn owes_letters(&self, queue: &Queue) -> Result<bool, BrokerError> {
        let length = self.length_with_letters(queue).await?;
        Ok(length.dead > 0 || is_overdue(queue, &length, self.node.now()))
    }

    /// Waits until a queue that takes no more messages has forwarded those that were dead at
    /// `deleted_at`. Drops the other waiting messages, which would otherwise go on expiring.
    pub(crate) async fn finish_letters(
        &self,
        queue: &Queue,
        deleted_at: TimestampMs,
        patience: Duration,
    ) -> Result<(), BrokerError> {
        let deadline = Instant::now() + patience;
        loop {
            let length = self.length_with_letters(queue).await?;
            if !is_overdue(queue, &length, deleted_at) {
                if length.dead == 0 {
                    return Ok(());
                }
                if length.waiting > 0 && length.dead < EXPIRY_BACKLOG {
                    self.queues.purge_queue(&queue.resource).await?;
                }
            }
            if Instant::now() >= deadline {
                return Err(QueueError::DeadLettersPending(queue.resource.group.clone()).into());
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// A queue without a dead-letter exchange or without a topic counts as empty.
    async fn length_with_letters(&self, queue: &Queue) -> Result<QueueLength, BrokerError> {
        if queue.options.dead_letter_exchange.is_none() || queue.options.kind == Kind::Stream {
            return Ok(QueueLength::default());
        }
        match self.queues.queue_length(&queue.resource).await {
            Err(error) if matches!(error.reason, Reason::UnknownGroup | Reason::UnknownTopic) => {
                Ok(QueueLength::default())
            }
            length => length,
        }
    }
}

/// The oldest message is known to be a waiting one only if none is locked or delayed.
fn is_overdue(queue: &Queue, length: &QueueLength, at: TimestampMs) -> bool {
    let expiry = length
        .oldest
        .zip(queue.options.ttl)
        .map(|(oldest, ttl)| oldest.plus(ttl));
    length.waiting > 0 && length.locked + length.delayed == 0 && expiry.is_some_and(|it| it <= at)
}
