//! The settings of a transforming worker.

use std::time::Duration;

use crate::{
    GroupConfig, Result, TransactionalProducerConfig, dead_letter_topic, error::Error,
    exponential_delays,
};

/// The settings of [`Worker::transform`](crate::Worker::transform).
#[derive(Clone, Debug)]
pub struct TransformConfig {
    /// The consumer group and its topics. `auto_commit_interval` has no effect.
    pub group: GroupConfig,
    /// The transactional id. Each running worker needs its own. If a worker restarts with the same
    /// id, it immediately aborts the transaction that it left open.
    pub transactional_id: String,
    /// How the output is sent. Here, the transaction timeout is 10 s by default. The time in the
    /// handler does not count towards it.
    pub producer: TransactionalProducerConfig,
    /// How long the worker collects output for one transaction, at least 1 ms. Default: 100 ms.
    pub commit_interval: Duration,
    /// The size of the output at which the worker commits earlier, in bytes. Default: 1 MiB.
    pub commit_bytes: usize,
    /// The delay after each failed attempt. Default: 0.1 s, 0.5 s, 2.5 s and 12.5 s, so there are
    /// five attempts.
    ///
    /// The worker neither processes other records nor commits meanwhile. All attempts and delays of
    /// a record must fit into [`GroupConfig::max_poll_interval`].
    pub retry_delays: Vec<Duration>,
    /// The time after which an attempt is cancelled and counts as a transient failure.
    /// Default: 30 s.
    pub attempt_timeout: Duration,
    /// The time between two [ticks](crate::StatefulHandler::tick) of a handler with state, at least
    /// 1 ms. Default: 1 s.
    pub tick_interval: Duration,
}

impl TransformConfig {
    /// Returns the default settings for a group, its input topic and a transactional id.
    pub fn new(
        group: impl Into<String>,
        topic: impl Into<String>,
        transactional_id: impl Into<String>,
    ) -> Self {
        Self {
            group: GroupConfig::new(group, topic),
            transactional_id: transactional_id.into(),
            producer: TransactionalProducerConfig {
                transaction_timeout: Duration::from_secs(10),
                ..TransactionalProducerConfig::default()
            },
            commit_interval: Duration::from_millis(100),
            commit_bytes: 1 << 20,
            retry_delays: exponential_delays(Duration::from_millis(100), 5, 4),
            attempt_timeout: Duration::from_secs(30),
            tick_interval: Duration::from_secs(1),
        }
    }

    pub(super) fn check(&self) -> Result<()> {
        self.group.check()?;
        for topic in &self.group.topics {
            dead_letter_topic(topic, &self.group.group)?;
        }
        let shortest = self
            .commit_interval
            .min(self.tick_interval)
            .min(self.attempt_timeout);
        if shortest.as_millis() == 0 || self.commit_bytes == 0 {
            return Err(Error::invalid(
                "commit_interval, tick_interval and attempt_timeout must be at least 1 ms, and commit_bytes at least 1",
            ));
        }
        // All attempts for a record must fit into `max_poll_interval`. Otherwise, the worker would
        // always lose the partition before it could commit the record's dead letter.
        let retries = self
            .retry_delays
            .iter()
            .map(|delay| delay.saturating_add(self.attempt_timeout));
        let longest = retries.fold(self.attempt_timeout, Duration::saturating_add);
        if longest > self.group.max_poll_interval {
            return Err(Error::invalid(format_args!(
                "the attempts for one record can take {longest:?}: raise max_poll_interval, or reduce retry_delays or attempt_timeout"
            )));
        }
        Ok(())
    }
}
