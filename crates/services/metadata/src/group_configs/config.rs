//! The settings of one group. `docs/settings.md` is generated from their comments and defaults.

mod table;

use std::{collections::HashMap, time::Duration};

use quipu_coordinator::{
    group::GroupId,
    queue::{GroupSettings, Overflow},
};
use quipu_model::{Isolation, TimestampMs, TopicName, escape_group};

use self::table::SETTINGS;
use super::filter::Filter;
use crate::error::{BrokerError, Reason};

/// The built-in group that publishes scheduled records.
pub const SCHEDULER_GROUP: &str = "__scheduler";
/// The prefix of settings that have no effect. Applications and protocols store data in them.
pub const LABEL_PREFIX: &str = "quipu.label.";
/// The label that the SQS endpoint gives to each queue that it creates. Unlike other labels, it
/// has an effect: nodes of older releases would refuse a setting for this purpose.
pub(super) const SQS_QUEUE_LABEL: &str = "quipu.label.sqs.CreatedTimestamp";
/// The label with the `DelaySeconds` of an SQS queue.
const SQS_DELAY_LABEL: &str = "quipu.label.sqs.DelaySeconds";
/// The label of a group that follows the rules of AMQP. Its value identifies the declaration.
pub const AMQP_QUEUE_LABEL: &str = "quipu.label.amqp.queue";
/// The label with the id of an SQS queue's own topic. Only releases without roles need it.
/// The id of the topic that SQS has created for a queue.
pub const SQS_TOPIC_LABEL: &str = "quipu.label.sqs.topic";
/// The same for the name of an AMQP queue's own topic.
pub(crate) const AMQP_TOPIC_LABEL: &str = "quipu.label.amqp.topic";
/// The label with the milliseconds after which the messages of an AMQP queue expire.
pub const AMQP_TTL_LABEL: &str = "quipu.label.amqp.ttl.ms";
/// The label with the changes of that limit, the oldest first and separated by commas. Each has its
/// time, a space, and the earlier value.
pub const AMQP_EARLIER_TTL_LABEL: &str = "quipu.label.amqp.earlier.ttl";
/// The label with the number of waiting messages beyond which an AMQP queue gives up the oldest.
pub const AMQP_LENGTH_LABEL: &str = "quipu.label.amqp.max.length";
/// The label with the size of the waiting bodies beyond which an AMQP queue gives up the oldest, or
/// `reject` if its publishers apply the limit.
pub const AMQP_BYTES_LABEL: &str = "quipu.label.amqp.max.bytes";
/// `true` for the queue in which a delayed exchange holds its messages.
pub const AMQP_DELAYS_LABEL: &str = "quipu.label.amqp.delays";
/// `true` for an AMQP queue with a single active consumer.
pub const AMQP_SINGLE_LABEL: &str = "quipu.label.amqp.single.consumer";
/// `true` for a quorum queue.
pub const AMQP_QUORUM_LABEL: &str = "quipu.label.amqp.quorum";
/// `true` for an AMQP queue with a dead-letter exchange. No setting switches its dead letters off.
pub const AMQP_EXCHANGE_LABEL: &str = "quipu.label.amqp.dead.letter.exchange";
/// The prefix of the settings that name the topics of a group's queues. The topic id follows it.
pub(super) const TOPIC_PREFIX: &str = "quipu.queue.";
/// The prefix of the settings that store push subscriptions.
pub(super) const PUSH_PREFIX: &str = "quipu.push.";
/// The maximum size of the names and values of a group's settings.
const MAX_SETTINGS_BYTES: usize = 64 << 10;

