//! The table of the cluster's own settings. Their parsing and listing derive from it.

use std::{collections::HashMap, num::NonZeroU64, ops::RangeInclusive, time::Duration};

use quipu_coordinator::GroupLimits;

use super::{BucketConfig, ClusterConfig, MAX_PARTITIONS, MAX_REPLICATION_FACTOR};
use crate::features::SAFE_DEFAULTS_LEVEL;

const I64_MAX: u64 = i64::MAX as u64;
const FACTORS: RangeInclusive<u64> = 1..=MAX_REPLICATION_FACTOR as u64;
const PARTITIONS: RangeInclusive<u64> = 1..=MAX_PARTITIONS as u64;
/// A new leader loads the whole keyspace before it answers.
const KEYSPACE_BYTES: RangeInclusive<u64> = 1 << 20..=16 << 30;
const VALUE_BYTES: RangeInclusive<u64> = 1 << 20..=ClusterConfig::MAX_VALUE_BYTES;
const GROUP_MEMBERS: RangeInclusive<u64> = 1..=i32::MAX as u64;
const GROUP_BYTES: RangeInclusive<u64> = 1 << 20..=GroupLimits::MAX_STORED_BYTES as u64;
/// The values that Kafka accepts.
const PRODUCER_EXPIRY_MS: RangeInclusive<u64> = 1..=i32::MAX as u64;
const DELAY_MS: RangeInclusive<u64> = 1000..=365 * 24 * 3600 * 1000;

/// A value, or the advice that names the accepted ones.
type Parsed<T> = Result<T, String>;

pub(super) struct Setting {
    pub(super) name: &'static str,
    /// Empty if it depends on the node or on the cluster.
    default: &'static str,
    pub(super) set: fn(&mut ClusterConfig, &str) -> Parsed<()>,
}

impl Setting {
    /// Returns the given value, or else the default.
    pub(super) fn text<'a>(&self, given: &'a HashMap<String, String>) -> Option<&'a str> {
        let default = Some(self.default).filter(|it| !it.is_empty());
        given.get(self.name).map(String::as_str).or(default)
    }
}

/// Returns the feature level of a setting that the previous release does not know, or else 0.
pub(super) fn level_of(name: &str) -> u32 {
    match name {
        "offsets.retention.minutes" | "quipu.kafka.leader.acks.enable" => SAFE_DEFAULTS_LEVEL,
        "group.max.size" | "quipu.group.max.bytes" => SAFE_DEFAULTS_LEVEL,
        BucketConfig::SKIP_SECRETS => SAFE_DEFAULTS_LEVEL,
        _ => 0,
    }
}

