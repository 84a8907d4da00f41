//! The settings of the cluster. They change without a restart.

pub(crate) mod stored;
mod table;

use std::{collections::HashMap, num::NonZeroU64, time::Duration};

use quipu_coordinator::GroupLimits;
use quipu_model::{
    ConfigError, KEY_INDEX, NodeId, RemoteConfig, SchemaRules, SettingValues, TopicConfig,
    TopicName,
};
use quipu_proto::v1::AlterClusterConfigRequest;

use self::table::SETTINGS;
use crate::{
    error::{BrokerError, Reason},
    role::Role,
};

/// No transaction can begin before this topic exists.
pub(crate) const TRANSACTIONS_TOPIC: &str = "__transaction_state";
pub(crate) const AMQP_TOPIC: &str = "__amqp_topology";
pub(crate) const KEYS_TOPIC: &str = "__redis_keys";
pub(crate) const SCHEMAS_TOPIC: &str = "__schemas";
/// The maximum number of partitions of a topic.
pub(crate) const MAX_PARTITIONS: u32 = 10_000;
/// The maximum number of replicas of a partition.
pub(crate) const MAX_REPLICATION_FACTOR: usize = 9;

/// Bytes per second. A message that was sent at a lower rate would delay the next one for minutes,
/// even after the throttle was removed.
const MIN_THROTTLE_RATE: u64 = 64 << 10;

/// A setting of the cluster, for descriptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSetting {
    pub name: &'static str,
    /// Empty if it is not set and has no fixed default.
    pub value: String,
    pub is_set: bool,
    /// The node to which the setting is limited.
    pub node: Option<NodeId>,
}

impl ClusterSetting {
    /// Returns the key with which the setting is changed.
    pub fn key(&self) -> String {
        stored::key_of(self.node, self.name)
    }
}

/// The settings of the cluster. `None` leaves a setting to the node's options.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub(crate) given: HashMap<String, String>,
    pub bucket: BucketConfig,
    topic_defaults: TopicConfig,
    pub partitions: Option<u32>,
    pub(crate) replication_factor: Option<u32>,
    pub auto_create_topics: Option<bool>,
    pub may_delete_topics: bool,
    /// Whether the leader alone acknowledges a batch that a Kafka client sends with `acks=1`.
    pub allows_leader_acks: bool,
    /// The time after which unused offsets of a group expire. `None` keeps them.
    pub offsets_retention: Option<Duration>,
    pub group_limits: GroupLimits,
    catch_up_rate: Option<NonZeroU64>,
    pub compaction_rate: Option<u64>,
    /// The memory of the keyspace on its leader.
    pub keyspace_bytes: Option<u64>,
    /// The limit for a value of the keyspace.
    pub value_bytes: u64,
    /// Whether the registry refuses new schemas with the mistakes that lax registries accept.
    pub validates_schemas: bool,
    /// The silence after which the replicas of a node are rebuilt. `None` turns healing off.
    pub(crate) healing_delay: Option<Duration>,
    pub(crate) balances: bool,
    pub balance_interval: Duration,
    /// The use of a disk above which it receives no replicas and gives some away.
    pub(crate) disk_limit_percent: u64,
}

/// The settings of the bucket and of restores.
#[derive(Clone, Debug, Default)]
pub struct BucketConfig {
    pub url: Option<String>,
    /// Whether the cluster changes nothing in the bucket.
    pub is_read_only: bool,
    pub point_interval: Duration,
    /// The time for which a restore point stays, with the objects that it needs.
    pub restore_window: Duration,
    /// Whether a restore goes on without the missing or corrupt objects that it has to download.
    pub skips_missing: bool,
    /// Whether the operator accepts restore points without users and push subscriptions.
    pub skips_secrets: bool,
    /// Whether schedules and push subscriptions wait. A restored cluster would repeat their work.
    pub is_delivery_paused: bool,
}

impl BucketConfig {
    pub const URL: &'static str = "quipu.bucket.url";
    pub const READ_ONLY: &'static str = "quipu.bucket.read.only";
    pub const POINT_INTERVAL: &'static str = "quipu.restore.interval.ms";
    pub const SKIP_MISSING: &'static str = "quipu.restore.skip.missing.enable";
    pub const SKIP_SECRETS: &'static str = "quipu.restore.skip.secrets.enable";
    pub const DELIVERY_PAUSED: &'static str = "quipu.delivery.paused";

