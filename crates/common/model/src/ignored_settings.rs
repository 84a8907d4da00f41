//! The topic settings that are stored as given. Most are Kafka's, and have no effect.

use std::collections::HashMap;

use crate::{
    ConfigError, KEY_INDEX, REDIS_STREAM, RemoteConfig, SchemaRules, SubjectStrategy, TopicNotes,
};

/// A topic setting of Kafka that has no effect in Quipu. Its value is validated, stored and
/// reported. Tools that compare the settings of a topic with the requested ones therefore find no
/// difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IgnoredSetting {
    /// Kafka's name of the setting.
    pub name: &'static str,
    /// The value that is reported if the topic does not have the setting. If it is `None`, the
    /// setting is reported only for topics that have it.
    pub default: Option<&'static str>,
    /// The values that Kafka accepts.
    pub values: SettingValues,
}

/// The values that a setting accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingValues {
    /// `true` or `false`.
    Boolean,
    /// An integer from the given minimum to `i32::MAX`.
    Int(i32),
    /// An integer from the given minimum to `i64::MAX`.
    Long(i64),
    /// A list of words, separated by commas.
    List,
    /// Any text.
    Text,
}

const fn setting(
    name: &'static str,
    default: &'static str,
    values: SettingValues,
) -> IgnoredSetting {
    IgnoredSetting {
        name,
        default: Some(default),
        values,
    }
}

/// A setting that Kafka 4.0 does not have. Topics that were migrated from an older version or from
/// another vendor can have it.
const fn optional_setting(name: &'static str, values: SettingValues) -> IgnoredSetting {
    IgnoredSetting {
        name,
        default: None,
        values,
    }
}

const SETTINGS: &[IgnoredSetting] = &[
    setting("compression.gzip.level", "-1", SettingValues::Int(-1)),
    setting("compression.lz4.level", "9", SettingValues::Int(1)),
    setting("compression.zstd.level", "3", SettingValues::Int(-131_072)),
    optional_setting(SchemaRules::SWITCHES[0], SettingValues::Boolean),
    optional_setting(SchemaRules::STRATEGIES[0], SettingValues::Text),
    optional_setting(SchemaRules::SWITCHES[1], SettingValues::Boolean),
    optional_setting(SchemaRules::STRATEGIES[1], SettingValues::Text),
    setting(
        "errors.deadletterqueue.group.enable",
        "true",
        SettingValues::Boolean,
    ),
    setting("file.delete.delay.ms", "60000", SettingValues::Long(0)),
    setting("flush.messages", "1", SettingValues::Long(1)),
    setting("flush.ms", "9223372036854775807", SettingValues::Long(0)),
    setting(
        "follower.replication.throttled.replicas",
        "",
        SettingValues::List,
    ),
    setting(
        "leader.replication.throttled.replicas",
        "",
        SettingValues::List,
    ),
    setting("local.retention.bytes", "-2", SettingValues::Long(-2)),
    setting("local.retention.ms", "-2", SettingValues::Long(-2)),
    optional_setting("message.downconversion.enable", SettingValues::Boolean),
    optional_setting("message.format.version", SettingValues::Text),
    setting("preallocate", "true", SettingValues::Boolean),
    optional_setting(KEY_INDEX, SettingValues::Boolean),
    optional_setting(TopicNotes::PURPOSE, SettingValues::Text),
    optional_setting(TopicNotes::TEAM, SettingValues::Text),
    optional_setting(REDIS_STREAM, SettingValues::Boolean),
    setting("remote.copy.lag.bytes", "0", SettingValues::Long(-1)),
    setting("remote.copy.lag.ms", "0", SettingValues::Long(-1)),
    setting("remote.log.copy.disable", "false", SettingValues::Boolean),
    setting(
        "remote.log.delete.on.disable",
        "false",
        SettingValues::Boolean,
    ),
    setting("remote.storage.enable", "false", SettingValues::Boolean),
    setting("segment.index.bytes", "10485760", SettingValues::Int(4)),
    setting("segment.jitter.ms", "0", SettingValues::Long(0)),
    setting(
        "unclean.leader.election.enable",
        "false",
        SettingValues::Boolean,
    ),
];

