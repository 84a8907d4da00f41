//! The kinds of groups. The statistics, the history and the metrics know only their lags.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_queues::{Completeness, QueueFigures, QueueLength, QueueName};
use tokio::time::Instant;

use super::{
    Sampler, consumers,
    dead_letters::{Count, DeadLetterCounts},
};
use crate::statistics::{GroupKind, GroupLag, Lags};

/// How long a measurement waits for a stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) trait LagSource: Send {
    /// Returns the groups that count on this node, with their outcomes since `previous`.
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, previous: &'a Lags) -> BoxFuture<'a, Lags>;
}

pub(super) fn all() -> [Box<dyn LagSource>; 5] {
    [
        Box::new(ConsumerGroups),
        Box::new(Queues),
        Box::new(VolatileQueues),
        Box::new(DeadLetterCounts::default()),
        Box::new(StreamGroups),
    ]
}

struct ConsumerGroups;

impl LagSource for ConsumerGroups {
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, previous: &'a Lags) -> BoxFuture<'a, Lags> {
        Box::pin(consumers::measure(sampler, previous))
    }
}

fn of_queues(measured: Vec<(QueueName, QueueFigures)>, is_volatile: bool) -> Lags {
    let lag = |figures: QueueFigures| GroupLag {
        is_volatile,
        is_measured: figures.completeness != Completeness::Unknown,
        unmeasured_partitions: (figures.completeness != Completeness::Whole).into(),
        length: figures.length,
        retention_ratio: figures.retention_ratio,
        outcomes: figures.outcomes,
        ..GroupLag::default()
    };
    let lags = measured.into_iter();
    lags.map(|(name, figures)| ((name, GroupKind::Queue), lag(figures)))
        .collect()
}

/// The queues of all protocols, and Kafka's share groups.
struct Queues;

impl LagSource for Queues {
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, _: &'a Lags) -> BoxFuture<'a, Lags> {
        Box::pin(async { of_queues(sampler.queues.measure_queues().await, false) })
    }
}

/// The AMQP queues in the memory of this node.
struct VolatileQueues;

impl LagSource for VolatileQueues {
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, _: &'a Lags) -> BoxFuture<'a, Lags> {
        Box::pin(async { of_queues(sampler.exchanges.measure_volatile(), true) })
    }
}

impl LagSource for DeadLetterCounts {
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, _: &'a Lags) -> BoxFuture<'a, Lags> {
        let lag = |count: Count| GroupLag {
            is_measured: true,
            dead_letters: count.letters,
            lacks_dead_letters: count.is_partial,
            unmeasured_partitions: count.is_partial.into(),
            ..GroupLag::default()
        };
        Box::pin(async move {
            let counts = self.update(sampler).await.into_iter();
            counts
                .map(|(name, count)| ((name, GroupKind::Queue), lag(count)))
                .collect()
        })
    }
}

struct StreamGroups;

impl LagSource for StreamGroups {
    fn measure<'a>(&'a mut self, sampler: &'a Sampler, _: &'a Lags) -> BoxFuture<'a, Lags> {
        Box::pin(async {
            let measuring = sampler
                .streams
                .measure_groups(Instant::now() + STREAM_TIMEOUT);
            let lags = measuring.await.into_iter().map(|it| {
                let lag = GroupLag {
                    length: QueueLength {
                        waiting: it.undelivered,
                        locked: it.pending,
                        oldest: it.oldest,
                        ..QueueLength::default()
                    },
                    retention_ratio: it.retention_ratio,
                    outcomes: it.outcomes,
                    is_measured: true,
                    unmeasured_partitions: it.is_incomplete.into(),
                    ..GroupLag::default()
                };
                let (topic, group) = (it.topic, it.group);
                ((QueueName { topic, group }, GroupKind::Stream), lag)
            });
            lags.collect()
        })
    }
}
