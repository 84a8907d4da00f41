//! The types of the queue API, which works on whole topics and single messages.

use std::time::Duration;

use bytes::Bytes;
use quipu_coordinator::{
    group::{GroupId, MemberId},
    queue::{
        AcquireMode, Acquired, OffsetRange, QueueError, QueueView, Receipt, Retries, SettleAction,
        Settlement,
    },
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{LeaderEpoch, Offset, PartitionId, TimestampMs, TopicName, batch::Record};

/// The maximum duration of a lock, as in SQS.
const MAX_LOCK_DURATION: Duration = Duration::from_secs(12 * 3600);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(366 * 86_400);

/// A group that reads a topic as a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

    pub fn unknown_error(&self) -> BrokerError {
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

impl QueueMember {
    /// A member whose id starts with this gets the messages that it holds again, and no further
    /// ones. It can thus repeat a request whose response it has lost.
    pub const REPEATING_PREFIX: &str = "quipu-repeating-";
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

pub(crate) fn check_settlement(settlement: &Settlement) -> Result<(), BrokerError> {
    match settlement.action {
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
    /// The size of their values, if the queue has a limit in bytes.
    pub waiting_bytes: u64,
    pub locked: u64,
    /// Messages that wait for their delivery time or for a retry.
    pub delayed: u64,
    /// Dead letters that are not stored in the dead-letter topic yet.
    pub dead: u64,
    /// The time since which the oldest waiting or locked message is due.
    pub oldest: Option<TimestampMs>,
    /// The timestamp of the first such message, from which retention counts. Only the leader of a
    /// partition has it.
    pub first_written: Option<TimestampMs>,
    /// Whether the oldest message could not be read. Only the leader of a partition knows this.
    pub is_age_unknown: bool,
    /// The time since a coordinator of the queue has loaded its state, which restarts the locks.
    pub loaded_for: Option<Duration>,
}

impl QueueLength {
    /// Counts the messages of a group that stops at `end`, without the timestamp of the oldest.
    pub fn of(view: &QueueView, end: Offset) -> Self {
        Self {
            waiting: view.waiting + view.new_records(end),
            waiting_bytes: 0,
            locked: view.locked,
            delayed: view.delayed,
            dead: view.dead,
            oldest: None,
            first_written: None,
            is_age_unknown: false,
            loaded_for: None,
        }
    }

    #[must_use]
    pub(crate) fn without_age(self) -> Self {
        Self {
            is_age_unknown: self.waiting + self.locked > 0,
            ..self
        }
    }

    pub fn add(&mut self, other: Self) {
        self.waiting += other.waiting;
        self.waiting_bytes += other.waiting_bytes;
        self.locked += other.locked;
        self.delayed += other.delayed;
        self.dead += other.dead;
        self.oldest = self.oldest.into_iter().chain(other.oldest).min();
        self.loaded_for = self.loaded_for.into_iter().chain(other.loaded_for).min();
    }
}

/// The offsets of a partition that a queue does not deliver any more.
#[derive(Clone, Debug)]
pub struct Finished {
    /// In ascending order.
    pub ranges: Vec<OffsetRange>,
    pub high_watermark: Offset,
}

/// A periodic schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    pub name: String,
    /// Five fields, or six with leading seconds. Times are in UTC.
    pub expression: String,
}

/// A periodic schedule, as its leader has it.
#[derive(Clone, Debug)]
pub(crate) struct StoredCron {
    pub(crate) cron: Cron,
    /// A hash of its record. `None` if the leader runs an older version.
    pub(crate) digest: Option<u64>,
}

/// A record that waits to be published once.
#[derive(Clone, Debug)]
pub struct OneTimeSchedule {
    pub id: String,
    pub at: TimestampMs,
    /// `None` if the client may not see it.
    pub record: Option<Record>,
}

/// The times at which a scheduled record is published.
#[derive(Clone, Debug)]
pub enum PublishTime {
    At(TimestampMs),
    Cron(Cron),
}

/// The request of a queue group's member for records of a partition.
#[derive(Clone, Debug)]
pub struct Receive<'a> {
    pub group: &'a GroupId,
    pub member: &'a MemberId,
    pub topic: &'a str,
    pub partition: PartitionId,
    pub max_records: u32,
    /// The maximum number of bytes. The first batch is returned whatever its size.
    pub max_bytes: usize,
    pub mode: AcquireMode,
    pub retries: Retries,
}

/// The reason why a request of a queue group's member failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QueueRequestError {
    /// The queue group rejected the request.
    #[error(transparent)]
    Refused(#[from] QueueError),
    /// The leader was not reached, or the result could not be stored.
    #[error(transparent)]
    Node(#[from] BrokerError),
}

/// The state of a partition when a request found no records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueProgress {
    pub high_watermark: Offset,
    pub available: u64,
}

/// The records that a member has acquired.
#[derive(Clone, Debug)]
pub struct Received {
    /// The complete batches that contain the records. They can also contain records that the member
    /// has not acquired.
    pub batches: Bytes,
    pub acquired: Vec<Acquired>,
    /// `None` if this node cannot serve queue groups of the partition yet.
    pub progress: Option<QueueProgress>,
}

impl Received {
    pub(crate) fn nothing(progress: Option<QueueProgress>) -> Self {
        Self {
            batches: Bytes::new(),
            acquired: Vec::new(),
            progress,
        }
    }
}

/// A change of a queue group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueAction {
    Describe,
    /// The group continues at this offset. It is created if it does not exist.
    Reset(Offset),
    Delete,
}

/// The progress of a queue group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueOffsets {
    /// The first offset that is not finished.
    pub start: Offset,
    /// The number of records that are not finished.
    pub lag: u64,
    pub leader_epoch: LeaderEpoch,
}

/// The progress after an action. `None` if the group does not exist in the partition.
pub type ManagedOffsets = Result<Option<QueueOffsets>, BrokerError>;
