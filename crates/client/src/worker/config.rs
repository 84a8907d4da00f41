//! The settings of a worker.

use std::{collections::HashMap, time::Duration};

use super::CircuitBreakerConfig;
use crate::{ReceiverConfig, Result, error::Error};

/// Which records the workers process one after another. All others are processed in parallel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProcessingOrder {
    /// Records with the same key, in the order of their partition. Records without a key have no
    /// order.
    #[default]
    Key,
    /// All records of a partition. At most one record of each partition is processed at a time.
    Partition,
    /// No records. A failed record never holds back another.
    None,
}

/// The settings of a [`Worker`](crate::Worker).
///
/// `order`, `retry_delays` and `settings` become settings of the group. If the group already has
/// its own values, those apply and the worker logs a warning for
/// each difference, unless [`overwrite_settings`](Self::overwrite_settings) is set.
#[derive(Clone, Debug)]
pub struct WorkerConfig {
    /// The group. Workers of the same group share the records.
    pub group: String,
    /// The topic.
    pub topic: String,
    /// Which records are processed one after another. Default: [`ProcessingOrder::Key`].
    pub order: ProcessingOrder,
    /// The maximum number of records that are processed at the same time, at least 1. Default: 64.
    ///
    /// Increase it if the handler mostly waits, for example for other services.
    pub concurrency: usize,
    /// The delay after each failed attempt: at most 16 delays of 1 ms to 24 h. Default: 1 s, 5 s,
    /// 25 s and 125 s, so there are five attempts.
    ///
    /// After the last attempt, the record is moved to the dead-letter topic. Without any delays,
    /// that happens after the first failure. Actual delays are up to 20 % longer, so that records
    /// that failed together are not retried together. [`exponential_delays`] creates such a list.
    pub retry_delays: Vec<Duration>,
    /// Other settings of the queue, such as `share.auto.offset.reset`. They take precedence over
    /// `order` and `retry_delays`. Default: none.
    pub settings: HashMap<String, String>,
    /// Whether the worker changes the settings of an existing queue. Default: `false`.
    pub overwrite_settings: bool,
    /// The maximum time for one attempt. Default: 1 min.
    ///
    /// After this time, the handler is cancelled and the attempt counts as a transient failure.
    pub attempt_timeout: Duration,
    /// When the worker pauses because most records fail, or `None` to continue regardless.
    /// Default: [`CircuitBreakerConfig::default`].
    pub breaker: Option<CircuitBreakerConfig>,
    /// How long records stay locked after the worker has crashed or lost the cluster, from 1 s to
    /// 12 h. It does not limit the handler, because the worker extends its locks. Default: 10 s.
    pub lock_duration: Duration,
    /// The number of records that the worker holds in addition to `concurrency`. Default: as many
    /// as `concurrency`.
    ///
    /// Increase it for fast handlers. Use 0 for long jobs, so that none waits at a busy worker.
    pub prefetch: Option<usize>,
    /// The maximum size of the records that the worker holds, in bytes. The last record may exceed
    /// it. Default: 64 MiB.
    pub buffer_bytes: usize,
    /// How long the worker waits for unfinished records when it is closed. Default: 30 s.
    ///
    /// Records that are still unfinished then are processed again by another worker.
    pub drain_timeout: Duration,
}

impl WorkerConfig {
    /// The maximum value in [`retry_delays`](Self::retry_delays).
    pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
    /// The maximum number of values in [`retry_delays`](Self::retry_delays).
    pub const MAX_RETRIES: usize = 16;

    /// Returns the default settings for a group and a topic.
    pub fn new(group: impl Into<String>, topic: impl Into<String>) -> Self {
        Self {
            group: group.into(),
            topic: topic.into(),
            order: ProcessingOrder::default(),
            concurrency: 64,
            retry_delays: exponential_delays(Duration::from_secs(1), 5, 4),
            settings: HashMap::new(),
            overwrite_settings: false,
            attempt_timeout: Duration::from_secs(60),
            breaker: Some(CircuitBreakerConfig::default()),
            lock_duration: Duration::from_secs(10),
            prefetch: None,
            buffer_bytes: 64 << 20,
            drain_timeout: Duration::from_secs(30),
        }
    }

