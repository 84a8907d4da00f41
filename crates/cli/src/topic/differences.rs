//! Compares an existing topic with the one that `quipu topic create` was asked for.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quipu_client::{NewTopic, Topic};
use quipu_model::{IgnoredSetting, TopicConfig};

/// Fails unless the topic has all that is given. A client can have created it with the defaults.
pub(super) fn check(wanted: &NewTopic, topic: &Topic) -> Result<()> {
    let name = &wanted.name;
    ensure!(
        wanted.config.is_empty() || !topic.config.is_empty(),
        "topic {name} exists, and its settings are hidden: an administrator can allow DescribeConfigs on it"
    );
    let mut found = Vec::new();
    for (noun, wanted, present) in [
        ("partition(s)", wanted.partitions, topic.partitions),
        (
            "replica(s)",
            wanted.replication_factor,
            topic.replication_factor,
        ),
    ] {
        let other = wanted.filter(|it| *it != present);
        found.extend(other.map(|it| format!("{present} {noun} instead of {it}")));
    }
    for (setting, value) in BTreeMap::from_iter(&wanted.config) {
        match topic.config.get(setting) {
            Some(present) if is_same(setting, present, value) => {}
            Some(present) => found.push(format!("{setting}={present} instead of {value}")),
            None if value.is_empty() => {}
            None => found.push(format!("no {setting}")),
        }
    }
    ensure!(
        found.is_empty(),
        "topic {name} already exists with {}, and nothing was changed: use `quipu topic alter {name}`",
        found.join(", ")
    );
    Ok(())
}

/// A value can have several spellings, such as `7d` and `604800000`.
fn is_same(name: &str, present: &str, wanted: &str) -> bool {
    if let Some(setting) = IgnoredSetting::find(name) {
        return setting.is_same(present, wanted);
    }
    let normal = |value| {
        let config = TopicConfig::from_settings([(name, value)]).ok()?;
        config.settings().get(name).cloned()
    };
    present == wanted || normal(wanted).is_some_and(|it| Some(it) == normal(present))
}
