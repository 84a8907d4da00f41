//! The types of the queue API, which works on whole topics and single messages.

use std::time::Duration;

use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{QueueView, SettleAction},
};
use quipu_model::{Offset, PartitionId, TimestampMs, TopicName, batch::Record};

use crate::error::{BrokerError, Reason};

/// The maximum duration of a lock, as in SQS.
const MAX_LOCK_DURATION: Duration = Duration::from_secs(12 * 3600);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(366 * 86_400);

/// A group that reads a topic as a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueName {
    pub topic: TopicName,
    pub group: GroupId,
}

impl QueueName {
    /// Validates the names. An empty group has the name of the topic.
    ///
    /// # Errors
    /// Returns an error if a name is invalid.
    pub fn new(topic: &str, group: &str) -> Result<Self, BrokerError> {
        Ok(Self {
            topic: TopicName::new(topic)?,
            group: GroupId::new(if group.is_empty() { topic } else { group })?,
        })
    }

    pub(crate) fn unknown_error(&self) -> BrokerError {
        let Self { topic, group } = self;
        BrokerError::new(
            Reason::UnknownGroup,
            format!("topic {topic} has no queue with group {group}: create the queue first"),
        )
    }
}

/// A consumer of a queue.
#[derive(Clone, Debug)]
pub struct QueueMember {
    pub queue: QueueName,
    pub id: MemberId,
    /// The duration of the member's locks, at most 12 hours. `None` means that of the group.
    pub lock_duration: Option<Duration>,
    /// Whether the member may receive several messages with the same key at once.
    pub batch_keys: bool,
}

/// Identifies one delivery of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub partition: PartitionId,
    pub offset: Offset,
    /// The number of the delivery, from 1.
    pub delivery: u16,
}

/// A record that is locked for a member.
#[derive(Clone, Debug)]
pub struct QueueMessage {
    pub receipt: Receipt,
    pub record: Record,
    /// The number of earlier deliveries that failed.
    pub failures: u16,
    pub first_failed_at: Option<TimestampMs>,
}

/// The outcome of a delivery. A delay is at most 366 days, and a lock lasts at most 12 hours.
#[derive(Clone, Debug)]
pub struct Settlement {
    pub receipt: Receipt,
    pub action: SettleAction,
}

impl Settlement {
    pub(crate) fn check(&self) -> Result<(), BrokerError> {
        match self.action {
            SettleAction::Extend(duration) => check_lock_duration(duration),
            SettleAction::Retry { delay, .. } if delay > Some(MAX_RETRY_DELAY) => {
                Err(BrokerError::new(
                    Reason::InvalidRequest,
                    "the delay is too long: use at most 366 days",
                ))
            }
            _ => Ok(()),
        }
    }
}

pub(crate) fn check_lock_duration(duration: Option<Duration>) -> Result<(), BrokerError> {
    match duration > Some(MAX_LOCK_DURATION) {
        true => Err(BrokerError::new(
            Reason::InvalidRequest,
            "the lock is too long: use at most 12 hours, and extend the lock if necessary",
        )),
        false => Ok(()),
    }
}

/// The numbers of unfinished messages of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLength {
    /// Messages that wait for a member, including all offsets that are not scanned yet.
    pub waiting: u64,
    pub locked: u64,
    /// Messages that wait for their delivery time or for a retry.
    pub delayed: u64,
    /// Dead letters that are not stored in the dead-letter topic yet.
    pub dead: u64,
    /// The timestamp of the oldest waiting or locked message.
    pub oldest: Option<TimestampMs>,
}

impl QueueLength {
    /// Counts the messages of a group that stops at `end`, without the timestamp of the oldest.
    pub(crate) fn of(view: &QueueView, end: Offset) -> Self {
        Self {
            waiting: view.waiting + end.since(view.next),
            locked: view.locked,
            delayed: view.delayed,
            dead: view.dead,
            oldest: None,
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.waiting += other.waiting;
        self.locked += other.locked;
        self.delayed += other.delayed;
        self.dead += other.dead;
        self.oldest = self.oldest.into_iter().chain(other.oldest).min();
    }
}

/// A periodic schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    pub name: String,
    /// Five fields, or six with leading seconds. Times are in UTC.
    pub expression: String,
}

/// The times at which a scheduled record is published.
#[derive(Clone, Debug)]
pub enum PublishTime {
    At(TimestampMs),
    Cron(Cron),
}
