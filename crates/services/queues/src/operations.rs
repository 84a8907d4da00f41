//! The operations on the queues of one partition, as its leader performs them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{OffsetRange, PendingRecords, Retries, Settlement},
};
use quipu_metadata::{BrokerError, Outcome};
use quipu_model::{Offset, batch::Record};
use quipu_node::{Remote, WireReply};

use crate::{
    led::{LedQueue, loading_error},
    letter::Letter,
    messages::{Finished, QueueLength, QueueMember, QueueMessage, QueueProgress, StoredCron},
    pages::record_bytes,
    queues::Queues,
};

/// The maximum time for which a request waits for records before it checks the partition again.
const MAX_WAIT: Duration = Duration::from_secs(5);
const MAX_PENDING_RANGES: usize = 1000;

impl LedQueue<'_> {
    /// Checks that this node has applied the metadata that the sender of an operation has seen.
    fn check_metadata(&self, is_current: bool) -> Result<(), BrokerError> {
        is_current
            .then_some(())
            .ok_or_else(|| loading_error(&self.topic, self.data.key()))
    }

    fn has_queue(&self, group: &GroupId) -> bool {
        let image = self.queues.node.metadata.image();
        image.group_configs.is_queue(self.topic.id, group)
    }
}

pub(crate) trait Operation: Remote<Queues> + Send + Sync {
    type Reply: WireReply<Queues> + Send;

    /// Whether the operation may be repeated after an attempt with an unknown outcome.
    const IS_IDEMPOTENT: bool = true;

    fn perform(
        &self,
        led: &LedQueue<'_>,
    ) -> impl Future<Output = Result<Self::Reply, BrokerError>> + Send;

    /// Corrects the reply of a repetition for what the earlier attempt may have done.
    fn after_unknown_attempt(reply: Self::Reply) -> Self::Reply {
        reply
    }
}

/// Creates a group unless it exists.
pub(crate) struct Open<'a> {
    pub group: &'a GroupId,
    pub start: Option<Offset>,
}

impl Operation for Open<'_> {
    type Reply = ();

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        let configs = Arc::clone(&led.queues.node.metadata.image().group_configs);
        // The settings of a deleted queue with this name show that this node is behind.
        let is_deleted =
            configs.deletion(led.topic.id, self.group).is_some() || led.topic.closed_by().is_some();
        led.check_metadata(configs.contains(self.group) && !is_deleted)?;
        led.open(self.group, self.start).await
    }
}

#[derive(Debug, Default)]
pub(crate) struct Delivery {
    pub messages: Vec<QueueMessage>,
    /// The state of the partition before the search. `None` if the search is incomplete.
    pub progress: Option<QueueProgress>,
    /// Whether the member holds a message on its last attempt.
    pub(crate) holds_last_attempt: bool,
}

/// Locks messages without waiting for any.
pub(crate) struct Take<'a> {
    pub member: &'a QueueMember,
    pub max_messages: u32,
    pub(crate) retries: Retries,
    /// Whether the previous reply of this partition had `holds_last_attempt`.
    pub(crate) held_last_attempt: bool,
}

impl Operation for Take<'_> {
    type Reply = Delivery;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.check_metadata(led.has_queue(&self.member.queue.group))?;
        let before = led.progress();
        let taken = led
            .take(self.member, self.max_messages, self.retries)
            .await?;
        let progress = taken.is_some().then_some(before);
        let messages = taken.unwrap_or_default();
        if (1..self.max_messages as usize).contains(&messages.len()) {
            led.queue.demand.note();
        }
        let may_hold = self.held_last_attempt || messages.iter().any(|it| it.failures > 0);
        // An error must not discard the messages, which are locked.
        let holds_last_attempt =
            may_hold && led.holds_last_attempt(self.member).await.unwrap_or(false);
        led.traffic
            .fetched(messages.iter().map(|it| record_bytes(&it.record)).sum());
        Ok(Delivery {
            messages,
            progress,
            holds_last_attempt,
        })
    }
}

/// Waits for a few seconds, or until the progress of the partition differs.
pub(crate) struct Wait {
    pub seen: QueueProgress,
}

impl Operation for Wait {
    type Reply = ();

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        let (topic, partition) = (led.topic.name.as_str(), led.data.key().partition);
        let changed = led.queues.queue_changed(topic, partition, Some(self.seen));
        let waiting = tokio::time::timeout(MAX_WAIT, changed);
        led.queue.demand.during(waiting).await;
        Ok(())
    }
}

/// Settles single deliveries. The reply has one result for each.
pub(crate) struct Settle<'a> {
    pub group: &'a GroupId,
    pub member: &'a MemberId,
    pub settlements: Arc<[Settlement]>,
}