/// `errors.deadletterqueue.copy.record.enable`: whether a dead letter contains the record, or only
/// headers that identify it.
pub(super) const COPY_RECORD: &str = "errors.deadletterqueue.copy.record.enable";
/// `errors.deadletterqueue.topic.name`: the topic for dead letters. The name can contain `{topic}`
/// and `{group}`. If it is empty, the group drops dead letters, unless AMQP has given it an
/// exchange for them.
pub(super) const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// `quipu.share.backoff.ms`: the delays after failures, such as `1000,5000,60000`, each up to 366
/// days. The last one repeats. Each gets up to 20 % of jitter.
pub const BACKOFF: &str = "quipu.share.backoff.ms";
/// `quipu.share.dedup.window.ms`: the time within which the group skips a repeated message id, up
/// to 7 days.
pub(super) const DEDUP_WINDOW: &str = "quipu.share.dedup.window.ms";
/// `quipu.share.filter.header`: `NAME=PATTERN`: a regular expression that the whole value of this
/// header must match.
pub(super) const HEADER_FILTER: &str = "quipu.share.filter.header";
/// `quipu.share.filter.key`: a regular expression that the whole key must match.
pub(super) const KEY_FILTER: &str = "quipu.share.filter.key";
/// `quipu.share.headers`: whether headers control delivery times, expiry and priorities.
const HEADERS: &str = "quipu.share.headers";
/// `quipu.share.max.length`: the maximum number of messages in each partition, or -1 for no limit.
pub(super) const MAX_LENGTH: &str = "quipu.share.max.length";
/// `quipu.share.member.max.locks`: the maximum number of messages that one consumer locks in a
/// partition, 1 to 1,000,000.
const MAX_MEMBER_LOCKS: &str = "quipu.share.member.max.locks";
/// `quipu.share.order`: the messages that the group delivers one after another: `none`, those with
/// the same `key`, or all of a `partition`.
const ORDER: &str = "quipu.share.order";
/// `quipu.share.overflow`: the effect of the maximum length. With `reject`, producers get a
/// retryable error while that many messages are unfinished; batches in flight can exceed the limit.
/// With `drop-oldest`, the queue keeps only that many waiting messages.
pub(super) const OVERFLOW: &str = "quipu.share.overflow";
/// `quipu.share.retain.unfinished`: whether `retention.ms` spares unfinished messages.
pub(super) const RETAIN: &str = "quipu.share.retain.unfinished";
/// `share.auto.offset.reset`: the first record of a new group: `earliest`, `latest`, or
/// `by_duration:` and a duration such as `P1DT12H`.
pub(super) const OFFSET_RESET: &str = "share.auto.offset.reset";
/// `share.delivery.count.limit`: the number of failures that makes a dead letter: 1 to 10,000, or
/// -1 for no limit.
pub(super) const MAX_FAILURES: &str = "share.delivery.count.limit";
/// `share.heartbeat.interval.ms`: the time between the heartbeats of a Kafka client: 0.1 s to 10
/// min, and less than the session timeout.
const HEARTBEAT_INTERVAL: &str = "share.heartbeat.interval.ms";
/// `share.isolation.level`: `read_committed` or `read_uncommitted`. Kafka's default is
/// `read_uncommitted`.
const ISOLATION_LEVEL: &str = "share.isolation.level";
/// `share.partition.max.record.locks`: the maximum number of locked messages in each partition, 1
/// to 1,000,000.
const MAX_LOCKS: &str = "share.partition.max.record.locks";
/// `share.record.lock.duration.ms`: the time for which a delivered message stays locked, 1 s to 12
/// h.
const LOCK_DURATION: &str = "share.record.lock.duration.ms";
/// `share.renew.acknowledge.enable`: with `false`, a Kafka client that renews a lock gets
/// `INVALID_RECORD_STATE`.
const RENEWAL: &str = "share.renew.acknowledge.enable";
/// `share.session.timeout.ms`: the time without a heartbeat after which a Kafka client leaves the
/// group, 1 s to 1 h.
const SESSION_TIMEOUT: &str = "share.session.timeout.ms";

pub(super) const DEFAULT_DEAD_LETTER_TEMPLATE: &str = "{topic}.{group}.dead";

/// Returns the dead-letter topic of a queue that names none.
pub fn default_dead_letter_topic(topic: &TopicName, group: &GroupId) -> Option<TopicName> {
    expand(DEFAULT_DEAD_LETTER_TEMPLATE, topic.as_str(), group.as_str()).ok()?
}

/// Keeps a dead-letter exchange that only the topic in the settings `before` a change shows,
/// because a release without its label has declared the queue.
pub(super) fn keep_exchange(before: &HashMap<String, String>, after: &mut HashMap<String, String>) {
    let has_default = |given: &HashMap<String, String>| {
        given.get(DEAD_LETTER_TOPIC).map(String::as_str) == Some(DEFAULT_DEAD_LETTER_TEMPLATE)
    };
    let is_same_queue = before
        .get(AMQP_QUEUE_LABEL)
        .is_some_and(|it| after.get(AMQP_QUEUE_LABEL) == Some(it));
    if is_same_queue && has_default(before) && !has_default(after) {
        let label = after.entry(AMQP_EXCHANGE_LABEL.to_owned());
        label.or_insert_with(|| true.to_string());
    }
}

/// The topics to which new settings direct the dead letters of a group.
#[derive(Debug)]
pub enum DeadLetterTarget {
    /// The settings name no topic, or the one that belongs to each queue.
    Default,
    Topic(TopicName),
    /// The name depends on the topics that the group will read.
    Template,
}

impl DeadLetterTarget {
    pub fn of(set: &HashMap<String, String>, group: &GroupId) -> Result<Self, BrokerError> {
        Ok(match set.get(DEAD_LETTER_TOPIC).map(String::as_str) {
            None | Some(DEFAULT_DEAD_LETTER_TEMPLATE) => Self::Default,
            Some(template) if template.contains("{topic}") => Self::Template,
            Some(name) => expand(name, "", group.as_str())?.map_or(Self::Default, Self::Topic),
        })
    }
}