impl IgnoredSetting {
    /// All ignored settings, sorted by name.
    pub const ALL: &'static [Self] = SETTINGS;

    /// Returns the setting with this name, if there is one.
    pub fn find(name: &str) -> Option<&'static Self> {
        Self::ALL.iter().find(|setting| setting.name == name)
    }

    /// Returns whether two values mean the same. A Boolean can be written in any case.
    pub fn is_same(&self, a: &str, b: &str) -> bool {
        a == b || self.values == SettingValues::Boolean && a.eq_ignore_ascii_case(b)
    }

    /// Returns the names of the settings of a topic that ask for something that Quipu does not do.
    pub fn among(config: &HashMap<String, String>) -> Vec<&'static str> {
        let is_changed = |setting: &&Self| {
            let is_default = |value| setting.default.is_some_and(|it| setting.is_same(it, value));
            config.get(setting.name).is_some_and(|it| !is_default(it))
        };
        Self::ALL
            .iter()
            .filter(is_changed)
            .filter(|it| !it.has_effect())
            .map(|it| it.name)
            .collect()
    }

    /// Returns whether the setting is stored as given only so that every release can read it.
    pub fn has_effect(&self) -> bool {
        RemoteConfig::NAMES.contains(&self.name)
            || [KEY_INDEX, REDIS_STREAM].contains(&self.name)
            || SchemaRules::knows(self.name)
            || TopicNotes::knows(self.name)
    }

    /// Validates a value by Kafka's rules.
    ///
    /// # Errors
    /// Returns [`ConfigError::BadValue`] if Kafka also rejects the value.
    pub fn check(&self, value: &str) -> Result<(), ConfigError> {
        let expected = match self.values {
            SettingValues::Boolean if !is_boolean(value) => "use true or false".to_owned(),
            SettingValues::Int(min) if !value.parse().is_ok_and(|value: i32| value >= min) => {
                format!("use a whole number from {min} to {}", i32::MAX)
            }
            SettingValues::Long(min) if !value.parse().is_ok_and(|value: i64| value >= min) => {
                format!("use a whole number from {min} to {}", i64::MAX)
            }
            _ if SchemaRules::STRATEGIES.contains(&self.name)
                && SubjectStrategy::parse(value).is_none() =>
            {
                "use TopicNameStrategy, RecordNameStrategy or TopicRecordNameStrategy".to_owned()
            }
            _ if TopicNotes::knows(self.name) && value.chars().count() > TopicNotes::MAX_CHARS => {
                format!("use at most {} characters", TopicNotes::MAX_CHARS)
            }
            _ => return Ok(()),
        };
        Err(ConfigError::bad_value(self.name, value, expected))
    }
}

fn is_boolean(value: &str) -> bool {
    ["true", "false"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(value))
}

#[cfg(test)]
mod tests {
    use super::IgnoredSetting;
    use crate::TopicConfig;

    #[test]
    fn values_are_checked_as_in_kafka() {
        for (name, good, bad) in [
            ("remote.storage.enable", "TRUE", "yes"),
            ("flush.messages", "9223372036854775807", "0"),
            ("segment.index.bytes", "4", "2147483648"),
        ] {
            let setting = IgnoredSetting::find(name).unwrap();
            assert_eq!(setting.check(good), Ok(()));
            let error = setting.check(bad).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains(bad), "{error}");
        }
    }

    #[test]
    fn ignored_setting_defaults_are_valid_and_names_unique() {
        for setting in IgnoredSetting::ALL {
            assert!(!TopicConfig::NAMES.contains(&setting.name));
            if let Some(default) = setting.default {
                assert_eq!(setting.check(default), Ok(()));
            }
        }
    }
}
