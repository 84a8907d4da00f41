//! Encodes a sample as Prometheus metrics.
//!
//! The series are created for each scrape, so those of deleted topics and groups disappear.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, MetricEncoder, text},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use quipu_model::TimestampMs;
use quipu_node::OTHER;
use rustix::process::{Resource, getrlimit};

use super::{
    lags::{GroupKind, GroupLag, age_seconds},
    machine::open_files,
    report::VERSION,
    sample::{Sample, TopicSample},
};

/// The maximum number of topics with series of their own. It also applies to pairs of a topic and a
/// group. All others are merged.
const MAX_LABEL_SETS: usize = 2000;

/// The name and the help text of a metric, and the function that computes its value. A name that
/// ends in `_total` belongs to a counter.
type Definition<F> = (&'static str, &'static str, F);
type NodeValue = fn(&Sample) -> f64;
type TopicValue = fn(&TopicSample) -> u64;
type GroupValue = fn(&GroupLag, TimestampMs) -> f64;

const NODE_METRICS: [Definition<NodeValue>; 10] = [
    (
        "process_cpu_seconds_total",
        "Processor time of the process, in user and system mode",
        |it| it.machine.processor_seconds,
    ),
    (
        "process_resident_memory_bytes",
        "Resident memory of the process, including mapped segments",
        |it| it.machine.resident_bytes as f64,
    ),
    (
        "process_virtual_memory_bytes",
        "Address space of the process",
        |it| it.machine.virtual_bytes as f64,
    ),
    ("process_threads", "Threads of the process", |it| {
        it.machine.threads as f64
    }),
    ("process_open_fds", "Open file descriptors", |_| {
        open_files() as f64
    }),
    ("process_max_fds", "Limit of open file descriptors", |_| {
        getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as f64
    }),
    (
        "process_start_time_seconds",
        "Start of the node, in seconds since the Unix epoch",
        |it| it.started_at.get() as f64 / 1000.0,
    ),
    (
        "quipu_disk_free_bytes",
        "Free space of the fullest file system with a directory of the node",
        |it| it.machine.disk_free_bytes as f64,
    ),
    (
        "quipu_disk_size_bytes",
        "Size of the fullest file system with a directory of the node",
        |it| it.machine.disk_bytes as f64,
    ),
    (
        "quipu_merged_label_sets",
        "Topics, and pairs of a topic and a group, that are merged under the name _other because there are more than 2000",
        |it| {
            let counts = [it.topics.len(), it.lags.groups.len()];
            let merged = counts.map(|count| count.saturating_sub(MAX_LABEL_SETS));
            merged.iter().sum::<usize>() as f64
        },
    ),
];

const TOPIC_METRICS: [Definition<TopicValue>; 4] = [
    (
        "quipu_messages_published_total",
        "Records that this node has acknowledged, without duplicates",
        |it| it.transferred.records_in,
    ),
    (
        "quipu_topic_produced_bytes_total",
        "Bytes of the record batches that this node has acknowledged",
        |it| it.transferred.bytes_in,
    ),
    (
        "quipu_topic_fetched_bytes_total",
        "Bytes that this node has read for consumers",
        |it| it.transferred.bytes_out,
    ),
    (
        "quipu_topic_size_bytes",
        "Size of the partitions that this node leads",
        TopicSample::size_bytes,
    ),
];

/// The metrics of each kind of group. An unknown value is NaN, and has no series.
const GROUP_METRICS: [Definition<GroupValue>; 5] = [
    (
        "quipu_queue_length",
        "Records that a consumer group has not committed, or messages that wait in a queue",
        |it, _| it.length.waiting as f64,
    ),
    (
        "quipu_queue_age_seconds",
        "Age of the oldest uncommitted record, or of the oldest waiting or locked message",
        |it, now| match it.is_age_unknown() {
            true => f64::NAN,
            false => age_seconds(it.length.oldest, now),
        },
    ),
    (
        "quipu_queue_retention_ratio",
        "Share of its retention that the oldest unprocessed record has used. At 1, retention may delete it",
        |it, _| it.retention_ratio,
    ),
    (
        "quipu_messages_consumed_total",
        "Records that a consumer group has committed, or messages that a queue's consumers have accepted",
        |it, _| it.outcomes.accepted as f64,
    ),
    (
        "quipu_messages_lost_total",
        "Records that were deleted before the group had processed them",
        |it, _| it.outcomes.lost as f64,
    ),
];

