//! Maps the attributes of queues to the settings of groups and topics.
//!
//! An attribute that has an equivalent setting is read from that setting, so all protocols agree
//! on it. The other attributes are labels.

use std::collections::{BTreeMap, HashMap};

use quipu_broker::api::Topic;
use serde_json::json;

use crate::{
    error::{Code, Result, invalid, missing},
    params::Params,
    policies,
    queue::{Caller, ORDER, Queue, REGION, label},
    rights::Rights,
    wire::decode_json,
};

pub(crate) const MAX_MESSAGE_BYTES: u64 = 1 << 20;
pub(crate) const MAX_DELAY_SECONDS: u64 = 900;
pub(crate) const MAX_VISIBILITY_SECONDS: u64 = 43_200;
pub(crate) const MAX_WAIT_SECONDS: u64 = 20;

const LOCK_DURATION: &str = "share.record.lock.duration.ms";
const MAX_FAILURES: &str = "share.delivery.count.limit";
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// The valid values of an attribute.
#[derive(Clone, Copy)]
enum Values {
    Range(u64, u64),
    OneOf([&'static str; 2]),
    Json,
    Text,
}

const BOOLEAN: Values = Values::OneOf(["true", "false"]);

/// The name, the values and the default of an attribute. An empty value means that it is not set.
type Definition = (&'static str, Values, &'static str);

const COMMON: &[Definition] = &[
    ("DelaySeconds", Values::Range(0, MAX_DELAY_SECONDS), "0"),
    (
        "KmsDataKeyReusePeriodSeconds",
        Values::Range(60, 86_400),
        "",
    ),
    ("KmsMasterKeyId", Values::Text, ""),
    (
        "MaximumMessageSize",
        Values::Range(1024, MAX_MESSAGE_BYTES),
        "1048576",
    ),
    (
        "MessageRetentionPeriod",
        Values::Range(60, 1_209_600),
        "345600",
    ),
    ("Policy", Values::Json, ""),
    (
        "ReceiveMessageWaitTimeSeconds",
        Values::Range(0, MAX_WAIT_SECONDS),
        "0",
    ),
    ("RedriveAllowPolicy", Values::Json, ""),
    ("RedrivePolicy", Values::Json, ""),
    ("SqsManagedSseEnabled", BOOLEAN, "false"),
    (
        "VisibilityTimeout",
        Values::Range(0, MAX_VISIBILITY_SECONDS),
        "30",
    ),
];

const FIFO_ONLY: &[Definition] = &[
    ("ContentBasedDeduplication", BOOLEAN, "false"),
    (
        "DeduplicationScope",
        Values::OneOf(["queue", "messageGroup"]),
        "queue",
    ),
    (
        "FifoThroughputLimit",
        Values::OneOf(["perQueue", "perMessageGroupId"]),
        "perQueue",
    ),
];

fn definitions(is_fifo: bool) -> impl Iterator<Item = Definition> {
    COMMON
        .iter()
        .chain(FIFO_ONLY.iter().filter(move |_| is_fifo))
        .copied()
}

impl Values {
    /// Returns the canonical text of a value, or a description of the valid values.
    fn normalize(self, text: &str) -> std::result::Result<String, String> {
        match self {
            Self::Range(min, max) => match text.parse::<u64>() {
                Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
                _ => Err(format!("an integer from {min} to {max}")),
            },
            Self::OneOf(choices) => {
                let choice = choices.into_iter().find(|it| it.eq_ignore_ascii_case(text));
                choice
                    .map(str::to_owned)
                    .ok_or_else(|| choices.join(" or "))
            }
            Self::Json if text.is_empty() => Ok(String::new()),
            Self::Json => match decode_json(text.as_bytes()) {
                Ok(it) if it == json!({}) || it["Statement"] == json!([]) => Ok(String::new()),
                Ok(policy) => Ok(policy.to_string()),
                Err(error) => Err(format!("a policy, but {}", error.message)),
            },
            Self::Text => Ok(text.to_owned()),
        }
    }
}

/// Validated attributes, and the settings that store them.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The attributes as [`Queue::attributes`] will return them.
    pub(crate) attributes: BTreeMap<&'static str, String>,
    pub(crate) group: HashMap<String, String>,
    pub(crate) topic: HashMap<String, String>,
}

impl Changes {
    pub(crate) fn parse(
        caller: &Caller,
        queue: &str,
        is_fifo: bool,
        given: &BTreeMap<&str, &str>,
    ) -> Result<Self> {
        let mut changes = Self::default();
        changes.set(
            &label("LastModifiedTimestamp"),
            caller.session.now().get() / 1000,
        );
        for (&name, text) in given {
            if name == "FifoQueue" && text.eq_ignore_ascii_case(&is_fifo.to_string()) {
                continue;
            }
            let (name, values, _) =
                definitions(is_fifo)
                    .find(|it| it.0 == name)
                    .ok_or_else(|| {
                        Code::InvalidAttributeName.error(format!(
                            "the attribute {name:.80} cannot be set for this queue"
                        ))
                    })?;
            let mut value = values.normalize(text).map_err(|expected| {
                Code::InvalidAttributeValue
                    .error(format!("the attribute {name} must be {expected}"))
            })?;
            match name {
                "Policy" if !value.is_empty() => policies::check_access_policy(&value)?,
                "RedriveAllowPolicy" if !value.is_empty() => _ = policies::allowed_sources(&value)?,
                _ => {}
            }
            match name {
                "RedrivePolicy" => {
                    value = changes.set_redrive_policy(caller, queue, is_fifo, &value)?;
                }
                _ => changes.set_attribute(name, &value),
            }
            changes.attributes.insert(name, value);
        }
        Ok(changes)
    }