    /// Returns whether the cluster uploads records and takes restore points.
    pub fn is_written(&self) -> bool {
        self.url.is_some() && !self.is_read_only
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self::new(HashMap::new()).unwrap_or_else(|error| panic!("{error}"))
    }
}

impl ClusterConfig {
    pub const KEYSPACE_BYTES: &'static str = "quipu.keyspace.max.bytes";
    /// The highest limit for a value of the keyspace.
    pub const MAX_VALUE_BYTES: u64 = 128 << 20;
    pub(crate) const PRODUCER_EXPIRY: &'static str = "producer.id.expiration.ms";

    pub(crate) fn new(given: HashMap<String, String>) -> Result<Self, BrokerError> {
        for (name, value) in &given {
            check_name(name)?;
            stored::check(name, value)?;
        }
        let mut config = Self::without_defaults();
        for (name, of_topic) in TopicConfig::cluster_defaults() {
            let value = given.get(name);
            let set = value.map_or(Ok(()), |value| config.topic_defaults.set(of_topic, value));
            set.map_err(|error| match error {
                ConfigError::BadValue {
                    value, expected, ..
                } => ConfigError::bad_value(name, &value, expected),
                error => error,
            })?;
        }
        for setting in SETTINGS {
            if let Some(text) = setting.text(&given) {
                (setting.set)(&mut config, text)
                    .map_err(|expected| ConfigError::bad_value(setting.name, text, expected))?;
            }
        }
        Ok(Self { given, ..config })
    }

    fn without_defaults() -> Self {
        Self {
            given: HashMap::new(),
            bucket: BucketConfig::default(),
            topic_defaults: TopicConfig::default(),
            partitions: None,
            replication_factor: None,
            auto_create_topics: None,
            may_delete_topics: false,
            allows_leader_acks: false,
            offsets_retention: None,
            group_limits: GroupLimits::default(),
            catch_up_rate: None,
            compaction_rate: None,
            keyspace_bytes: None,
            value_bytes: 0,
            validates_schemas: false,
            healing_delay: None,
            balances: false,
            balance_interval: Duration::ZERO,
            disk_limit_percent: 0,
        }
    }

    /// Returns the lowest feature level that knows a setting.
    pub(crate) fn level_of(key: &str) -> u32 {
        table::level_of(key)
    }

    /// Returns the settings that were set.
    pub fn given(&self) -> &HashMap<String, String> {
        &self.given
    }

    /// Returns whether the cluster has a setting with this name.
    pub fn knows(name: &str) -> bool {
        TopicConfig::cluster_defaults().any(|it| it.0 == name)
            || SETTINGS.iter().any(|it| it.name == name)
            || stored::find(name).is_some()
    }

    /// Returns the key of a setting of one node, or of all nodes.
    pub fn key_of(node: Option<NodeId>, name: &str) -> String {
        stored::key_of(node, name)
    }

    /// Returns the valid values of a setting that is stored as given, or `None` for any other key.
    pub fn stored_values(key: &str) -> Option<SettingValues> {
        stored::find(key).map(|(_, setting)| setting.values)
    }

    /// Returns the cluster's default for a topic's setting that is stored as given.
    pub fn stored_default_of(&self, setting: &str) -> Option<&String> {
        let (name, _) = stored::STORED_DEFAULTS.iter().find(|it| it.1 == setting)?;
        self.given.get(*name)
    }

    /// Returns the bytes per second that a node sends to replicas that catch up. `None` leaves it
    /// to the node's options.
    pub fn catch_up_rate_of(&self, node: NodeId) -> Option<NonZeroU64> {
        let throttle = |node| {
            let rate = self
                .given
                .get(&stored::key_of(node, stored::LEADER_THROTTLE))?;
            NonZeroU64::new(MIN_THROTTLE_RATE.max(rate.parse().ok()?))
        };
        throttle(Some(node))
            .or_else(|| throttle(None))
            .or(self.catch_up_rate)
    }

