//! The history that a dead letter carries in its headers, as RabbitMQ writes it.

use bytes::Bytes;
use quipu_coordinator::queue::{EXPIRED, TOO_LONG};
use quipu_model::TimestampMs;

use crate::{
    discards::Discard,
    message::{DELIVERY_HEADERS, Message},
    properties::Property,
    queue::Queue,
    table::{Table, TableWriter, Value},
};

const HISTORY: &str = "x-death";
/// The number of deaths since a client has published or rejected the message. Consumers do not
/// receive it, so it ends when they publish the message again with its history.
pub(crate) const STREAK: &str = "quipu-amqp-deaths";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Death {
    Rejected,
    Expired,
    TooLong,
    DeliveryLimit,
}

impl Death {
    /// Returns the reason for the cause that a queue group has stored.
    pub(crate) fn of(cause: &str) -> Self {
        match cause {
            EXPIRED => Self::Expired,
            TOO_LONG => Self::TooLong,
            Queue::REJECTED => Self::Rejected,
            _ => Self::DeliveryLimit,
        }
    }

    /// Returns the reason of a message whose queue has no dead-letter exchange.
    pub(crate) fn discard(self) -> Discard {
        match self {
            Self::Rejected => Discard::Rejected,
            Self::Expired => Discard::Expired,
            Self::TooLong => Discard::MaxLength,
            Self::DeliveryLimit => Discard::DeliveryLimit,
        }
    }

    fn word(self) -> Value {
        Value::text(match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::TooLong => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        })
    }
}

fn history(headers: &Table) -> Vec<Table> {
    let list = headers.get(HISTORY).unwrap_or_else(Value::void);
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| it.as_table())
        .collect()
}

fn streak(headers: &Table) -> u16 {
    let stored = headers.get(STREAK).and_then(|it| it.as_integer());
    stored.and_then(|it| it.try_into().ok()).unwrap_or(0)
}

impl Message {
    /// Returns the dead letter, addressed to the dead-letter exchange of its queue.
    pub(crate) fn died(&self, queue: &Queue, death: Death, now: TimestampMs) -> Self {
        let headers = self.properties.headers();
        let (name, exchange) = (
            Value::text(queue.name().to_owned()),
            Value::text(self.exchange.clone()),
        );
        let mut deaths = history(&headers);
        let is_same = |it: &Table| {
            it.get("queue").as_ref() == Some(&name) && it.get("reason") == Some(death.word())
        };
        let newest = match deaths.iter().position(is_same).map(|at| deaths.remove(at)) {
            Some(before) => {
                let count = before
                    .get("count")
                    .and_then(|it| it.as_integer())
                    .unwrap_or(1);
                before
                    .without(&["count"])
                    .with("count", &Value::integer(count.saturating_add(1)))
            }
            None => self
                .first_death(now)
                .with("reason", &death.word())
                .with("queue", &name)
                .with("exchange", &exchange),
        };
        deaths.insert(0, newest.finish());
        let mut replaced = vec![
            HISTORY,
            STREAK,
            // Only a record of another protocol has it, and no right was checked for its keys.
            "BCC",
            "x-last-death-reason",
            "x-last-death-queue",
            "x-last-death-exchange",
        ];
        replaced.extend(DELIVERY_HEADERS);
        replaced.extend(queue.options.dead_letter_key.as_ref().map(|_| "CC"));
        let mut table = headers
            .without(&replaced)
            .with(HISTORY, &Value::array(deaths.into_iter().map(Value::table)));
        if death != Death::Rejected {
            table = table.with(
                STREAK,
                &Value::integer(streak(&headers).saturating_add(1).into()),
            );
        }
        for (field, value) in [
            ("reason", death.word()),
            ("queue", name),
            ("exchange", exchange),
        ] {
            let first = format!("x-first-death-{field}");
            if headers.get(&first).is_none() {
                table = table.with(first, &value);
            }
            table = table.with(format!("x-last-death-{field}"), &value);
        }
        Self {
            exchange: queue
                .options
                .dead_letter_exchange
                .clone()
                .unwrap_or_default(),
            routing_key: queue
                .options
                .dead_letter_key
                .clone()
                .map_or_else(|| self.routing_key.clone(), Bytes::from),
            properties: self
                .properties
                .with(Property::Expiration, None)
                .with_headers(&table.finish()),
            body: self.body.clone(),
        }
    }

    fn first_death(&self, now: TimestampMs) -> TableWriter {
        let keys = self
            .routing_keys()
            .into_iter()
            .map(|it| Value::text(it.into_owned()));
        let entry = TableWriter::default()
            .with("count", &Value::integer(1))
            .with("time", &Value::timestamp(now.get() / 1000))
            .with("routing-keys", &Value::array(keys));
        match self.properties.get(Property::Expiration) {
            Some(given) => entry.with("original-expiration", &Value::text(given.to_vec())),
            None => entry,
        }
    }

    /// Removes the header that is only for brokers.
    pub(crate) fn for_consumer(mut self) -> Self {
        let headers = self.properties.headers();
        if headers.get(STREAK).is_some() {
            self.properties = self
                .properties
                .with_headers(&headers.without(&[STREAK]).finish());
        }
        self
    }

    /// Returns whether a dead letter would return to a queue without any client having published or
    /// rejected it in between. It would then circle forever.
    pub(crate) fn would_circle(&self, queue: &Queue) -> bool {
        let headers = self.properties.headers();
        history(&headers)
            .iter()
            .take(streak(&headers).into())
            .filter_map(|it| it.get("queue"))
            .any(|it| it.as_text() == Some(queue.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_headers_add_no_target_to_a_fixed_dead_letter_key() {
        let arguments = [
            ("x-dead-letter-exchange", Value::text("")),
            ("x-dead-letter-routing-key", Value::text("failed")),
        ];
        let keys = Value::array([Value::text("forbidden")]);
        let headers = TableWriter::default().with("CC", &keys).with("BCC", &keys);
        let mut message = Message::default();
        message.properties = message.properties.with_headers(&headers.finish());
        let letter = message.died(
            &Queue::example("work", &arguments),
            Death::Rejected,
            TimestampMs::new(0),
        );
        assert_eq!(letter.routing_keys(), ["failed"]);
    }

    #[test]
    fn a_retry_loop_counts_its_rounds_and_only_an_automatic_cycle_ends() {
        let (work, wait, now) = (
            Queue::example("work", &[]),
            Queue::example("wait", &[]),
            TimestampMs::new(0),
        );
        let mut message = Message::default();
        for _ in 0..3 {
            message = message.died(&work, Death::Rejected, now);
            assert!(!message.would_circle(&wait));
            message = message.died(&wait, Death::Expired, now);
            assert!(!message.would_circle(&work));
        }
        let headers = message.properties.headers();
        let counts: Vec<_> = history(&headers)
            .iter()
            .map(|it| (it.get("queue").unwrap(), it.get("count").unwrap()))
            .collect();
        assert_eq!(
            counts,
            ["wait", "work"].map(|it| (Value::text(it), Value::integer(3)))
        );
        assert_eq!(
            headers.get("x-first-death-queue"),
            Some(Value::text("work"))
        );
        assert!(message.died(&work, Death::Expired, now).would_circle(&wait));
    }
}