    /// Returns all settings of a new queue.
    pub(crate) fn for_new_queue(
        caller: &Caller,
        queue: &str,
        is_fifo: bool,
        mut given: BTreeMap<&str, &str>,
    ) -> Result<Self> {
        for (name, _, default) in definitions(is_fifo) {
            if matches!(
                name,
                "MessageRetentionPeriod" | "RedrivePolicy" | "VisibilityTimeout"
            ) {
                given.entry(name).or_insert(default);
            }
        }
        let mut changes = Self::parse(caller, queue, is_fifo, &given)?;
        changes.set(
            &label("CreatedTimestamp"),
            caller.session.now().get() / 1000,
        );
        if let Some(region) = &caller.region {
            changes.set(&label(REGION), region);
        }
        changes.set(ORDER, if is_fifo { "key" } else { "none" });
        changes.set(
            "quipu.share.dedup.window.ms",
            if is_fifo { 300_000 } else { 0 },
        );
        changes.set("quipu.share.retain.unfinished", false);
        // The limit of SQS does not count headers and framing.
        changes.topic.insert(
            "max.message.bytes".to_owned(),
            (2 * MAX_MESSAGE_BYTES).to_string(),
        );
        Ok(changes)
    }

    pub(crate) fn set(&mut self, setting: &str, value: impl ToString) {
        self.group.insert(setting.to_owned(), value.to_string());
    }

    fn set_attribute(&mut self, name: &str, value: &str) {
        match (name, value.parse::<u64>()) {
            ("MessageRetentionPeriod", Ok(seconds)) => {
                // Retention deletes whole segments.
                for setting in ["retention.ms", "segment.ms"] {
                    self.topic
                        .insert(setting.to_owned(), (seconds * 1000).to_string());
                }
            }
            ("VisibilityTimeout", Ok(seconds)) => {
                // The shortest lock of a group is 1 second, so only the label can be 0.
                self.set(LOCK_DURATION, seconds.max(1) * 1000);
                self.set(&label(name), value);
            }
            _ => self.set(&label(name), value),
        }
    }