    /// Returns whether the cluster sets the default of a topic's setting.
    pub fn sets_default_of(&self, setting: &str) -> bool {
        TopicConfig::cluster_defaults().any(|it| it.1 == setting && self.given.contains_key(it.0))
    }

    /// Returns the settings, sorted by key. Those that are stored as given appear if they are set.
    pub fn list(&self) -> Vec<ClusterSetting> {
        let of_topics = self.topic_defaults.settings();
        let defaults = TopicConfig::cluster_defaults().map(|it| (it.0, &*of_topics[it.1]));
        let own = SETTINGS.iter();
        let own = own.map(|it| (it.name, it.text(&self.given).unwrap_or_default()));
        let settings = defaults.chain(own).map(|(name, value)| ClusterSetting {
            name,
            value: value.to_owned(),
            is_set: self.given.contains_key(name),
            node: None,
        });
        let stored = self.given.iter().filter_map(|(key, value)| {
            let (node, setting) = stored::find(key)?;
            Some(ClusterSetting {
                name: setting.name,
                value: value.clone(),
                is_set: true,
                node,
            })
        });
        let mut settings: Vec<_> = settings.chain(stored).collect();
        settings.sort_by_cached_key(ClusterSetting::key);
        settings
    }

    /// Returns the effective configuration of a topic with these settings of its own. The cluster
    /// does not change the defaults of the topics in which it keeps its own state.
    pub(crate) fn topic_config(
        &self,
        name: &TopicName,
        role: Option<Role>,
        settings: &HashMap<String, String>,
    ) -> Result<TopicConfig, ConfigError> {
        let holds_state = name.is_internal() || name.is_schedule_topic();
        let mut config = match holds_state {
            true => TopicConfig::default(),
            false => self.topic_defaults.clone(),
        };
        for (name, value) in role.iter().flat_map(|it| it.rules().defaults) {
            config.set(name, value)?;
        }
        for name in TopicConfig::NAMES {
            if let Some(value) = settings.get(name) {
                config.set(name, value.trim())?;
            }
        }
        config.schemas = SchemaRules::new(settings);
        let key_index = settings.get(KEY_INDEX);
        config.has_key_index = key_index.is_some_and(|it| it.trim().eq_ignore_ascii_case("true"));
        // A restored cluster starts without transactions.
        if self.bucket.is_written() && name.as_str() != TRANSACTIONS_TOPIC {
            let effective = RemoteConfig::NAMES.into_iter().filter_map(|name| {
                let default = self.stored_default_of(name).filter(|_| !holds_state);
                Some((name.to_owned(), settings.get(name).or(default)?.clone()))
            });
            config.remote = RemoteConfig::new(&effective.collect(), config.cleanup.compact);
        }
        if config.remote.is_tiered && !settings.contains_key("segment.bytes") {
            config.segment_bytes = config.segment_bytes.min(RemoteConfig::SEGMENT_BYTES);
        }
        Ok(config)
    }

    pub(crate) fn check_deletion(&self, topic: &str) -> Result<(), BrokerError> {
        self.may_delete_topics.then_some(()).ok_or_else(|| {
            BrokerError::new(
                Reason::InvalidRequest,
                format!("topic {topic} was not deleted, because the cluster forbids it: run `quipu cluster config --reset delete.topic.enable` first"),
            )
        })
    }

    pub(crate) fn altered(&self, alter: &AlterClusterConfigRequest) -> Result<Self, BrokerError> {
        let mut given = self.given.clone();
        for name in &alter.reset {
            check_name(name)?;
            given.remove(name);
        }
        given.extend(
            alter
                .set
                .iter()
                .map(|(name, value)| (name.clone(), value.trim().to_owned())),
        );
        Self::new(given)
    }
}

fn check_name(name: &str) -> Result<(), BrokerError> {
    if ClusterConfig::knows(name) {
        return Ok(());
    }
    let advice = match TopicConfig::cluster_defaults()
        .chain(stored::STORED_DEFAULTS)
        .find(|it| it.1 == name)
    {
        Some((default, _)) => format!("the default of topics is {default}"),
        None if name.starts_with("log.retention.") => "use log.retention.ms".to_owned(),
        None if name.ends_with("cleanup.policy") => "set cleanup.policy for each topic".to_owned(),
        None => "`quipu cluster config` lists the settings".to_owned(),
    };
    let name: String = name.chars().take(64).collect();
    let message = format!("unknown cluster setting {name:?}: {advice}");
    Err(BrokerError::new(Reason::InvalidConfig, message))
}

