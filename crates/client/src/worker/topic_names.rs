//! The names of retry, delay and dead-letter topics.

use std::time::Duration;

use quipu_model::{TopicName, escape_group};

use crate::{Result, error::Error};

/// Returns the name of the retry topic for a topic, group and delay, such as
/// `orders.billing.retry.5s`.
pub(super) fn retry_topic(topic: &str, group: &str, delay: Duration) -> Result<String> {
    checked_topic_name(format!(
        "{topic}.{}.retry.{}",
        escape_group(group),
        format_duration(delay)
    ))
}

/// Returns the name of the dead-letter topic for a topic and group, such as `orders.billing.dead`.
///
/// # Errors
/// Returns an error if the name is too long for a topic.
pub fn dead_letter_topic(topic: &str, group: &str) -> Result<String> {
    checked_topic_name(format!("{topic}.{}.dead", escape_group(group)))
}

/// Returns the name of the delay topic for a topic and delay, such as `orders.delay.10s`.
pub(crate) fn delay_topic(topic: &str, delay: Duration) -> Result<String> {
    checked_topic_name(format!("{topic}.delay.{}", format_duration(delay)))
}

fn checked_topic_name(name: String) -> Result<String> {
    match TopicName::new(&name) {
        Ok(_) => Ok(name),
        Err(error) => Err(Error::invalid(format_args!(
            "{error}; the name contains the topic and the group: shorten one of them"
        ))),
    }
}

/// Formats a duration in the largest unit that represents it exactly.
fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let exact = units
        .iter()
        .find(|(unit, _)| ms > 0 && ms.is_multiple_of(*unit));
    match exact {
        Some((unit, name)) => format!("{}{name}", ms / unit),
        None => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, time::Duration};

    use super::{dead_letter_topic, delay_topic, escape_group, retry_topic};

    #[test]
    fn topic_name_contains_topic_group_and_delay() {
        for (ms, name) in [
            (250, "orders.billing.retry.250ms"),
            (5_000, "orders.billing.retry.5s"),
            (90_000, "orders.billing.retry.90s"),
            (600_000, "orders.billing.retry.10m"),
            (86_400_000, "orders.billing.retry.24h"),
        ] {
            let delay = Duration::from_millis(ms);
            assert_eq!(retry_topic("orders", "billing", delay).unwrap(), name);
        }
        let delay = delay_topic("orders", Duration::from_secs(10)).unwrap();
        assert_eq!(delay, "orders.delay.10s");
    }

    #[test]
    fn dead_letter_topic_names_are_unique() {
        let (topics, groups) = (
            ["a", "a.b", "a.b_2ec", "a._"],
            [
                "c",
                "b.c",
                "b_2ec",
                "b_c",
                "_",
                "__",
                "_2e",
                "_5f2e",
                ".",
                "ü",
                "",
                "my group",
                "my_deed",
                "my_20group",
            ],
        );
        let topic_names: HashSet<_> = topics
            .iter()
            .flat_map(|topic| groups.map(|group| dead_letter_topic(topic, group).unwrap()))
            .collect();
        assert_eq!(topic_names.len(), topics.len() * groups.len());
        assert_eq!(escape_group("billing_v2-eu"), "billing_v2-eu");
    }

    #[test]
    fn too_long_topic_name_is_rejected() {
        let group = "g".repeat(245);
        assert!(dead_letter_topic("t", &group).is_err());
    }
}
