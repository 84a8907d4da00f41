//! The metrics of the partitions that this node leads, and of the stewards that it runs.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use quipu_proto::v1::MirrorState;

use crate::{board::Board, host::Host};

/// Further topics of a mirror share one series.
const MAX_TOPICS: usize = 2000;

const OF_TOPICS: [(&str, &str); 4] = [
    (
        "mirror_lag_records",
        "Offsets of the source that the partitions which this node leads lack",
    ),
    (
        "mirror_lag_seconds",
        "The longest time since such a partition had all records of the source",
    ),
    (
        "mirror_failed_partitions",
        "Partitions that this node leads, and whose copy has stopped by itself",
    ),
    (
        "mirror_paused_partitions",
        "Partitions that this node leads, and whose copy an operator has paused",
    ),
];
const OF_MIRRORS: [(&str, &str); 2] = [
    (
        "mirror_problems",
        "Topics, settings, groups, ACLs and schemas that do not follow the source. Only the controller counts them",
    ),
    (
        "mirror_late_records",
        "Offsets that the source has added after a promotion. Only the controller counts them",
    ),
];

#[derive(Debug)]
pub(crate) struct MirrorMetrics(pub(crate) Arc<Host>);

impl MirrorMetrics {
    fn of_topics(&self, board: &Board, is_restored: bool) -> BTreeMap<Arc<str>, [f64; 4]> {
        let (now, mut topics) = (self.0.node.now(), BTreeMap::<_, [f64; 4]>::new());
        for copy in board.copies.lock().values() {
            let (status, name) = (copy.status(self.0.node.id, now), &copy.original.topic);
            let name = match topics.len() < MAX_TOPICS || topics.contains_key(name) {
                true => Arc::clone(name),
                false => quipu_node::OTHER.into(),
            };
            let [records, seconds, failed, paused] = topics.entry(name).or_default();
            *records += status.lag_records as f64;
            *seconds = seconds.max(status.lag_ms as f64 / 1000.0);
            *failed += f64::from(is_restored || copy.state == MirrorState::Failed);
            *paused += f64::from(copy.state == MirrorState::Paused);
        }
        topics
    }
}

impl Collector for MirrorMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let (image, mut mirrors) = (self.0.node.metadata.image(), Vec::new());
        for (name, mirror) in image.mirrors.iter() {
            let board = self
                .0
                .boards
                .lock()
                .get(&mirror.id)
                .cloned()
                .unwrap_or_default();
            let problems = board.notes.lock().problems.values().flatten().count();
            let topics = self.0.is_controller().then(|| image.mirrored_topics(name));
            let partitions = topics
                .iter()
                .flatten()
                .flat_map(|it| it.1.partitions.values());
            let late = partitions
                .map(crate::late::unfetched)
                .fold(0, u64::saturating_add);
            let (topics, bytes) = (
                self.of_topics(&board, mirror.is_restored),
                board.fetched_bytes.load(Relaxed),
            );
            mirrors.push((
                ("mirror", name.as_str()),
                topics,
                [problems as f64, late as f64],
                bytes,
            ));
        }
        for (index, (name, help)) in OF_TOPICS.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (label, topics, ..) in &mirrors {
                for (topic, values) in topics {
                    ConstGauge::new(values[index])
                        .encode(family.encode_family(&[*label, ("topic", &**topic)])?)?;
                }
            }
        }
        for (index, (name, help)) in OF_MIRRORS.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (label, _, values, _) in &mirrors {
                ConstGauge::new(values[index]).encode(family.encode_family(&[*label])?)?;
            }
        }
        let help = "Bytes of batches that this node has fetched from the source";
        let mut family =
            encoder.encode_descriptor("mirror_bytes", help, None, MetricType::Counter)?;
        for (label, .., bytes) in &mirrors {
            ConstCounter::new(*bytes).encode(family.encode_family(&[*label])?)?;
        }
        Ok(())
    }
}