#[cfg(test)]
mod tests {
    use quipu_proto::internal::v1::{ClusterConfigChanged, metadata_record::Record};

    use super::*;

    fn given(settings: &[(&str, &str)]) -> HashMap<String, String> {
        settings
            .iter()
            .map(|it| (it.0.into(), it.1.into()))
            .collect()
    }

    #[test]
    fn only_new_settings_wait_for_the_upgrade_of_all_nodes() {
        let level = |key| {
            let config = given(&[(BucketConfig::URL, "file:///bucket"), (key, "1")]);
            crate::level_of(&Record::ClusterConfigChanged(ClusterConfigChanged {
                config,
            }))
        };
        assert_eq!(level("offsets.retention.minutes"), 13);
        assert_eq!(level("quipu.kafka.leader.acks.enable"), 13);
        assert_eq!(level("group.max.size"), 13);
        assert_eq!(level("quipu.group.max.bytes"), 13);
        assert!(level("min.insync.replicas") <= crate::FLOOR_LEVEL);
    }

    #[test]
    fn the_limits_of_groups_are_settings() {
        let limits = |settings: &[_]| ClusterConfig::new(given(settings)).map(|it| it.group_limits);
        assert_eq!(limits(&[]).unwrap(), GroupLimits::default());
        let set = limits(&[
            ("group.max.size", "7"),
            ("quipu.group.max.bytes", "2000000"),
        ])
        .unwrap();
        assert_eq!((set.members, set.stored_bytes), (7, 2_000_000));
        assert!(limits(&[("quipu.group.max.bytes", "33554432")]).is_err());
    }

    #[test]
    fn the_expiry_of_producers_reaches_each_topic() {
        let config = given(&[(ClusterConfig::PRODUCER_EXPIRY, "3600000")]);
        let expiry_ms = |cluster: ClusterConfig| {
            let topic =
                cluster.topic_config(&TopicName::new("orders").unwrap(), None, &HashMap::new());
            topic.unwrap().producer_expiry_ms
        };
        assert_eq!(expiry_ms(ClusterConfig::new(config).unwrap()), 3_600_000);
        let default = TopicConfig::default().producer_expiry_ms;
        assert_eq!(expiry_ms(ClusterConfig::default()), default);
        assert!(ClusterConfig::new(given(&[(ClusterConfig::PRODUCER_EXPIRY, "0")])).is_err());
    }

    #[test]
    fn most_specific_throttle_sets_the_catch_up_rate() {
        let settings = [
            ("quipu.catch.up.rate.bytes", "300000"),
            ("node.1.leader.replication.throttled.rate", "0"),
            ("leader.replication.throttled.rate", "200000"),
        ];
        for (count, expected) in [(2, 300_000), (3, 200_000)] {
            let config = ClusterConfig::new(given(&settings[..count])).unwrap();
            let rate = |node| config.catch_up_rate_of(NodeId::new(node)).unwrap().get();
            assert_eq!([1, 2].map(rate), [MIN_THROTTLE_RATE, expected]);
        }
        assert!(!ClusterConfig::knows(
            "node.01.leader.replication.throttled.rate"
        ));
    }

    #[test]
    fn topics_inherit_the_local_retention() {
        let settings = [
            (BucketConfig::URL, "file:///bucket"),
            ("log.local.retention.ms", "5"),
        ];
        let cluster = ClusterConfig::new(given(&settings)).unwrap();
        let retention = |own: &[_]| {
            let config =
                cluster.topic_config(&TopicName::new("orders").unwrap(), None, &given(own));
            config.unwrap().remote.local_retention_ms
        };
        assert_eq!(retention(&[]), Some(5));
        assert_eq!(retention(&[("local.retention.ms", "-2")]), None);
        assert!(
            stored::STORED_DEFAULTS
                .iter()
                .all(|it| ClusterConfig::knows(it.0))
        );
    }
}
