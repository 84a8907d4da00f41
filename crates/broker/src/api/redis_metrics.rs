//! The metrics of Redis Streams and of the keyspace. Those of produce apply too.

use std::sync::{Arc, Weak};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use quipu_keys::{
    Keys,
    keyspace::{ListStatistics, Statistics},
};
use quipu_streams::{StreamLag, Streams};

#[derive(Debug, Default)]
pub struct RedisMetrics {
    pub connections: Gauge,
    pub commands: Counter,
    pub failed_commands: Counter,
    pub refused_commands: Counter,
}

#[derive(Debug)]
struct Figures {
    keys: Weak<Keys>,
    streams: Weak<Streams>,
}

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let (Some(keys), Some(streams)) = (self.keys.upgrade(), self.streams.upgrade()) else {
            return Ok(());
        };
        encode_keyspace(&keys.keyspace_figures().unwrap_or_default(), &mut encoder)?;
        // Each scrape measures the lags first.
        let groups = streams.last_lags();
        let mut encode = |name, help, value: fn(&StreamLag) -> u64| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            groups.iter().try_for_each(|it| {
                let labels = [("topic", it.topic.as_str()), ("group", it.name.as_str())];
                ConstGauge::new(value(it) as i64).encode(family.encode_family(&labels)?)
            })
        };
        encode(
            "redis_group_lag",
            "Entries that a group of a stream has not delivered yet",
            |it| it.undelivered,
        )?;
        encode(
            "redis_group_pending",
            "Entries that a group of a stream has delivered and that are not acknowledged",
            |it| it.pending,
        )
    }
}

fn encode_keyspace(figures: &Statistics, encoder: &mut DescriptorEncoder<'_>) -> std::fmt::Result {
    for (name, help, value) in [
        (
            "redis_keys",
            "Keys of the keyspace, on the node that leads it",
            figures.keys,
        ),
        (
            "redis_key_bytes",
            "Memory of the keyspace",
            figures.used_bytes,
        ),
        (
            "redis_key_limit_bytes",
            "Limit for the memory of the keyspace",
            figures.max_bytes,
        ),
        (
            "redis_blocked_clients",
            "Clients that wait in a blocking pop",
            figures.waiters,
        ),
    ] {
        let gauge = ConstGauge::new(value as i64);
        gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
    }
    let (name, help) = (
        "redis_refused_writes",
        "Writes that the keyspace has refused at a limit",
    );
    ConstCounter::new(figures.refusals).encode(encoder.encode_descriptor(
        name,
        help,
        None,
        MetricType::Counter,
    )?)?;
    let mut encode = |name, help, value: fn(&ListStatistics) -> u64| {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        figures.longest_lists.iter().try_for_each(|it| {
            let (database, key) = (it.database.to_string(), key_label(&it.key));
            let labels = [("database", database.as_str()), ("key", key.as_str())];
            ConstGauge::new(value(it) as i64).encode(family.encode_family(&labels)?)
        })
    };
    encode(
        "redis_list_length",
        "Elements of one of the ten longest lists",
        |it| it.length as u64,
    )?;
    encode(
        "redis_list_age_seconds",
        "Age of the oldest element of one of the ten longest lists",
        |it| it.oldest_age.as_secs(),
    )
}

/// A key can have any bytes. Percent signs keep different keys apart, and the exposition valid.
fn key_label(key: &[u8]) -> String {
    let escape = |byte: &u8| match byte.is_ascii_graphic() && !b"\"\\%".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    key.iter().map(escape).collect()
}

impl RedisMetrics {
    pub(crate) fn new(keys: &Arc<Keys>, streams: &Arc<Streams>, registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "redis_connections",
            "Open connections of Redis clients",
            metrics.connections.clone(),
        );
        registry.register(
            "redis_commands",
            "Commands of Redis clients",
            metrics.commands.clone(),
        );
        registry.register(
            "redis_failed_commands",
            "Commands of Redis clients that got an error",
            metrics.failed_commands.clone(),
        );
        registry.register(
            "redis_refused_commands",
            "Valid commands of Redis clients that were refused, or whose result is unknown",
            metrics.refused_commands.clone(),
        );
        registry.register_collector(Box::new(Figures {
            keys: Arc::downgrade(keys),
            streams: Arc::downgrade(streams),
        }));
        metrics
    }
}