const QUEUE_METRICS: [Definition<GroupValue>; 7] = [
    (
        "quipu_messages_in_flight",
        "Messages that consumers have locked",
        |it, _| it.length.locked as f64,
    ),
    (
        "quipu_messages_delayed",
        "Messages that wait for their delivery time or for a retry",
        |it, _| it.length.delayed as f64,
    ),
    (
        "quipu_dead_letters_pending",
        "Dead letters that the dead-letter topic has not accepted yet",
        |it, _| it.length.dead as f64,
    ),
    (
        "quipu_dlq_length",
        "Dead letters in the dead-letter topic that were not redriven",
        |it, _| match it.lacks_dead_letters {
            true => f64::NAN,
            false => it.dead_letters as f64,
        },
    ),
    (
        "quipu_messages_failed_total",
        "Failed deliveries, including expired locks",
        |it, _| it.outcomes.failed as f64,
    ),
    (
        "quipu_dead_letters_total",
        "Messages stored in the dead-letter topic",
        |it, _| it.outcomes.dead_letters as f64,
    ),
    (
        "quipu_messages_dropped_total",
        "Messages dropped by a length limit, or for lack of a dead-letter topic",
        |it, _| it.outcomes.dropped as f64,
    ),
];

/// Encodes the metrics of a registry and of a sample in the OpenMetrics text format.
///
/// # Errors
/// Returns an error if a metric cannot be encoded.
pub fn encode_metrics(registry: &Registry, sample: Sample) -> Result<String, fmt::Error> {
    let mut body = String::new();
    text::encode_registry(&mut body, registry)?;
    // The metrics of the process have no prefix, so the sample needs a registry of its own.
    let mut sampled = Registry::default();
    sampled.register_collector(Box::new(sample));
    text::encode(&mut body, &sampled)?;
    Ok(body)
}

impl Collector for Sample {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (name, help, value) in NODE_METRICS {
            let (name, kind) = split_name(name);
            encode_value(
                encoder.encode_descriptor(name, help, None, kind)?,
                kind,
                value(self),
            )?;
        }
        let build = [("version", VERSION), ("commit", self.commit.unwrap_or(""))];
        let help = "Always 1. The labels contain the version of the broker, and its commit if that is known";
        encode_family(&mut encoder, "quipu_build_info", help, [(build, 1.0)])?;
        self.encode_topics(&mut encoder)?;
        self.encode_groups(&mut encoder)?;
        self.encode_end_to_end(&mut encoder)
    }
}

impl Sample {
    fn encode_topics(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let topics = self.topics.iter().map(|(name, it)| (name.as_str(), it));
        let (own, merged) = split_at_limit(topics, |name| *name == OTHER);
        for (name, help, value) in TOPIC_METRICS {
            let other = merged
                .iter()
                .map(|it| value(it))
                .reduce(u64::saturating_add);
            let all = own.iter().map(|(topic, it)| (*topic, value(it)));
            let all = all.chain(other.map(|sum| (OTHER, sum)));
            let series = all.map(|(topic, value)| ([("topic", topic)], value as f64));
            encode_family(encoder, name, help, series)?;
        }
        Ok(())
    }

    fn encode_groups(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let labels = |topic, group| vec![("topic", topic), ("group", group)];
        let groups = self.lags.groups.iter().map(|((name, kind), it)| {
            let mut labels = labels(name.topic.as_str(), name.group.as_str());
            let has_queue = || {
                self.lags
                    .groups
                    .contains_key(&(name.clone(), GroupKind::Queue))
            };
            // Only namesakes get the label, so that the series of other groups keep their identity.
            labels.extend(match kind {
                GroupKind::Consumers if it.is_namesake || has_queue() => {
                    Some(("kind", "consumers"))
                }
                GroupKind::Stream if has_queue() => Some(("kind", "stream")),
                _ => None,
            });
            (labels, (*kind == GroupKind::Queue, it))
        });
        let mut other = GroupLag::default();
        let (mut all, merged) = split_at_limit(groups, |it| *it == labels(OTHER, OTHER));
        merged.iter().for_each(|(_, lag)| other.add(lag));
        if !merged.is_empty() {
            all.push((labels(OTHER, OTHER), (merged.iter().any(|it| it.0), &other)));
        }
        let incomplete = all.iter().filter(|(_, it)| it.1.unmeasured_partitions > 0);
        encode_family(
            encoder,
            "quipu_queue_unmeasured_partitions",
            "Partitions that the figures of a group lack, because they could not be measured in time",
            incomplete.map(|(labels, it)| (&labels[..], f64::from(it.1.unmeasured_partitions))),
        )?;
        all.retain(|(_, it)| !it.1.is_unknown());
        for (metrics, only_queues) in [(&GROUP_METRICS[..], false), (&QUEUE_METRICS[..], true)] {
            for (name, help, value) in metrics {
                let groups = all.iter().filter(|(_, it)| it.0 || !only_queues);
                let series = groups.map(|(labels, it)| (&labels[..], value(it.1, self.now)));
                encode_family(encoder, name, help, series.filter(|it| !it.1.is_nan()))?;
            }
        }
        Ok(())
    }