/// The records that a group delivers one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOrder {
    None,
    Key,
    Partition,
}

/// The position at which a queue group begins to read a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    Earliest,
    Latest,
    /// With the first record that is not older than this.
    MaxAge(Duration),
}

/// The effective settings of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupConfig {
    pub offset_reset: OffsetReset,
    pub session_timeout: Duration,
    pub heartbeat_interval: Duration,
    /// Whether Kafka clients may renew their locks.
    pub allows_renewal: bool,
    pub queue: GroupSettings,
    pub isolation: Isolation,
    pub order: DeliveryOrder,
    pub filter: Filter,
    /// Whether headers control delivery times, expiry and priorities.
    pub reads_headers: bool,
    /// Whether retention by age keeps the group's unfinished records.
    pub retains_unfinished: bool,
    /// Whether a dead letter contains the key, the value and the headers of its record.
    pub copies_dead_letters: bool,
    /// Whether dead letters follow the rules of SQS.
    pub is_sqs_queue: bool,
    pub byte_limit: Option<ByteLimit>,
    /// The time for which a message may wait.
    ttl: Option<Duration>,
    /// The same for the messages that were stored before a time, the oldest first.
    earlier_ttls: Vec<(TimestampMs, Option<Duration>)>,
    /// The name of the dead-letter topic with placeholders. Empty if there is none.
    dead_letter_template: String,
}

/// The limit of an AMQP queue for the bodies of its waiting messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ByteLimit {
    DropBeyond(u64),
    /// The leader only reports their size.
    Reject,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            offset_reset: OffsetReset::Latest,
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(5),
            allows_renewal: true,
            queue: GroupSettings {
                has_dead_letters: true,
                ..GroupSettings::default()
            },
            isolation: Isolation::ReadCommitted,
            order: DeliveryOrder::None,
            filter: Filter::default(),
            reads_headers: false,
            retains_unfinished: false,
            copies_dead_letters: true,
            is_sqs_queue: false,
            byte_limit: None,
            ttl: None,
            earlier_ttls: Vec::new(),
            dead_letter_template: DEFAULT_DEAD_LETTER_TEMPLATE.to_owned(),
        }
    }
}

impl GroupConfig {
    /// All settings and their default values.
    pub const DEFAULTS: [(&'static str, &'static str); SETTINGS.len()] = {
        let (mut defaults, mut index) = ([("", ""); SETTINGS.len()], 0);
        while index < defaults.len() {
            defaults[index] = (SETTINGS[index].name, SETTINGS[index].default);
            index += 1;
        }
        defaults
    };

    /// The settings that a new queue stores. With them, it never skips or discards a record.
    pub const QUEUE_DEFAULTS: [(&'static str, &'static str); 6] = [
        (COPY_RECORD, "true"),
        (DEAD_LETTER_TOPIC, DEFAULT_DEAD_LETTER_TEMPLATE),
        (HEADERS, "true"),
        (RETAIN, "true"),
        (OFFSET_RESET, "earliest"),
        (MAX_LOCKS, "120000"),
    ];

    /// Parses the settings that a client has given.
    pub(super) fn checked(given: &HashMap<String, String>) -> Result<Self, BrokerError> {
        if given
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum::<usize>()
            > MAX_SETTINGS_BYTES
        {
            return Err(invalid(format!(
                "the settings of the group exceed {MAX_SETTINGS_BYTES} bytes: remove some labels"
            )));
        }
        let mut config = Self::default();
        for (name, value) in given {
            config.set(name, value)?;
        }
        if config.heartbeat_interval >= config.session_timeout {
            return Err(invalid(format!(
                "{HEARTBEAT_INTERVAL} must be less than {SESSION_TIMEOUT}"
            )));
        }
        Ok(config)
    }