    /// Returns the canonical text of the policy.
    fn set_redrive_policy(
        &mut self,
        caller: &Caller,
        queue: &str,
        is_fifo: bool,
        text: &str,
    ) -> Result<String> {
        if text.is_empty() {
            self.set(MAX_FAILURES, -1);
            self.set(DEAD_LETTER_TOPIC, "");
            return Ok(String::new());
        }
        let policy = decode_json(text.as_bytes())?;
        let parse = |policy: Params<'_>| -> Result<_> {
            let count = policy.number("maxReceiveCount", 1..=1000)?;
            let target =
                caller.queue_with_arn(policy.required("deadLetterTargetArn")?, Rights::FIND)?;
            Ok((target, count.ok_or_else(|| missing("maxReceiveCount"))?))
        };
        let (target, count) =
            parse(Params(&policy)).map_err(|error| match error.code.is_refusal() {
                true => error,
                false => invalid(format!("RedrivePolicy is invalid: {}", error.message)),
            })?;
        if target.is_fifo() != is_fifo {
            return Err(invalid(
                "a queue and its dead-letter queue must both be FIFO or standard",
            ));
        }
        policies::check_source(&target, queue)?;
        self.set(MAX_FAILURES, count);
        self.set(DEAD_LETTER_TOPIC, target.name());
        Ok(redrive_policy(caller, target.name(), count))
    }

    /// Rejects a change of the retention of a topic that other applications may read.
    pub(crate) fn check_foreign_topic(&self, topic: &Topic) -> Result<()> {
        match self.attributes.get("MessageRetentionPeriod") {
            Some(seconds) if *seconds != retention_period(topic) => Err(Code::InvalidAttributeValue.error(format!(
                "topic {} was not created through SQS: change its retention.ms instead of MessageRetentionPeriod", topic.name
            ))),
            _ => Ok(()),
        }
    }
}

fn redrive_policy(caller: &Caller, target: &str, count: u64) -> String {
    json!({"deadLetterTargetArn": caller.arn(target), "maxReceiveCount": count}).to_string()
}

fn retention_period(topic: &Topic) -> String {
    topic
        .config
        .retention_ms
        .map(|ms| (ms / 1000).to_string())
        .unwrap_or_default()
}

impl Queue {
    /// Returns a numeric attribute that is stored as a label, unless it has its default.
    pub(crate) fn number(&self, attribute: &str) -> Option<u64> {
        self.label(attribute)?.parse::<u32>().ok().map(u64::from)
    }

    pub(crate) fn visibility_seconds(&self, caller: &Caller) -> u64 {
        match caller
            .session
            .share_groups()
            .lock_duration(&self.id.group)
            .as_secs()
        {
            1 if self.number("VisibilityTimeout") == Some(0) => 0,
            seconds => seconds,
        }
    }

    pub(crate) fn dead_letter_topic(&self, caller: &Caller) -> Option<String> {
        let config = caller.session.share_groups().group_config(&self.id.group);
        Some(
            config
                .dead_letter_topic(&self.id.topic, &self.id.group)
                .ok()??
                .to_string(),
        )
    }

    fn redrive_policy(&self, caller: &Caller) -> Option<String> {
        let count = caller
            .session
            .share_groups()
            .group_config(&self.id.group)
            .queue
            .max_failures?;
        Some(redrive_policy(
            caller,
            &self.dead_letter_topic(caller)?,
            count.into(),
        ))
    }

    /// Returns all attributes except the numbers of messages. Those that are not set are empty.
    pub(crate) fn attributes(&self, caller: &Caller) -> BTreeMap<&'static str, String> {
        let stored = |name, default| (name, self.label(name).unwrap_or(default).to_owned());
        let mut all: BTreeMap<_, _> = FIFO_ONLY.iter().map(|it| (it.0, String::new())).collect();
        all.extend(definitions(self.is_fifo()).map(|(name, _, default)| stored(name, default)));
        all.extend([
            stored("CreatedTimestamp", "0"),
            stored("LastModifiedTimestamp", "0"),
            (
                "FifoQueue",
                if self.is_fifo() { "true" } else { "" }.to_owned(),
            ),
            ("MessageRetentionPeriod", retention_period(&self.topic)),
            ("QueueArn", caller.arn_of(self)),
            (
                "RedrivePolicy",
                self.redrive_policy(caller).unwrap_or_default(),
            ),
            (
                "VisibilityTimeout",
                self.visibility_seconds(caller).to_string(),
            ),
        ]);
        all
    }
}
