//! Topic settings in the form in which Kafka describes them.

use quipu_broker::api::{GroupSetting, MIN_INSYNC_REPLICAS, Topic, majority};
use quipu_model::{IgnoredSetting, SettingValues};

use crate::error::ErrorCode;

/// An error code for the client and a message for its user.
pub(crate) type ApiError = (ErrorCode, String);

/// The type of a setting, with Kafka's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum ConfigType {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The source of a setting's value, with Kafka's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum ConfigSource {
    Topic = 1,
    /// Kafka's dynamic setting of one broker.
    Broker = 2,
    /// Kafka's dynamic default for all brokers.
    Cluster = 3,
    StaticBroker = 4,
    Default = 5,
    Group = 8,
}

/// A setting of a topic or a broker.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) kind: ConfigType,
    pub(crate) source: ConfigSource,
    pub(crate) read_only: bool,
}

fn config_type(name: &str) -> ConfigType {
    match name {
        "cleanup.policy" => ConfigType::List,
        "message.timestamp.type" | "compression.type" => ConfigType::String,
        "min.cleanable.dirty.ratio" => ConfigType::Double,
        "segment.bytes" | "max.message.bytes" | "index.interval.bytes" => ConfigType::Int,
        _ => ConfigType::Long,
    }
}

pub(crate) fn ignored_config_type(values: SettingValues) -> ConfigType {
    match values {
        SettingValues::Boolean => ConfigType::Boolean,
        SettingValues::Int(_) => ConfigType::Int,
        SettingValues::Long(_) => ConfigType::Long,
        SettingValues::Text => ConfigType::String,
        SettingValues::List => ConfigType::List,
    }
}

/// Converts the settings of a group.
pub(crate) fn group_settings(settings: Vec<GroupSetting>) -> Vec<Setting> {
    let settings = settings.into_iter().map(|setting| Setting {
        name: setting.name,
        value: setting.value,
        kind: match setting.name {
            name if name.ends_with(".enable") => ConfigType::Boolean,
            "share.auto.offset.reset" | "share.isolation.level" => ConfigType::String,
            name if name.starts_with("share.") => ConfigType::Int,
            _ => ConfigType::String,
        },
        source: match setting.is_own {
            true => ConfigSource::Group,
            false => ConfigSource::Default,
        },
        read_only: false,
    });
    settings.collect()
}

/// Returns all settings of a topic, sorted by name. A setting that was set for the topic keeps its
/// original text.
pub(crate) fn topic_settings(topic: &Topic) -> Vec<Setting> {
    let in_sync = majority(topic.replication_factor()).to_string();
    let own = topic.config.settings().into_iter();
    let own = own.map(|(name, value)| (name, Some(value), config_type(name)));
    let ignored = IgnoredSetting::ALL.iter();
    let ignored = ignored.map(|setting| {
        let default = setting.default.map(str::to_owned);
        (setting.name, default, ignored_config_type(setting.values))
    });
    let all = own.chain(ignored);
    let all = all.chain([(MIN_INSYNC_REPLICAS, Some(in_sync), ConfigType::Int)]);
    let described = all.filter_map(|(name, default, kind)| {
        let given = topic.settings.get(name).cloned();
        Some(Setting {
            name,
            source: match given {
                Some(_) => ConfigSource::Topic,
                None => ConfigSource::Default,
            },
            value: given.or(default)?,
            kind,
            read_only: false,
        })
    });
    let mut settings: Vec<Setting> = described.collect();
    settings.sort_by_key(|setting| setting.name);
    settings
}
