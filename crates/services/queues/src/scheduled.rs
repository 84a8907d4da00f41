//! The format of schedule topics.
//!
//! The records that are to be published to a topic wait in its *schedule topic*, which a built-in
//! queue group reads. A periodic record is never finished: after each publication, the group delays
//! it until its next time. Periodic records have a partition of their own, because retention keeps
//! everything after an unfinished record.

use std::str::FromStr;

use chrono::DateTime;
use quipu_coordinator::queue::Stamp;
use quipu_metadata::{BrokerError, Reason, SCHEDULER_GROUP};
use quipu_model::{Offset, PartitionId, TimestampMs, TopicId, TopicName, batch::Record, headers};
use twox_hash::XxHash3_64;

use crate::messages::{Cron, QueueName};

pub const TOPIC_PREFIX: &str = quipu_model::TopicName::SCHEDULE_PREFIX;
pub(crate) const ONCE_PARTITION: PartitionId = PartitionId::new(0);
pub(crate) const CRON_PARTITION: PartitionId = PartitionId::new(1);

/// The header with the name of a periodic schedule. Published records keep it.
pub(crate) const NAME_HEADER: &str = "quipu-schedule";
pub(crate) const EXPRESSION_HEADER: &str = "quipu-cron";
const MAX_TEXT_BYTES: usize = 255;

/// Returns the queue that publishes to a topic.
pub(crate) fn queue_of(target: TopicId) -> Result<QueueName, BrokerError> {
    QueueName::new(&format!("{TOPIC_PREFIX}{target}"), SCHEDULER_GROUP)
}

/// Returns the topic to which a schedule topic publishes, or `None` for any other topic.
pub fn target_of(topic: &TopicName) -> Option<TopicId> {
    TopicId::parse(topic.as_str().strip_prefix(TOPIC_PREFIX)?)
}

/// Returns the id of a one-time schedule. It matches no record of another schedule topic.
pub(crate) fn id_of(topic: TopicId, offset: Offset) -> String {
    format!("{:016x}-{offset}", Stamp::of(topic).get())
}

/// Returns `None` if a schedule topic cannot have issued an id.
pub(crate) fn offset_of(topic: TopicId, id: &str) -> Option<Offset> {
    let number: i64 = id.split_once('-')?.1.parse().ok()?;
    Some(Offset::new(number.try_into().ok()?)).filter(|it| id_of(topic, *it) == id)
}

/// Hashes a periodic record without the parts that differ for each request.
pub(crate) fn digest(record: &Record) -> u64 {
    let varying = [
        headers::DELIVER_AT,
        headers::TRACE_PARENT,
        headers::TRACE_STATE,
    ];
    let lasting = record
        .headers
        .iter()
        .filter(|it| !varying.contains(&it.key_str()));
    let parts = lasting.flat_map(|it| [Some(&it.key[..]), it.value.as_deref()]);
    let mut hashes = Vec::new();
    for part in parts.chain([record.key.as_deref(), record.value.as_deref()]) {
        hashes.extend(part.map_or(0, XxHash3_64::oneshot).to_le_bytes());
    }
    XxHash3_64::oneshot(&hashes)
}

impl Cron {
    /// Returns the schedule of a periodic record.
    pub fn of(record: &Record) -> Option<Self> {
        let text = |name| headers::text(&record.headers, name).map(str::to_owned);
        Some(Self {
            name: text(NAME_HEADER)?,
            expression: text(EXPRESSION_HEADER)?,
        })
    }

    /// Returns the first time after `now`.
    ///
    /// # Errors
    /// Returns an error if the schedule is invalid or has no further time.
    pub(crate) fn next_time(&self, now: TimestampMs) -> Result<TimestampMs, BrokerError> {
        let Self { name, expression } = self;
        if name.is_empty() || name.len().max(expression.len()) > MAX_TEXT_BYTES {
            let message = format!(
                "the name and the expression of a schedule must have 1 to {MAX_TEXT_BYTES} bytes"
            );
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
        let second = DateTime::from_timestamp(now.get() / 1000, 0).unwrap_or_default();
        match croner::Cron::from_str(expression)
            .and_then(|cron| cron.find_next_occurrence(&second, false))
        {
            Ok(next) => Ok(TimestampMs::new(next.timestamp_millis())),
            Err(error) => Err(BrokerError::new(
                Reason::InvalidRequest,
                format!(
                    "the cron expression {expression:?} is invalid or never matches ({error}): use an expression such as \"*/5 * * * *\""
                ),
            )),
        }
    }
}
