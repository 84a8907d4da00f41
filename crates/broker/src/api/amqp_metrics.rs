//! The metrics of AMQP. Those of queues and of produce apply too.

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
use quipu_exchanges::{Exchanges, Routed};

#[derive(Debug, Default)]
pub struct AmqpMetrics {
    pub connections: Gauge,
    pub blocked_connections: Gauge,
    pub refused: Counter,
    pub(super) delivered: Counter,
    published: Counter,
    unroutable: Counter,
}

#[derive(Debug)]
struct Figures(Weak<Exchanges>);

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(exchanges) = self.0.upgrade() else {
            return Ok(());
        };
        let (queues, bytes) = exchanges.volatile_usage();
        for (name, help, value) in [
            (
                "amqp_volatile_queues",
                "AMQP queues that live in the memory of this node",
                queues,
            ),
            (
                "amqp_volatile_bytes",
                "Memory of those queues. Together, they have at most an eighth of --memory",
                bytes,
            ),
        ] {
            let gauge = ConstGauge::new(value as i64);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        let help =
            "AMQP messages that ended without an acknowledgement or a dead letter, by reason";
        let mut family = encoder.encode_descriptor(
            "amqp_discarded_messages",
            help,
            None,
            MetricType::Counter,
        )?;
        exchanges
            .discards()
            .totals()
            .try_for_each(|(reason, total)| {
                ConstCounter::new(total).encode(family.encode_family(&[("reason", reason)])?)
            })
    }
}

impl AmqpMetrics {
    pub(crate) fn new(exchanges: &Arc<Exchanges>, registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, gauge) in [
            (
                "amqp_connections",
                "Open AMQP connections",
                &metrics.connections,
            ),
            (
                "amqp_blocked_connections",
                "AMQP connections whose messages wait for memory or for space on a disk",
                &metrics.blocked_connections,
            ),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            (
                "amqp_published_messages",
                "Messages that AMQP clients have published",
                &metrics.published,
            ),
            (
                "amqp_unroutable_messages",
                "Published messages that matched no queue",
                &metrics.unroutable,
            ),
            (
                "amqp_refused_messages",
                "Published messages that a queue did not store, because it was full or unavailable",
                &metrics.refused,
            ),
            (
                "amqp_delivered_messages",
                "Messages that AMQP clients have received",
                &metrics.delivered,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register_collector(Box::new(Figures(Arc::downgrade(exchanges))));
        metrics
    }

    pub(super) fn count_publish(&self, routed: &Routed) {
        self.published.inc();
        if !routed.has_queues() {
            self.unroutable.inc();
        }
    }
}
