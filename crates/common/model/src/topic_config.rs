//! The settings of a topic.

mod table;

use std::collections::BTreeMap;

use self::table::SETTINGS;
use crate::{
    RemoteConfig, SchemaRules,
    batch::Compression,
    topic_values::{CleanupPolicy, Ratio, TimestampType},
};

/// The setting that gives a topic an index of its keys.
pub const KEY_INDEX: &str = "quipu.key.index.enable";

/// The setting that lets Redis clients list, trim and delete a topic.
pub const REDIS_STREAM: &str = "redis.stream.enable";

/// The settings of a topic. They have Kafka's names, except those that Kafka does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicConfig {
    /// `retention.ms`: deletes a segment when its newest record is older than this. `None` (-1)
    /// means no limit. A segment also accepts new records for at most this time.
    pub retention_ms: Option<u64>,
    /// `retention.bytes`: deletes the oldest segments as long as the remaining ones have at least
    /// this size. `None` (-1) means no limit.
    pub retention_bytes: Option<u64>,
    /// `retention.records`: the same limit as a number of records. `None` (-1) means no limit.
    pub retention_records: Option<u64>,
    /// `segment.bytes`: the maximum size of a segment.
    pub segment_bytes: u64,
    /// `segment.ms`: closes a segment when its first record is this old, so that retention can
    /// delete it.
    pub segment_ms: u64,
    /// `max.message.bytes`: the maximum size of a record batch, as the producer sends it. Values
    /// above [`Self::MAX_MESSAGE_BYTES_LIMIT`] are reduced to that limit.
    pub max_message_bytes: u32,
    /// `index.interval.bytes`: the number of bytes between two index entries.
    pub index_interval_bytes: u32,
    /// `cleanup.policy`: how old records are removed.
    pub cleanup: CleanupPolicy,
    /// `delete.retention.ms`: how long compaction retains a tombstone after it has removed all
    /// older records of the key. A consumer that reads the topic from the start within this time
    /// sees the deletion.
    pub delete_retention_ms: u64,
    /// `min.compaction.lag.ms`: the minimum age of a segment's newest record before the segment is
    /// compacted.
    pub min_compaction_lag_ms: u64,
    /// `max.compaction.lag.ms`: the age at which a record is compacted, even if the dirty ratio is
    /// low.
    pub max_compaction_lag_ms: u64,
    /// `min.cleanable.dirty.ratio`: compaction starts when this fraction of the bytes is not
    /// compacted yet.
    pub min_cleanable_dirty_ratio: Ratio,
    /// `message.timestamp.type`: whether the producer or the leader sets timestamps.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`: the leader rejects timestamps that are further in the
    /// past.
    pub timestamp_before_max_ms: u64,
    /// `message.timestamp.after.max.ms`: the leader rejects timestamps that are further in the
    /// future.
    pub timestamp_after_max_ms: u64,
    /// `compression.type`: the codec to which the leader converts batches. With producer, batches
    /// keep their codec.
    pub compression: Option<Compression>,
    /// The use of the bucket.
    pub remote: RemoteConfig,
    /// The parts of a record that need a known schema.
    pub schemas: SchemaRules,
    /// Whether each replica keeps an index of the keys. See [`KEY_INDEX`].
    pub has_key_index: bool,
    /// The cluster's `producer.id.expiration.ms`: how long a partition remembers an idle producer.
    pub producer_expiry_ms: u64,
}

/// The maximum of settings with 64 bits. As a time in milliseconds, it means no limit.
const I64_MAX: u64 = i64::MAX as u64;

impl Default for TopicConfig {
    fn default() -> Self {
        Self {
            retention_ms: Some(7 * 24 * 60 * 60 * 1000),
            retention_bytes: None,
            retention_records: None,
            segment_bytes: 256 << 20,
            segment_ms: 7 * 24 * 60 * 60 * 1000,
            // 1 MiB of records and the overhead of the batch, as in Kafka's default.
            max_message_bytes: (1 << 20) + 12,
            index_interval_bytes: 16 << 10,
            cleanup: CleanupPolicy::DELETE,
            delete_retention_ms: 24 * 60 * 60 * 1000,
            min_compaction_lag_ms: 0,
            max_compaction_lag_ms: Self::FOREVER_MS,
            min_cleanable_dirty_ratio: Ratio::from_millionths(500_000),
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: Self::FOREVER_MS,
            // One such record would be the answer to each later lookup by time.
            timestamp_after_max_ms: 60 * 60 * 1000,
            compression: None,
            remote: RemoteConfig::default(),
            schemas: SchemaRules::default(),
            has_key_index: false,
            producer_expiry_ms: 7 * 24 * 60 * 60 * 1000,
        }
    }
}

