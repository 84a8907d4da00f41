//! Decides whether an operation is repeated.

use std::time::Duration;

use quipu_metadata::{BrokerError, Outcome, Reason};
use tokio::time::{Instant, sleep};

/// The interval at which a request checks whether the state partition has a leader.
pub(crate) const STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns whether an operation may succeed after a new leader or new metadata has arrived.
pub(crate) fn is_transient(error: &BrokerError) -> bool {
    let is_full = matches!(error.reason, Reason::QueueFull | Reason::DiskFull);
    // Retention can delete records while they are being read.
    error.reason.is_retryable() && !is_full || error.reason == Reason::OffsetOutOfRange
}

/// Returns whether this node does not serve the state partition at present.
pub(crate) fn is_state_unavailable(error: &BrokerError) -> bool {
    matches!(
        error.reason,
        Reason::NotCoordinator | Reason::CoordinatorLoading | Reason::Overloaded
    )
}

/// The attempts of one operation.
#[derive(Debug)]
pub(crate) struct Attempts {
    deadline: Instant,
    is_idempotent: bool,
    may_pass: fn(&BrokerError) -> bool,
    /// Indefinite if one of the failed attempts may have taken effect.
    pub(crate) outcome: Outcome,
}

impl Attempts {
    pub(crate) fn new(
        limit: Duration,
        is_idempotent: bool,
        may_pass: fn(&BrokerError) -> bool,
    ) -> Self {
        Self {
            deadline: Instant::now() + limit,
            is_idempotent,
            may_pass,
            outcome: Outcome::Definite,
        }
    }

    /// Waits until the next attempt is due, or returns the error of the operation.
    pub(crate) async fn failed(
        &mut self,
        error: BrokerError,
        is_stopping: bool,
    ) -> Result<(), BrokerError> {
        if error.outcome == Outcome::Indefinite {
            self.outcome = Outcome::Indefinite;
        }
        let outcome = self.outcome;
        let is_safe = self.is_idempotent || outcome == Outcome::Definite;
        if !(self.may_pass)(&error) || !is_safe || Instant::now() >= self.deadline || is_stopping {
            return Err(BrokerError { outcome, ..error });
        }
        sleep(STATE_POLL_INTERVAL).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_idempotent_operation_is_repeated_after_an_unknown_outcome() {
        let unknown = || BrokerError::indefinite(Reason::TimedOut, "no response");
        let moved = || BrokerError::new(Reason::NotLeader, "another leader");
        let mut once = Attempts::new(Duration::from_secs(1), false, is_transient);
        assert!(once.failed(moved(), false).await.is_ok());
        assert!(once.failed(unknown(), false).await.is_err());

        let mut again = Attempts::new(Duration::from_secs(1), true, is_transient);
        assert!(again.failed(unknown(), false).await.is_ok());
        sleep(Duration::from_secs(1)).await;
        let error = again.failed(moved(), false).await.unwrap_err();
        assert_eq!(error.outcome, Outcome::Indefinite);
    }
}
