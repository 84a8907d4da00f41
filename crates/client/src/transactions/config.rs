//! The settings of a transactional producer.

use std::time::Duration;

use crate::{Acks, ProducerConfig, Result, error::Error};

/// The settings of a [`TransactionalProducer`](crate::TransactionalProducer).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionalProducerConfig {
    /// How records are sent. `acks` and `idempotent` must keep their defaults. The transaction
    /// timeout limits `delivery_timeout`.
    pub producer: ProducerConfig,
    /// The time after which the broker aborts an open transaction, from 1 ms to 15 min.
    /// Default: 60 s.
    ///
    /// If the producer crashes and has no successor, its transaction blocks consumers for this
    /// long.
    pub transaction_timeout: Duration,
}

impl Default for TransactionalProducerConfig {
    fn default() -> Self {
        Self {
            producer: ProducerConfig::default(),
            transaction_timeout: Duration::from_secs(60),
        }
    }
}

impl TransactionalProducerConfig {
    /// Checks everything except the maximum timeout, which the broker enforces.
    pub(super) fn check(&self) -> Result<()> {
        if self.producer.acks != Acks::All || !self.producer.idempotent {
            return Err(Error::invalid(
                "transactions require an idempotent producer with Acks::All",
            ));
        }
        let (timeout, linger) = (self.transaction_timeout, self.producer.linger);
        if timeout.as_millis() == 0 || timeout <= linger {
            return Err(Error::invalid(format_args!(
                "transaction_timeout is {timeout:?}: choose at least 1 ms, and more than linger ({linger:?})"
            )));
        }
        self.producer.check()
    }
}