    fn encode_end_to_end(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let name = "quipu_message_end_to_end_seconds";
        let help = "Seconds from the timestamp of a record to its commit by a consumer group. Each measurement observes one record of each partition in which the group has advanced";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (group, histogram) in self.lags.end_to_end.iter().take(MAX_LABEL_SETS) {
            histogram.encode(family.encode_family(&[("group", group.as_str())])?)?;
        }
        Ok(())
    }
}

/// Returns the entries with series of their own, and the values to merge. An entry whose labels are
/// those of the merged series is always merged, because Prometheus rejects duplicate series.
fn split_at_limit<L, T>(
    entries: impl Iterator<Item = (L, T)>,
    is_reserved: impl Fn(&L) -> bool,
) -> (Vec<(L, T)>, Vec<T>) {
    let (mut own, mut merged) = (Vec::new(), Vec::new());
    for (labels, value) in entries {
        match own.len() < MAX_LABEL_SETS && !is_reserved(&labels) {
            true => own.push((labels, value)),
            false => merged.push(value),
        }
    }
    (own, merged)
}

/// Returns the name without the suffix that the encoder adds, and the type of the metric.
fn split_name(name: &str) -> (&str, MetricType) {
    match name.strip_suffix("_total") {
        Some(name) => (name, MetricType::Counter),
        None => (name, MetricType::Gauge),
    }
}

fn encode_family(
    encoder: &mut DescriptorEncoder,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (impl EncodeLabelSet, f64)>,
) -> fmt::Result {
    let (name, kind) = split_name(name);
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in series {
        encode_value(family.encode_family(&labels)?, kind, value)?;
    }
    Ok(())
}

/// Encodes whole numbers without a fraction.
fn encode_value(encoder: MetricEncoder, kind: MetricType, value: f64) -> fmt::Result {
    let whole = value as i64;
    match (kind, whole as f64 == value) {
        (MetricType::Counter, true) => ConstCounter::new(whole.cast_unsigned()).encode(encoder),
        (MetricType::Counter, false) => ConstCounter::new(value).encode(encoder),
        (_, true) => ConstGauge::new(whole).encode(encoder),
        (_, false) => ConstGauge::new(value).encode(encoder),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashMap, sync::Arc};

    use quipu_storage::LatencyHistogram;
    use tokio::time::Instant;

    use super::*;
    use crate::statistics::{Lags, MachineUsage};
    use quipu_node::Transferred;
    use quipu_node::Volumes;
    use quipu_queues::QueueName;

    #[test]
    fn topics_and_groups_beyond_the_limit_are_merged() {
        let mut lag = GroupLag::default();
        lag.length.waiting = 1;
        let names = (0..2500)
            .map(|number| format!("t{number}"))
            .chain([OTHER.to_owned()]);
        let names: Vec<_> = names
            .map(|name| QueueName::new(&name, "").unwrap())
            .collect();
        let topic = || TopicSample {
            transferred: Transferred {
                records_in: 1,
                ..Transferred::default()
            },
            partitions: [].into(),
        };
        let latencies = LatencyHistogram::new(1.0, 1);
        let sample = Sample {
            at: Instant::now(),
            now: TimestampMs::new(1),
            started_at: TimestampMs::new(1),
            commit: None,
            machine: MachineUsage::read(&Volumes::new([], |_| None)),
            transferred: Transferred::default(),
            produce_latencies: latencies.counts(),
            sync_latencies: latencies.counts(),
            topics: names.iter().map(|it| (it.topic.clone(), topic())).collect(),
            clients: HashMap::new(),
            lags: Arc::new(Lags {
                groups: names
                    .into_iter()
                    .map(|it| ((it, GroupKind::Consumers), lag.clone()))
                    .collect(),
                ..Lags::default()
            }),
        };
        let metrics = encode_metrics(&Registry::default(), sample).unwrap();
        assert_eq!(metrics.matches("{topic=").count(), 9 * (MAX_LABEL_SETS + 1));
        for line in [
            "quipu_messages_published_total{topic=\"_other\"} 501",
            "quipu_queue_length{topic=\"_other\",group=\"_other\"} 501",
            "quipu_merged_label_sets 1002",
        ] {
            assert!(metrics.lines().any(|it| it == line), "{line}");
        }
    }
}