impl Operation for Settle<'_> {
    /// The errors, by the index of their settlement.
    type Reply = BTreeMap<usize, BrokerError>;

    /// The earlier attempt may have settled the messages.
    fn after_unknown_attempt(mut errors: Self::Reply) -> Self::Reply {
        for error in errors.values_mut() {
            error.outcome = Outcome::Indefinite;
        }
        errors
    }

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        let (group, member) = (self.group.clone(), self.member.clone());
        let settlements = Arc::clone(&self.settlements);
        let settling = led.queue.answer(move |queues, now, effects| {
            queues.settle(now, &group, &member, &settlements, effects)
        });
        let results = settling.await??.into_iter().enumerate();
        let errors = results.filter_map(|(index, result)| Some((index, result.err()?.into())));
        Ok(errors.collect())
    }
}

/// Locks one unfinished message, even if another member holds it.
pub(crate) struct Claim<'a> {
    pub member: &'a QueueMember,
    pub offset: Offset,
}

impl Operation for Claim<'_> {
    type Reply = Option<QueueMessage>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        Ok(led.claim(self.member.clone(), self.offset).await?.pop())
    }
}

/// Lists the unfinished messages from an offset on.
pub(crate) struct ListPending<'a> {
    pub group: &'a GroupId,
    pub from: Offset,
}

impl Operation for ListPending<'_> {
    type Reply = Vec<PendingRecords>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        let (group, from) = (self.group.clone(), self.from);
        let listing = led
            .queue
            .answer(move |queues, now, _| queues.pending(now, &group, from, MAX_PENDING_RANGES));
        // The group does not exist in a partition that no member has read.
        Ok(listing.await?.unwrap_or_default())
    }
}

pub(crate) struct ListFinished<'a> {
    pub group: &'a GroupId,
}

impl Operation for ListFinished<'_> {
    type Reply = Finished;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.finished(self.group).await
    }
}

/// Finishes some messages. The reply is their number.
pub(crate) struct Remove<'a> {
    pub group: &'a GroupId,
    pub ranges: &'a [OffsetRange],
}

impl Operation for Remove<'_> {
    type Reply = u64;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.remove_ranges(self.group, self.ranges).await
    }
}

/// Lets a group deliver dead letters again. The reply has the results of the first ones.
pub(crate) struct RedriveLetters<'a> {
    pub group: &'a GroupId,
    pub letters: &'a [Letter],
}

impl Operation for RedriveLetters<'_> {
    type Reply = Vec<bool>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.redrive(self.group, self.letters).await
    }
}

/// Returns the length of one group, or of all groups.
pub(crate) struct Describe<'a> {
    pub only: Option<&'a GroupId>,
}

impl Operation for Describe<'_> {
    type Reply = Vec<(GroupId, QueueLength)>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.lengths(self.only).await
    }
}

/// Finishes all messages. If the purge is incomplete, the reply is the `end` of the next call.
pub(crate) struct Purge<'a> {
    pub group: &'a GroupId,
    pub end: Option<Offset>,
}

impl Operation for Purge<'_> {
    type Reply = Option<Offset>;
    const IS_IDEMPOTENT: bool = false;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.purge(self.group, self.end).await
    }
}

/// Finishes all messages, and deletes the group. The reply is the end of these messages.
pub(crate) struct Delete<'a> {
    pub group: &'a GroupId,
}

impl Operation for Delete<'_> {
    type Reply = Offset;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        // The sender can have paused, and a new leader can lack the next queue with this name.
        led.queues.node.controller()?.catch_up().await?;
        led.delete(self.group.clone()).await
    }
}

/// Lists the periodic schedules. Then removes those that a newer one with the same name replaces.
pub(crate) struct UpdateSchedules<'a> {
    pub group: &'a GroupId,
    /// Also removes the schedule with this name.
    pub delete: Option<String>,
}

impl Operation for UpdateSchedules<'_> {
    type Reply = Vec<StoredCron>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.update_schedules(self.group, self.delete.clone()).await
    }
}

/// Lists the unpublished records of a schedule topic from an offset on.
pub(crate) struct ListScheduled<'a> {
    pub group: &'a GroupId,
    pub from: Offset,
}

impl Operation for ListScheduled<'_> {
    type Reply = Vec<Record>;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.list_scheduled(self.group, self.from).await
    }
}

/// Removes a scheduled record that is not due. The reply is the number of removed records.
pub(crate) struct CancelScheduled<'a> {
    pub group: &'a GroupId,
    pub offset: Offset,
}

impl Operation for CancelScheduled<'_> {
    type Reply = u64;
    /// A repetition would report that the record is published.
    const IS_IDEMPOTENT: bool = false;

    async fn perform(&self, led: &LedQueue<'_>) -> Result<Self::Reply, BrokerError> {
        led.cancel_scheduled(self.group, self.offset).await
    }
}

#[cfg(test)]
mod tests {
    use quipu_metadata::Reason;

    use super::*;

    #[test]
    fn errors_of_a_repeated_settlement_are_indefinite() {
        let refused = BrokerError::new(Reason::NotLocked, "the message is not locked");
        let errors = Settle::after_unknown_attempt([(1, refused)].into());
        let outcomes = Vec::from_iter(errors.iter().map(|(index, it)| (*index, it.outcome)));
        assert_eq!(outcomes, [(1, Outcome::Indefinite)]);
    }
}
