//! Repeats an attempt until a deadline.

use std::time::Duration;

use quipu_metadata::{BrokerError, Outcome, Reason};
use tokio::time::{Instant, sleep};

use super::Node;

const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// The pause is this part of the time so far, so it adds little to an outage of any length.
const BACKOFF_DIVISOR: u32 = 32;

/// Returns whether a request may succeed after a new leader or new metadata has arrived.
pub fn is_transient(error: &BrokerError) -> bool {
    match error.reason {
        Reason::QueueFull | Reason::DiskFull => false,
        // The partition has forgotten the producer. A new epoch could store the batch twice only
        // if the outcome of an earlier attempt is unknown.
        Reason::EarlierBatchMissing => error.outcome == Outcome::Indefinite,
        // Retention can delete records while they are being read.
        Reason::OffsetOutOfRange => true,
        reason => reason.is_retryable(),
    }
}

impl Node {
    /// Repeats an attempt while `may_repeat` accepts its error, until the deadline or the stop of
    /// the node. The outcome is indefinite if any failed attempt may have taken effect.
    ///
    /// # Errors
    /// Returns the error of the last attempt, with the outcome of all attempts.
    pub fn retry<T, F: Future<Output = Result<T, BrokerError>>>(
        &self,
        deadline: Instant,
        may_repeat: impl Fn(&BrokerError) -> bool,
        attempt: impl FnMut() -> F,
    ) -> impl Future<Output = Result<(T, Outcome), BrokerError>> {
        let goes_on = move |error: &BrokerError| may_repeat(error) && !self.stop.is_cancelled();
        retry(deadline, goes_on, attempt)
    }
}

async fn retry<T, F: Future<Output = Result<T, BrokerError>>>(
    deadline: Instant,
    may_repeat: impl Fn(&BrokerError) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<(T, Outcome), BrokerError> {
    let (mut outcome, mut first_failure) = (Outcome::Definite, None);
    loop {
        let error = match attempt().await {
            Ok(reply) => return Ok((reply, outcome)),
            Err(error) => error,
        };
        if error.outcome == Outcome::Indefinite {
            outcome = Outcome::Indefinite;
        }
        let (error, now) = (BrokerError { outcome, ..error }, Instant::now());
        if !may_repeat(&error) || now >= deadline {
            return Err(error);
        }
        let waited = now - *first_failure.get_or_insert(now);
        sleep((waited / BACKOFF_DIVISOR).clamp(MIN_BACKOFF, MAX_BACKOFF)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unknown_outcome_is_reported_after_later_refusals() {
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut first = Some(BrokerError::indefinite(Reason::TimedOut, "no response"));
        let moved = BrokerError::new(Reason::NotLeader, "another leader");
        let attempt = || std::future::ready(Err::<(), _>(first.take().unwrap_or(moved.clone())));
        let error = retry(deadline, is_transient, attempt).await.unwrap_err();
        assert_eq!(error.reason, Reason::NotLeader);
        assert_eq!(error.outcome, Outcome::Indefinite);
        assert!((deadline..deadline + MAX_BACKOFF).contains(&Instant::now()));
    }
}
