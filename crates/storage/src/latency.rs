//! A histogram of latencies whose percentiles the node can read itself.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};

/// A Prometheus histogram in seconds. Each bucket's bound is twice that of the previous bucket.
/// Clones share their counts, and an observation takes no lock.
#[derive(Clone, Debug)]
pub struct LatencyHistogram(Arc<Buckets>);

#[derive(Debug)]
struct Buckets {
    /// The upper bounds in seconds, with their counts. The last bound is infinite.
    counts: Box<[(f64, AtomicU64)]>,
    sum_nanoseconds: AtomicU64,
}

impl LatencyHistogram {
    /// Creates a histogram with `buckets` finite bounds, of which the first is `first_seconds`.
    pub fn new(first_seconds: f64, buckets: usize) -> Self {
        let bounds = std::iter::successors(Some(first_seconds), |bound| Some(bound * 2.0));
        let bounds = bounds.take(buckets).chain([f64::INFINITY]);
        Self(Arc::new(Buckets {
            counts: bounds.map(|bound| (bound, AtomicU64::new(0))).collect(),
            sum_nanoseconds: AtomicU64::new(0),
        }))
    }

    /// Counts one latency.
    pub fn observe(&self, latency: Duration) {
        let (buckets, seconds) = (&self.0, latency.as_secs_f64());
        if let Some((_, count)) = buckets.counts.iter().find(|(bound, _)| seconds <= *bound) {
            count.fetch_add(1, Relaxed);
        }
        buckets
            .sum_nanoseconds
            .fetch_add(latency.as_nanos() as u64, Relaxed);
    }

    /// Returns the counts of all observations so far.
    pub fn counts(&self) -> LatencyCounts {
        let counts = self.0.counts.iter();
        LatencyCounts(
            counts
                .map(|(bound, count)| (*bound, count.load(Relaxed)))
                .collect(),
        )
    }
}

impl TypedMetric for LatencyHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for LatencyHistogram {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let LatencyCounts(buckets) = self.counts();
        let sum = Duration::from_nanos(self.0.sum_nanoseconds.load(Relaxed));
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum.as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// The counts of a [`LatencyHistogram`] at one moment.
#[derive(Clone, Debug)]
pub struct LatencyCounts(Vec<(f64, u64)>);

impl LatencyCounts {
    /// Adds the counts of a histogram with the same bounds.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        for ((_, sum), (_, count)) in self.0.iter_mut().zip(&other.0) {
            *sum += count;
        }
        self
    }

    /// Estimates the 99th percentile of the observations after `earlier`, in seconds. It
    /// interpolates within a bucket, as Prometheus does. Returns `None` without observations.
    pub fn p99_since(&self, earlier: &Self) -> Option<f64> {
        let buckets = self.0.iter().zip(&earlier.0);
        let buckets =
            buckets.map(|((bound, now), (_, before))| (*bound, now.saturating_sub(*before) as f64));
        let mut rank = 0.99 * buckets.clone().map(|(_, count)| count).sum::<f64>();
        let mut lower = 0.0;
        for (upper, count) in buckets {
            if count > 0.0 && rank <= count {
                let width = if upper.is_finite() {
                    upper - lower
                } else {
                    0.0
                };
                return Some(lower + width * rank / count);
            }
            (rank, lower) = (rank - count, upper);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_covers_only_recent_latencies() {
        let histogram = LatencyHistogram::new(0.001, 4);
        let start = histogram.counts();
        histogram.observe(Duration::from_secs(60));
        let slow = histogram.counts();
        assert_eq!(slow.p99_since(&start), Some(0.008));
        assert_eq!(slow.p99_since(&slow), None);
        for _ in 0..10 {
            histogram.observe(Duration::from_millis(3));
        }
        let p99 = histogram.counts().p99_since(&slow).unwrap();
        assert!((0.0039..0.004).contains(&p99), "{p99}");
    }
}