    pub(super) fn receiver(&self) -> ReceiverConfig {
        ReceiverConfig {
            prefetch: self
                .concurrency
                .saturating_add(self.prefetch.unwrap_or(self.concurrency)),
            buffer_bytes: self.buffer_bytes,
            lock_duration: Some(self.lock_duration),
            extend_locks: true,
        }
    }

    pub(super) fn queue_settings(&self) -> HashMap<String, String> {
        let order = match self.order {
            ProcessingOrder::Key => "key",
            ProcessingOrder::Partition => "partition",
            ProcessingOrder::None => "none",
        };
        let delays = self.retry_delays.iter();
        let delays: Vec<_> = delays.map(|delay| delay.as_millis().to_string()).collect();
        let own = [
            ("quipu.share.order", order.to_owned()),
            ("quipu.share.backoff.ms", delays.join(",")),
            ("share.delivery.count.limit", (delays.len() + 1).to_string()),
        ];
        let own = own.map(|(name, value)| (name.to_owned(), value));
        own.into_iter().chain(self.settings.clone()).collect()
    }

    pub(super) fn check(&self) -> Result<()> {
        let refused = |message: &str| Err(Error::invalid(message));
        if self.concurrency == 0 || self.attempt_timeout.is_zero() {
            return refused("concurrency and attempt_timeout must be greater than 0");
        }
        self.receiver().check()?;
        let waits = &self.retry_delays;
        let bounds = Duration::from_millis(1)..=Self::MAX_RETRY_DELAY;
        if waits.len() > Self::MAX_RETRIES || !waits.iter().all(|wait| bounds.contains(wait)) {
            return refused("retry_delays must have at most 16 entries, each from 1 ms to 24 h");
        }
        if self
            .breaker
            .is_some_and(|breaker| breaker.failure_threshold == 0)
        {
            return refused("a breaker's failure_threshold must be at least 1");
        }
        Ok(())
    }
}

/// Returns `retries` delays that grow exponentially: `first`, `first × factor` and so on, each at
/// most [`WorkerConfig::MAX_RETRY_DELAY`].
pub fn exponential_delays(first: Duration, factor: u32, retries: usize) -> Vec<Duration> {
    let longer = |delay: &Duration| {
        let longer = delay.saturating_mul(factor);
        Some(longer.min(WorkerConfig::MAX_RETRY_DELAY))
    };
    std::iter::successors(Some(first), longer)
        .take(retries)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{CircuitBreakerConfig, WorkerConfig, exponential_delays};

    #[test]
    fn delays_grow_up_to_max() {
        let seconds =
            |delays: Vec<Duration>| -> Vec<u64> { delays.iter().map(Duration::as_secs).collect() };
        let second = Duration::from_secs(1);
        assert_eq!(seconds(exponential_delays(second, 5, 4)), [1, 5, 25, 125]);
        assert_eq!(
            seconds(exponential_delays(second, 60, 4)),
            [1, 60, 3600, 86_400]
        );
        assert!(exponential_delays(second, 2, 0).is_empty());
    }

    #[test]
    fn invalid_config_is_rejected() {
        let good = || WorkerConfig::new("g", "t");
        assert!(good().check().is_ok());
        let wrong: [fn(&mut WorkerConfig); 7] = [
            |config| config.concurrency = 0,
            |config| config.buffer_bytes = 0,
            |config| config.lock_duration = Duration::ZERO,
            |config| config.attempt_timeout = Duration::ZERO,
            |config| config.retry_delays = vec![Duration::ZERO],
            |config| config.retry_delays = vec![Duration::from_secs(1); 17],
            |config| {
                config.breaker = Some(CircuitBreakerConfig {
                    failure_threshold: 0,
                    ..CircuitBreakerConfig::default()
                });
            },
        ];
        for (number, wrong) in wrong.iter().enumerate() {
            let mut config = good();
            wrong(&mut config);
            assert!(config.check().is_err(), "{number}");
        }
    }
}