/// A new setting also needs a line in [`level_of`].
pub(super) const SETTINGS: &[Setting] = &[
    Setting {
        name: "auto.create.topics.enable",
        default: "",
        set: |it, text| switch(text).map(|value| it.auto_create_topics = Some(value)),
    },
    Setting {
        name: "default.replication.factor",
        default: "",
        set: |it, text| {
            number(text, FACTORS).map(|value| it.replication_factor = Some(value as u32))
        },
    },
    Setting {
        name: "delete.topic.enable",
        default: "true",
        set: |it, text| switch(text).map(|value| it.may_delete_topics = value),
    },
    Setting {
        name: "group.max.size",
        default: "5000",
        set: |it, text| {
            number(text, GROUP_MEMBERS).map(|value| it.group_limits.members = value as usize)
        },
    },
    Setting {
        name: "num.partitions",
        default: "",
        set: |it, text| number(text, PARTITIONS).map(|value| it.partitions = Some(value as u32)),
    },
    Setting {
        name: "offsets.retention.minutes",
        default: "-1",
        set: |it, text| minutes_or_never(text).map(|value| it.offsets_retention = value),
    },
    Setting {
        name: ClusterConfig::PRODUCER_EXPIRY,
        default: "604800000",
        set: |it, text| {
            number(text, PRODUCER_EXPIRY_MS)
                .map(|value| it.topic_defaults.producer_expiry_ms = value)
        },
    },
    Setting {
        name: "quipu.balance.enable",
        default: "true",
        set: |it, text| switch(text).map(|value| it.balances = value),
    },
    Setting {
        name: "quipu.balance.interval.ms",
        default: "60000",
        set: |it, text| delay(text).map(|value| it.balance_interval = value),
    },
    Setting {
        name: "quipu.catch.up.rate.bytes",
        default: "",
        set: |it, text| {
            number(text, 1024..=I64_MAX).map(|value| it.catch_up_rate = NonZeroU64::new(value))
        },
    },
    Setting {
        name: "quipu.compaction.rate.bytes",
        default: "",
        set: |it, text| number(text, 0..=I64_MAX).map(|value| it.compaction_rate = Some(value)),
    },
    Setting {
        name: "quipu.disk.limit.percent",
        default: "80",
        set: |it, text| number(text, 10..=100).map(|value| it.disk_limit_percent = value),
    },
    Setting {
        name: "quipu.group.max.bytes",
        default: "25165824",
        set: |it, text| {
            number(text, GROUP_BYTES).map(|value| it.group_limits.stored_bytes = value as usize)
        },
    },
    Setting {
        name: "quipu.healing.delay.ms",
        default: "900000",
        set: |it, text| delay_or_never(text).map(|value| it.healing_delay = value),
    },
    Setting {
        name: "quipu.kafka.leader.acks.enable",
        default: "false",
        set: |it, text| switch(text).map(|value| it.allows_leader_acks = value),
    },
    Setting {
        name: ClusterConfig::KEYSPACE_BYTES,
        default: "",
        set: |it, text| number(text, KEYSPACE_BYTES).map(|value| it.keyspace_bytes = Some(value)),
    },
    Setting {
        name: "quipu.keyspace.max.value.bytes",
        default: "16777216",
        set: |it, text| number(text, VALUE_BYTES).map(|value| it.value_bytes = value),
    },
    Setting {
        name: "schema.validate.new.schemas",
        default: "true",
        set: |it, text| switch(text).map(|value| it.validates_schemas = value),
    },
    Setting {
        name: BucketConfig::URL,
        default: "",
        set: |it, text| {
            it.bucket.url = (!text.is_empty()).then(|| text.to_owned());
            Ok(())
        },
    },
    Setting {
        name: BucketConfig::READ_ONLY,
        default: "false",
        set: |it, text| switch(text).map(|value| it.bucket.is_read_only = value),
    },
    Setting {
        name: BucketConfig::POINT_INTERVAL,
        default: "300000",
        set: |it, text| delay(text).map(|value| it.bucket.point_interval = value),
    },
    Setting {
        name: "quipu.restore.window.ms",
        default: "86400000",
        set: |it, text| delay(text).map(|value| it.bucket.restore_window = value),
    },
    Setting {
        name: BucketConfig::SKIP_MISSING,
        default: "false",
        set: |it, text| switch(text).map(|value| it.bucket.skips_missing = value),
    },
    Setting {
        name: BucketConfig::SKIP_SECRETS,
        default: "false",
        set: |it, text| switch(text).map(|value| it.bucket.skips_secrets = value),
    },
    Setting {
        name: BucketConfig::DELIVERY_PAUSED,
        default: "false",
        set: |it, text| switch(text).map(|value| it.bucket.is_delivery_paused = value),
    },
];

fn number(text: &str, range: RangeInclusive<u64>) -> Parsed<u64> {
    let number = text.parse().ok().filter(|it| range.contains(it));
    number.ok_or_else(|| {
        format!(
            "use a whole number from {} to {}",
            range.start(),
            range.end()
        )
    })
}

fn delay(text: &str) -> Parsed<Duration> {
    number(text, DELAY_MS).map(Duration::from_millis)
}

fn delay_or_never(text: &str) -> Parsed<Option<Duration>> {
    (text != "-1").then(|| delay(text)).transpose()
}

fn minutes_or_never(text: &str) -> Parsed<Option<Duration>> {
    let minutes = (text != "-1").then(|| number(text, 1..=i32::MAX as u64));
    let minutes = minutes.transpose().map_err(|it| it + " minutes, or -1")?;
    Ok(minutes.map(Duration::from_mins))
}

fn switch(text: &str) -> Parsed<bool> {
    let parsed = text.to_ascii_lowercase().parse();
    parsed.map_err(|_| "use true or false".to_owned())
}
