//! The metrics of Redis Streams. Those of produce apply too.

use std::sync::{Arc, Weak};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        MetricType,
        counter::Counter,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use quipu_streams::{StreamLag, Streams};

#[derive(Debug, Default)]
pub struct RedisMetrics {
    pub connections: Gauge,
    pub commands: Counter,
    pub failed_commands: Counter,
}

#[derive(Debug)]
struct Figures(Weak<Streams>);

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(streams) = self.0.upgrade() else {
            return Ok(());
        };
        // Each scrape measures the lags first.
        let (keys, groups) = (streams.key_figures(), streams.last_lags());
        for (name, help, value) in [
            (
                "redis_keys",
                "Keys with an expiry, on the node that leads their store",
                keys.keys,
            ),
            ("redis_key_bytes", "Memory of those keys", keys.bytes),
            (
                "redis_key_limit_bytes",
                "Memory from which the store refuses keys",
                keys.max_bytes,
            ),
        ] {
            let gauge = ConstGauge::new(value as i64);
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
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

impl RedisMetrics {
    pub(crate) fn new(streams: &Arc<Streams>, registry: &mut Registry) -> Self {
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
        registry.register_collector(Box::new(Figures(Arc::downgrade(streams))));
        metrics
    }
}
