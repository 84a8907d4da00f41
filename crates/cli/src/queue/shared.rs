//! The queues of a group share their settings. This module finds what a command must say about it.

use std::collections::{BTreeSet, HashMap};

use quipu_broker::api::GroupConfig;
use quipu_client::{Client, Queue, QueueConfig};

type Values = HashMap<String, String>;

/// The settings of a queue in a new group.
pub(crate) fn default_settings() -> Values {
    let all = GroupConfig::DEFAULTS.into_iter();
    let all = all.chain(GroupConfig::QUEUE_DEFAULTS);
    all.map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Describes the settings that were not `given`, and with which a queue can skip or drop messages.
pub(crate) fn inherited(effective: &Values, given: &Values) -> Vec<String> {
    let mut found = Vec::new();
    for (name, default) in default_settings() {
        if let Some(value) = effective.get(&name)
            && !given.contains_key(&name)
            && GroupConfig::loss(&name, &default, effective).is_some()
        {
            found.push(format!("{name}={value:?} from its group"));
        }
    }
    found.sort();
    found
}

/// A failure leaves the warning out, because the queue exists by now.
pub(crate) async fn warn_of_inherited(queue: &Queue, given: &Values) {
    let effective = queue.describe().await.map(|it| it.settings);
    for setting in inherited(&effective.unwrap_or_default(), given) {
        eprintln!("warning: the queue has {setting}, with which it can skip or drop messages");
    }
}

/// The topics of the queues that share the new settings of a queue.
#[derive(Debug, Default)]
pub(crate) struct OtherQueues {
    topics: Vec<String>,
    losses: Vec<&'static str>,
}

impl OtherQueues {
    /// A failure does not prevent the change, which may be the remedy for it.
    pub(crate) async fn changed_by(
        client: &Client,
        (topic, group): (&str, &str),
        config: &QueueConfig,
    ) -> Self {
        if config.settings.is_empty() {
            return Self::default();
        }
        let all = Queue::list_of_group(client, group)
            .await
            .unwrap_or_default();
        let all = all.into_iter().filter_map(|it| it.queue);
        let others = all.filter(|it| it.topic != topic);
        let others: Vec<_> = others.map(|it| it.topic).collect();
        let Some(first) = others.first() else {
            return Self::default();
        };
        let known = Queue::with_group(client, first, group).describe().await;
        let known = known.map(|it| it.settings).unwrap_or_default();
        let mut after = known.clone();
        after.extend(config.settings.clone());
        match after == known {
            true => Self::default(),
            false => Self {
                topics: others,
                losses: losses(&known, &after),
            },
        }
    }

    pub(crate) fn warn(&self) {
        let losses: String = self.losses.iter().flat_map(|it| ["; ", it]).collect();
        for topic in &self.topics {
            eprintln!(
                "warning: the queue of topic {topic} has the same group, so its settings have changed too{losses}"
            );
        }
    }
}

/// Returns the ways in which new settings discard messages that the old ones keep.
pub(crate) fn losses(before: &Values, after: &Values) -> Vec<&'static str> {
    let losses = before.iter();
    let losses = losses.filter_map(|(name, value)| GroupConfig::loss(name, value, after));
    BTreeSet::from_iter(losses).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::{default_settings, losses};

    #[test]
    fn each_setting_that_discards_more_messages_is_a_loss() {
        let with = |text: &str| {
            let mut values = default_settings();
            for (name, value) in text.split(' ').filter_map(|it| it.split_once('=')) {
                let known = values.insert(name.to_owned(), value.to_owned());
                assert!(known.is_some(), "{name}");
            }
            values
        };
        let dropping = "errors.deadletterqueue.topic.name=";
        let fewer = format!("{dropping} share.delivery.count.limit=2");
        let length = "quipu.share.max.length=9";
        let oldest = format!("{length} quipu.share.overflow=drop-oldest");
        for (before, after, expected) in [
            ("", dropping, 1),
            (dropping, fewer.as_str(), 1),
            ("", "errors.deadletterqueue.copy.record.enable=false", 1),
            ("", "quipu.share.retain.unfinished=FALSE", 1),
            ("quipu.share.filter.key=a", "quipu.share.filter.key=A", 1),
            ("", "quipu.share.filter.header=a=b", 1),
            ("", "quipu.share.dedup.window.ms=1", 1),
            (length, oldest.as_str(), 1),
            ("", length, 0),
            ("", "share.delivery.count.limit=1", 0),
            ("quipu.share.filter.key=a", "", 0),
            (fewer.as_str(), dropping, 0),
        ] {
            let found = losses(&with(before), &with(after));
            assert_eq!(found.len(), expected, "from {before} to {after}: {found:?}");
        }
    }
}
