//! The metric that gives the topics in other series the names that their users know.

use std::{fmt, sync::Arc};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
};
use quipu_metadata::Metadata;

const MAX_SERIES: usize = 2000;

#[derive(Debug)]
pub(crate) struct OwnerMetrics(pub(crate) Arc<Metadata>);

impl Collector for OwnerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let help = "Always 1. The labels contain the queue or the stream of each of the first 2000 topics that have another name than their owner";
        let mut family =
            encoder.encode_descriptor("topic_owner_info", help, None, MetricType::Gauge)?;
        let image = self.0.image();
        let owned = image
            .topics()
            .filter_map(|it| Some((it.name.as_str(), it.stored_owner()?)));
        let mut owned: Vec<_> = owned
            .filter(|(topic, it)| it.role.has_messages() && it.name != *topic)
            .collect();
        owned.sort_unstable_by_key(|it| it.0);
        for (topic, owner) in owned.into_iter().take(MAX_SERIES) {
            let labels = [
                ("topic", topic),
                ("role", owner.role.as_str()),
                ("owner", owner.name.as_str()),
            ];
            ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
