//! The arguments of queues and consumers that have an effect.

use std::time::Duration;

use quipu_model::TopicName;

use crate::{
    error::{ExchangeError, Refusal},
    json,
    message::{MAX_DURATION_MS, Message},
    properties::Property,
    table::{Table, Value},
};

pub(crate) const MIN_TTL: Duration = quipu_coordinator::queue::QueueCoordinator::MIN_TTL;
/// The delivery limit of a quorum queue without `x-delivery-limit`.
const DEFAULT_DELIVERY_LIMIT: u64 = 20;
/// The time in which a consumer must settle a delivery, unless it or its queue sets another.
const DEFAULT_CONSUMER_TIMEOUT: Duration = Duration::from_mins(30);

/// Makes a queue a further group on an existing topic. A policy cannot set it.
pub(crate) const SHARED_TOPIC: &str = "x-quipu-topic";
pub(crate) const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";
pub(crate) const LETTER_STRATEGY: &str = "x-dead-letter-strategy";
const STRATEGIES: [(&str, bool); 2] = [("at-most-once", false), ("at-least-once", true)];
/// A redeclaration must repeat these arguments.
pub(crate) const KNOWN_ARGUMENTS: [&str; 12] = [
    "x-max-age",
    SHARED_TOPIC,
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-overflow",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-priority",
    "x-delivery-limit",
    "x-single-active-consumer",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Classic,
    Quorum,
    /// A topic without a group.
    Stream,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Overflow {
    #[default]
    DropHead,
    Reject,
    RejectToDeadLetters,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub(crate) kind: Kind,
    pub(crate) ttl: Option<Duration>,
    pub(crate) expires: Option<Duration>,
    pub(crate) max_length: Option<u64>,
    pub(crate) max_bytes: Option<u64>,
    /// The retention of a stream.
    pub(crate) max_age: Option<Duration>,
    pub(crate) overflow: Overflow,
    pub dead_letter_exchange: Option<String>,
    pub dead_letter_key: Option<String>,
    /// Whether a dead letter that matches no queue waits for one.
    pub(crate) keeps_letters: bool,
    pub(crate) max_priority: u8,
    /// Negative for no limit.
    delivery_limit: Option<i64>,
    pub has_single_consumer: bool,
    consumer_timeout: Option<Duration>,
    /// The topic of a queue that only reads, and to which no exchange routes.
    pub shared_topic: Option<TopicName>,
}

/// The arguments of `basic.consume`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerOptions {
    pub priority: i64,
    timeout: Option<Duration>,
}

struct Reader<'a> {
    arguments: &'a Table,
    policy: &'a Table,
    subject: &'a str,
}