/// The reason why a setting was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// There is no setting with this name.
    #[error("unknown topic setting {name:?}: the settings are {}, {KEY_INDEX}, {REDIS_STREAM}", TopicConfig::NAMES.join(", "))]
    UnknownName {
        /// The given name.
        name: String,
    },
    /// The value has the wrong type or is out of range.
    #[error("{name}={value:?} is invalid: {expected}")]
    BadValue {
        /// The name of the setting.
        name: &'static str,
        /// The given value.
        value: String,
        /// The accepted values.
        expected: String,
    },
}

impl ConfigError {
    /// Creates the error for an unknown setting. Long names are shortened.
    pub fn unknown_name(name: &str) -> Self {
        Self::UnknownName {
            name: name.chars().take(64).collect(),
        }
    }

    /// Creates the error for a rejected value. `expected` describes the accepted values.
    pub fn bad_value(name: &'static str, value: &str, expected: impl Into<String>) -> Self {
        Self::BadValue {
            name,
            value: value.chars().take(64).collect(),
            expected: expected.into(),
        }
    }
}

impl TopicConfig {
    /// The value of a time setting that means no limit, in milliseconds.
    pub const FOREVER_MS: u64 = I64_MAX;

    /// The names of all settings.
    pub const NAMES: [&'static str; SETTINGS.len()] = {
        let (mut names, mut index) = ([""; SETTINGS.len()], 0);
        while index < names.len() {
            names[index] = SETTINGS[index].name;
            index += 1;
        }
        names
    };

    /// The upper limit of `max.message.bytes`, in bytes. A broker must be able to receive a batch
    /// of this size.
    pub const MAX_MESSAGE_BYTES_LIMIT: u32 = 32 << 20;

    /// Returns the default settings with the given changes.
    ///
    /// # Errors
    /// Returns an error for the first unknown name or rejected value.
    pub fn from_settings<'a>(
        settings: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        for (name, value) in settings {
            config.set(name, value)?;
        }
        Ok(config)
    }

    /// Parses the value of one setting and changes it.
    ///
    /// # Errors
    /// Returns an error if the name is unknown or the value is rejected. The settings then stay as
    /// they are.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let setting = SETTINGS.iter().find(|it| it.name == name);
        let setting = setting.ok_or_else(|| ConfigError::unknown_name(name))?;
        (setting.set)(self, value)
            .map_err(|expected| ConfigError::bad_value(setting.name, value, expected))
    }

    /// Returns all settings with their values as text.
    pub fn settings(&self) -> BTreeMap<&'static str, String> {
        let settings = SETTINGS.iter();
        settings.map(|it| (it.name, (it.get)(self))).collect()
    }

    /// Returns the cluster's settings that give topics a default, each with the topic's setting.
    pub fn cluster_defaults() -> impl Iterator<Item = (&'static str, &'static str)> {
        let settings = SETTINGS.iter();
        settings.filter_map(|it| Some((it.of_cluster?, it.name)))
    }
}

#[cfg(test)]
mod tests {
    use super::{ConfigError, TopicConfig};

    #[test]
    fn topic_settings_round_trip_as_text() {
        let config = TopicConfig::from_settings([
            ("retention.ms", "-1"),
            ("segment.bytes", "65536"),
            ("cleanup.policy", "delete, compact"),
            ("min.cleanable.dirty.ratio", "0.01"),
            ("message.timestamp.type", "LogAppendTime"),
        ])
        .unwrap();
        assert_eq!(config.settings()["cleanup.policy"], "compact,delete");
        let text = config.settings();
        let again = TopicConfig::from_settings(text.iter().map(|(k, v)| (*k, v.as_str()))).unwrap();
        assert_eq!(config, again);
        assert_eq!(text.len(), TopicConfig::NAMES.len());
    }

    #[test]
    fn empty_cleanup_policy_keeps_all_records() {
        let config = TopicConfig::from_settings([("cleanup.policy", "")]).unwrap();
        assert!(!config.cleanup.delete && !config.cleanup.compact);
        assert_eq!(config.settings()["cleanup.policy"], "");
    }

    #[test]
    fn invalid_topic_settings_are_rejected() {
        let mut config = TopicConfig::default();
        assert!(matches!(
            config.set("retention", "1"),
            Err(ConfigError::UnknownName { .. })
        ));
        for bad in ["", "x", "-2", "0", "99999999999999999999"] {
            assert!(
                matches!(
                    config.set("segment.bytes", bad),
                    Err(ConfigError::BadValue { .. })
                ),
                "{bad}"
            );
        }
        for (name, value) in [
            ("cleanup.policy", "compact,dleete"),
            ("min.cleanable.dirty.ratio", "1.1"),
            ("min.cleanable.dirty.ratio", "NaN"),
            ("message.timestamp.type", "createtime"),
        ] {
            let refused = config.set(name, value);
            assert!(
                matches!(refused, Err(ConfigError::BadValue { .. })),
                "{name}={value}"
            );
        }
        assert_eq!(config, TopicConfig::default());
    }
}
