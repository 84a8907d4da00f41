//! Kafka's dynamic settings of brokers that the cluster stores as they are given.

use quipu_model::{ConfigError, IgnoredSetting, NodeId, SettingValues};

use crate::settings::MIN_INSYNC_REPLICAS;

/// The throttle that limits what a node sends to replicas that catch up.
pub(crate) const LEADER_THROTTLE: &str = "leader.replication.throttled.rate";
/// The rates of `kafka-reassign-partitions`. Only these can be set for a single node.
const THROTTLES: [&str; 3] = [
    LEADER_THROTTLE,
    "follower.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
];
/// The defaults of topics, with the settings of topics.
pub(crate) const STORED_DEFAULTS: [(&str, &str); 13] = [
    ("compression.gzip.level", "compression.gzip.level"),
    ("compression.lz4.level", "compression.lz4.level"),
    ("compression.zstd.level", "compression.zstd.level"),
    ("log.flush.interval.messages", "flush.messages"),
    ("log.flush.interval.ms", "flush.ms"),
    ("log.index.size.max.bytes", "segment.index.bytes"),
    ("log.local.retention.bytes", "local.retention.bytes"),
    ("log.local.retention.ms", "local.retention.ms"),
    (
        "log.message.downconversion.enable",
        "message.downconversion.enable",
    ),
    ("log.preallocate", "preallocate"),
    ("log.roll.jitter.ms", "segment.jitter.ms"),
    ("log.segment.delete.delay.ms", "file.delete.delay.ms"),
    (
        "unclean.leader.election.enable",
        "unclean.leader.election.enable",
    ),
];
/// Positive numbers without effect.
const COUNTS: [&str; 7] = [
    "background.threads",
    "log.cleaner.threads",
    MIN_INSYNC_REPLICAS,
    "num.io.threads",
    "num.network.threads",
    "num.recovery.threads.per.data.dir",
    "num.replica.fetchers",
];
/// Only `delete` is accepted. Compaction would affect existing topics whose records have no keys.
const CLEANUP_POLICY: &str = "log.cleanup.policy";

/// Returns the key under which the cluster stores a setting of one node, or of all nodes.
pub(crate) fn key_of(node: Option<NodeId>, name: &str) -> String {
    node.map_or_else(|| name.to_owned(), |node| format!("node.{node}.{name}"))
}

/// Returns the node and the setting that a key names.
pub(crate) fn find(key: &str) -> Option<(Option<NodeId>, IgnoredSetting)> {
    let among = |names: &[&'static str], name: &str, values| {
        let name = *names.iter().find(|it| **it == name)?;
        Some(IgnoredSetting {
            name,
            default: None,
            values,
        })
    };
    let throttle = |name| among(&THROTTLES, name, SettingValues::Long(0));
    if let Some((id, name)) = key.strip_prefix("node.").and_then(|it| it.split_once('.')) {
        let node = Some(NodeId::new(id.parse().ok()?));
        return (key_of(node, name) == key).then_some((node, throttle(name)?));
    }
    let setting = match STORED_DEFAULTS.iter().find(|it| it.0 == key) {
        Some((name, of_topic)) => IgnoredSetting {
            name,
            ..*IgnoredSetting::find(of_topic)?
        },
        None => throttle(key)
            .or_else(|| among(&COUNTS, key, SettingValues::Int(1)))
            .or_else(|| among(&[CLEANUP_POLICY], key, SettingValues::List))?,
    };
    Some((None, setting))
}

/// Validates the value if the key names one of these settings.
pub(crate) fn check(key: &str, value: &str) -> Result<(), ConfigError> {
    if key == CLEANUP_POLICY && value != "delete" {
        let advice = "use delete, and set cleanup.policy for each topic that needs another";
        return Err(ConfigError::bad_value(CLEANUP_POLICY, value, advice));
    }
    find(key).map_or(Ok(()), |(_, setting)| setting.check(value))
}