impl Reader<'_> {
    /// Returns the value of the argument, and then that of the policy.
    fn values<T>(
        &self,
        name: &str,
        expected: &str,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, ExchangeError> {
        let given = [self.arguments, self.policy]
            .into_iter()
            .filter_map(|it| it.get(name));
        let read = given.map(|value| {
            read(&value).ok_or_else(|| {
                Refusal::Precondition.error(format!(
                    "invalid arg '{name}' for {}: use {expected}, not {:.64}",
                    self.subject,
                    json::of_value(&value).to_string()
                ))
            })
        });
        read.collect()
    }

    fn first<T>(
        &self,
        name: &str,
        expected: &str,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Option<T>, ExchangeError> {
        Ok(self.values(name, expected, read)?.into_iter().next())
    }

    /// The lower limit applies.
    fn limit(&self, name: &str, (min, max): (i64, i64)) -> Result<Option<i64>, ExchangeError> {
        let expected = format!("an integer from {min} to {max}");
        let values = self.values(name, &expected, |it| {
            it.as_integer().filter(|it| (min..=max).contains(it))
        })?;
        Ok(values.into_iter().min_by_key(|it| it.cast_unsigned()))
    }

    fn duration(&self, name: &str, min: i64) -> Result<Option<Duration>, ExchangeError> {
        let limit = self.limit(name, (min, MAX_DURATION_MS.cast_signed()))?;
        Ok(limit.map(|it| Duration::from_millis(it.cast_unsigned())))
    }

    fn name(&self, name: &str) -> Result<Option<String>, ExchangeError> {
        self.first(name, "a string of at most 255 bytes", |it| {
            it.as_text()
                .filter(|it| it.len() <= u8::MAX.into())
                .map(str::to_owned)
        })
    }

    fn word<T: Copy + Default, const N: usize>(
        &self,
        name: &str,
        words: [(&str, T); N],
    ) -> Result<T, ExchangeError> {
        let expected = words.map(|it| it.0).join(" or ");
        let read = |value: &Value| {
            words
                .iter()
                .find(|it| Some(it.0) == value.as_text())
                .map(|it| it.1)
        };
        Ok(self.first(name, &expected, read)?.unwrap_or_default())
    }
}

fn parse_age(text: &str) -> Option<Duration> {
    const DAY: u64 = 86_400;
    let units = [
        ('Y', 365 * DAY),
        ('M', 30 * DAY),
        ('D', DAY),
        ('h', 3600),
        ('m', 60),
        ('s', 1),
    ];
    let seconds = units.into_iter().find_map(|(unit, seconds)| {
        Some(u64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * seconds)
    });
    seconds.filter(|it| *it > 0).map(Duration::from_secs)
}

impl Options {
    /// Reads the arguments and the policy of a queue. `subject` names it in errors.
    pub(crate) fn parse(
        arguments: &Table,
        policy: &Table,
        subject: &str,
    ) -> Result<Self, ExchangeError> {
        let given = Reader {
            arguments,
            policy,
            subject,
        };
        let count = |name| {
            Ok::<_, ExchangeError>(given.limit(name, (0, i64::MAX))?.map(i64::cast_unsigned))
        };
        let own = Reader {
            policy: &Table::default(),
            ..given
        };
        let kind = own.word(
            "x-queue-type",
            [
                ("classic", Kind::Classic),
                ("quorum", Kind::Quorum),
                ("stream", Kind::Stream),
            ],
        )?;
        // RabbitMQ applies this key of a policy only to quorum queues.
        let limited = if kind == Kind::Quorum { &given } else { &own };
        let options = Self {
            shared_topic: own.first(SHARED_TOPIC, "the name of a topic", |it| {
                TopicName::new(it.as_text()?).ok()
            })?,
            kind,
            ttl: given
                .duration("x-message-ttl", 0)?
                .map(|it| it.max(MIN_TTL)),
            expires: given.duration("x-expires", 1)?,
            // Stored queues can have any value, and must stay readable.
            consumer_timeout: given.duration(CONSUMER_TIMEOUT, 1).unwrap_or_default(),
            keeps_letters: given.word(LETTER_STRATEGY, STRATEGIES).unwrap_or_default(),
            max_length: count("x-max-length")?,
            max_bytes: count("x-max-length-bytes")?,
            max_age: given.first(
                "x-max-age",
                "a number with the unit Y, M, D, h, m or s",
                |it| parse_age(it.as_text()?),
            )?,
            overflow: given.word(
                "x-overflow",
                [
                    ("drop-head", Overflow::DropHead),
                    ("reject-publish", Overflow::Reject),
                    ("reject-publish-dlx", Overflow::RejectToDeadLetters),
                ],
            )?,
            dead_letter_exchange: given.name("x-dead-letter-exchange")?,
            dead_letter_key: given.name("x-dead-letter-routing-key")?,
            max_priority: given.limit("x-max-priority", (0, 255))?.unwrap_or(0) as u8,
            delivery_limit: limited.limit("x-delivery-limit", (-1, i64::MAX))?,
            has_single_consumer: given
                .first(
                    "x-single-active-consumer",
                    "true or false",
                    Value::as_boolean,
                )?
                .unwrap_or(false),
        };
        if options.dead_letter_key.is_some() && options.dead_letter_exchange.is_none() {
            return Err(Refusal::Precondition.error(format!("invalid arg 'x-dead-letter-routing-key' for {subject}: set 'x-dead-letter-exchange' too")));
        }
        Ok(options)
    }

    /// Checks the arguments that [`Self::parse`] forgives in a stored queue or policy.
    pub(crate) fn check_values(arguments: &Table, subject: &str) -> Result<(), ExchangeError> {
        let given = Reader {
            arguments,
            policy: &Table::default(),
            subject,
        };
        given.duration(CONSUMER_TIMEOUT, 1)?;
        given.word(LETTER_STRATEGY, STRATEGIES).map(drop)
    }

    /// Returns the number of failed deliveries that a message may survive.
    pub(crate) fn delivery_limit(&self) -> Option<u64> {
        match self.delivery_limit {
            Some(limit) => limit.try_into().ok(),
            None => (self.kind == Kind::Quorum).then_some(DEFAULT_DELIVERY_LIMIT),
        }
    }

    /// Returns whether `basic.nack` counts as a failure. A program that sets a limit relies on it.
    pub fn counts_requeues(&self) -> bool {
        self.delivery_limit.is_some_and(|it| it >= 0)
    }

    /// Returns whether a limit refuses further messages.
    pub(crate) fn refuses_overflow(&self) -> bool {
        self.overflow != Overflow::DropHead && self.max_length.or(self.max_bytes).is_some()
    }

    /// Returns the priority of a message, if the queue has priorities.
    pub(crate) fn priority_of(&self, message: &Message) -> Option<u8> {
        let given = *message.properties.get(Property::Priority)?.first()?;
        match self.kind {
            // A message without a priority has the normal one there, which is 0 to 4.
            Kind::Quorum => Some(given.saturating_sub(4).min(1)),
            _ => Some(given.min(self.max_priority)),
        }
        .filter(|it| *it > 0)
    }
}

impl ConsumerOptions {
    /// `subject` names the queue in errors.
    ///
    /// # Errors
    /// Returns an error if an argument has an invalid value.
    pub fn parse(arguments: &Table, subject: &str) -> Result<Self, ExchangeError> {
        let given = Reader {
            arguments,
            policy: &Table::default(),
            subject,
        };
        Ok(Self {
            priority: given
                .first("x-priority", "an integer", Value::as_integer)?
                .unwrap_or(0),
            timeout: given.duration(CONSUMER_TIMEOUT, 1)?,
        })
    }

    /// Returns the time in which the consumer must settle a delivery of a queue.
    pub fn timeout(&self, queue: &Options) -> Duration {
        let given = self.timeout.or(queue.consumer_timeout);
        given.unwrap_or(DEFAULT_CONSUMER_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::TableWriter;

    #[test]
    fn a_delivery_has_the_timeout_of_its_consumer_or_of_its_queue_or_half_an_hour() {
        let table = |minutes: Option<i64>| {
            let with = |it: i64| {
                TableWriter::default().with(CONSUMER_TIMEOUT, &Value::integer(it * 60_000))
            };
            minutes.map(with).unwrap_or_default().finish()
        };
        for (of_consumer, of_queue, expected) in [
            (None, None, 30),
            (None, Some(90), 90),
            (Some(120), Some(90), 120),
            (Some(1), None, 1),
        ] {
            let queue = Options::parse(&table(of_queue), &Table::default(), "q").unwrap();
            let consumer = ConsumerOptions::parse(&table(of_consumer), "q").unwrap();
            assert_eq!(consumer.timeout(&queue), Duration::from_mins(expected));
        }
    }
}
