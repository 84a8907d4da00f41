//! The queues of a group share their settings. This module finds what a command must say about it.

use std::collections::HashMap;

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
pub(crate) struct OtherQueues(Vec<String>);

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
        let mut wanted = config.settings.iter();
        match wanted.all(|(name, value)| known.get(name) == Some(value)) {
            true => Self::default(),
            false => Self(others),
        }
    }

    pub(crate) fn warn(&self) {
        for topic in &self.0 {
            eprintln!(
                "warning: the queue of topic {topic} has the same group, so its settings have changed too"
            );
        }
    }
}