    /// Parses the settings of a metadata record.
    pub(super) fn stored(group: &GroupId, given: &HashMap<String, String>) -> Self {
        let mut config = Self::default();
        for (name, value) in given {
            // A setting of a later version has no effect here.
            let _ = config.set(name, value);
        }
        let is_set = |label| given.get(label).is_some_and(|it| it == "true");
        if is_set(AMQP_EXCHANGE_LABEL) && config.dead_letter_template.is_empty() {
            DEFAULT_DEAD_LETTER_TEMPLATE.clone_into(&mut config.dead_letter_template);
        }
        config.queue.has_dead_letters = !config.dead_letter_template.is_empty();
        config.is_sqs_queue = given.contains_key(SQS_QUEUE_LABEL);
        config.queue.defers_dead_letters = config.is_sqs_queue;
        config.queue.has_timed_locks = config.is_sqs_queue;
        let is_fifo = group.as_str().ends_with(".fifo") && config.order != DeliveryOrder::None;
        if config.is_sqs_queue && is_fifo {
            let seconds = given
                .get(SQS_DELAY_LABEL)
                .and_then(|it| it.parse::<u32>().ok());
            config.queue.common_delay = Some(Duration::from_secs(seconds.unwrap_or(0).into()));
        }
        if given.contains_key(AMQP_QUEUE_LABEL) {
            let number = |label| given.get(label).and_then(|it| it.parse().ok());
            config.queue.follows_amqp = true;
            config.queue.keeps_order = is_set(AMQP_SINGLE_LABEL);
            config.queue.has_strict_priorities = !is_set(AMQP_QUORUM_LABEL);
            config.queue.holds_delays = is_set(AMQP_DELAYS_LABEL);
            let limit = given.get(AMQP_BYTES_LABEL).filter(|it| !it.is_empty());
            config.byte_limit =
                limit.map(|it| it.parse().map_or(ByteLimit::Reject, ByteLimit::DropBeyond));
            config.ttl = number(AMQP_TTL_LABEL).map(Duration::from_millis);
            let changes = given.get(AMQP_EARLIER_TTL_LABEL).into_iter();
            let earlier = changes.flat_map(|it| it.split(',')).filter_map(|it| {
                let (until, ttl) = it.split_once(' ')?;
                let ttl = ttl.parse().ok().map(Duration::from_millis);
                Some((TimestampMs::new(until.parse().ok()?), ttl))
            });
            config.earlier_ttls = earlier.collect();
            if let Some(max) = number(AMQP_LENGTH_LABEL) {
                (config.queue.max_length, config.queue.overflow) =
                    (Some(max), Overflow::DropOldest);
            }
        }
        config.queue.publishes = group.as_str() == SCHEDULER_GROUP;
        config.queue.scans = config.reads_headers
            || config.queue.follows_amqp
            || config.order != DeliveryOrder::None
            || config.filter != Filter::default()
            || !config.queue.dedup_window.is_zero();
        config
    }

    /// Returns the time for which a message with a timestamp may wait.
    pub fn ttl_at(&self, stored: TimestampMs) -> Option<Duration> {
        let earlier = self.earlier_ttls.iter().find(|it| stored < it.0);
        earlier.map_or(self.ttl, |it| it.1)
    }

    /// Returns the topic for the dead letters from `topic`, if the group has one.
    ///
    /// # Errors
    /// Returns an error if the name is invalid or that of `topic` itself.
    pub fn dead_letter_topic(
        &self,
        topic: &TopicName,
        group: &GroupId,
    ) -> Result<Option<TopicName>, BrokerError> {
        match expand(&self.dead_letter_template, topic.as_str(), group.as_str())? {
            Some(name) if name == *topic => Err(invalid_value(
                DEAD_LETTER_TOPIC,
                name.as_str(),
                "a topic that the group does not read",
            )),
            name => Ok(name),
        }
    }

    /// Parses the value of one setting and changes it.
    pub(super) fn set(&mut self, name: &str, value: &str) -> Result<(), BrokerError> {
        if let Some(setting) = SETTINGS.iter().find(|it| it.name == name) {
            return (setting.set)(self, setting.name, value);
        }
        let prefixes = [LABEL_PREFIX, TOPIC_PREFIX, PUSH_PREFIX];
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            return Ok(());
        }
        let name: String = name.chars().take(64).collect();
        let names = Self::DEFAULTS.map(|(name, _)| name).join(", ");
        Err(invalid(format!(
            "unknown group setting {name:?}: the settings are {names}"
        )))
    }
}

/// Replaces the placeholders in the name of a dead-letter topic.
fn expand(template: &str, topic: &str, group: &str) -> Result<Option<TopicName>, BrokerError> {
    let name = template
        .replace("{topic}", topic)
        .replace("{group}", &escape_group(group));
    match TopicName::new(&name) {
        _ if template.is_empty() => Ok(None),
        Ok(name) if !name.is_internal() => Ok(Some(name)),
        _ => Err(invalid_value(
            DEAD_LETTER_TOPIC,
            &name,
            "a topic name of at most 249 letters, digits, dots, dashes and underscores",
        )),
    }
}

pub(super) fn invalid(message: String) -> BrokerError {
    BrokerError::new(Reason::InvalidConfig, message)
}

fn invalid_value(name: &str, value: &str, expected: &str) -> BrokerError {
    let value: String = value.chars().take(64).collect();
    invalid(format!("{name}={value:?} is invalid: use {expected}"))
}
