//! The metrics of queues. Each node reports the partitions that it leads.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use quipu_coordinator::queue::Outcomes;
use quipu_model::TimestampMs;

use super::messages::{QueueLength, QueueName};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    topic: String,
    group: String,
}

impl From<&QueueName> for Labels {
    fn from(queue: &QueueName) -> Self {
        // The encoder does not escape the values of labels.
        let group = queue
            .group
            .as_str()
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n");
        Self {
            topic: queue.topic.to_string(),
            group,
        }
    }
}

/// The name and the help text of a metric, and the function that computes its value.
type Definition<F> = (&'static str, &'static str, F);
type GaugeValue = fn(&QueueLength, TimestampMs) -> u64;
type CounterIncrease = fn(&Outcomes) -> u64;

const GAUGES: [Definition<GaugeValue>; 5] = [
    (
        "queue_length",
        "Messages that wait for a consumer",
        |it, _| it.waiting,
    ),
    (
        "queue_age_seconds",
        "Age of the oldest waiting or locked message",
        |it, now| it.oldest.map_or(0, |oldest| now.since(oldest).as_secs()),
    ),
    (
        "messages_in_flight",
        "Messages that consumers have locked",
        |it, _| it.locked,
    ),
    (
        "messages_delayed",
        "Messages that wait for their delivery time or for a retry",
        |it, _| it.delayed,
    ),
    (
        "dead_letters_pending",
        "Dead letters that the dead-letter topic has not accepted yet",
        |it, _| it.dead,
    ),
];

const COUNTERS: [Definition<CounterIncrease>; 5] = [
    (
        "messages_consumed",
        "Messages that consumers have accepted",
        |it| it.accepted,
    ),
    (
        "messages_failed",
        "Failed deliveries, including expired locks",
        |it| it.failed,
    ),
    (
        "dead_letters",
        "Messages stored in the dead-letter topic",
        |it| it.dead_letters,
    ),
    (
        "messages_dropped",
        "Messages dropped by a length limit, or for lack of a dead-letter topic",
        |it| it.dropped,
    ),
    (
        "messages_lost",
        "Unfinished messages that retention has deleted",
        |it| it.lost,
    ),
];

#[derive(Debug, Default)]
pub(crate) struct QueueMetrics {
    gauges: [Family<Labels, Gauge>; GAUGES.len()],
    counters: [Family<Labels, Counter>; COUNTERS.len()],
    memory: Gauge,
    /// The queues of the last update.
    reported: Mutex<Vec<QueueName>>,
}

impl QueueMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for ((name, help, _), family) in GAUGES.iter().zip(&metrics.gauges) {
            registry.register(*name, *help, family.clone());
        }
        for ((name, help, _), family) in COUNTERS.iter().zip(&metrics.counters) {
            registry.register(*name, *help, family.clone());
        }
        let help = "Memory of the state of queues. At a quarter of --memory, queues deliver no new messages";
        registry.register("queue_memory_bytes", help, metrics.memory.clone());
        metrics
    }

    pub(crate) fn count(&self, queue: &QueueName, outcomes: &Outcomes) {
        for ((.., increase), family) in COUNTERS.iter().zip(&self.counters) {
            family
                .get_or_create(&queue.into())
                .inc_by(increase(outcomes));
        }
    }

    /// Sets the gauges, and removes the series of all other queues.
    pub(crate) fn set(
        &self,
        lengths: BTreeMap<QueueName, QueueLength>,
        memory_bytes: usize,
        now: TimestampMs,
    ) {
        self.memory.set(memory_bytes as i64);
        let mut reported = self.reported.lock();
        for gone in reported
            .iter()
            .filter(|queue| !lengths.contains_key(queue))
            .map(Labels::from)
        {
            for family in &self.gauges {
                family.remove(&gone);
            }
            for family in &self.counters {
                family.remove(&gone);
            }
        }
        for (queue, length) in &lengths {
            for ((.., value), family) in GAUGES.iter().zip(&self.gauges) {
                family
                    .get_or_create(&queue.into())
                    .set(value(length, now).cast_signed());
            }
        }
        *reported = lengths.into_keys().collect();
    }
}
