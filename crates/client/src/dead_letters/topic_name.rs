//! The default name of a dead-letter topic.

use quipu_model::{TopicName, escape_group};

use crate::{Result, error::Error};

/// Returns the default name of a queue's dead-letter topic, such as `orders.billing.dead`.
/// [`Queue::dead_letter_topic`](crate::Queue::dead_letter_topic) returns the configured name.
///
/// # Errors
/// Returns an error if the name is too long for a topic.
pub fn dead_letter_topic(topic: &str, group: &str) -> Result<String> {
    let name = format!("{topic}.{}.dead", escape_group(group));
    match TopicName::new(&name) {
        Ok(_) => Ok(name),
        Err(error) => Err(Error::invalid(format_args!(
            "{error}; the name contains the topic and the group: shorten one of them"
        ))),
    }
}

/// Returns the topic from which a transforming worker reads its redriven records.
pub(crate) fn redrive_topic(topic: &str, group: &str) -> String {
    format!("{topic}.{}.dead.redrive", escape_group(group))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::{dead_letter_topic, escape_group};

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
