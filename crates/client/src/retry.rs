//! Repeats a call until it succeeds, fails permanently, or reaches its timeout.

use std::{future::Future, time::Duration};

use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    Outcome, Result,
    backoff::backoff,
    error::{Error, ErrorKind, ErrorReason},
};

pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// One attempt of a call that may be retried.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// The number of the attempt, starting at 0.
    pub(crate) number: u32,
    /// The time at which the attempt is cancelled.
    pub(crate) deadline: Instant,
    /// The error of the previous attempt, and its time.
    last: Option<(Error, Instant)>,
}

impl Attempt {
    /// The address to which the previous attempt was redirected.
    pub(crate) fn leader(&self) -> Option<&str> {
        self.last.as_ref()?.0.leader()
    }

    /// Returns whether the previous attempt failed without a response from a broker.
    pub(crate) fn follows_silence(&self) -> bool {
        let kind = self.last.as_ref().map(|(error, _)| error.kind());
        kind.is_some_and(|kind| !matches!(kind, ErrorKind::Broker(_)))
    }

    /// Returns whether an earlier attempt may have taken effect.
    pub(crate) fn earlier_outcome(&self) -> Outcome {
        let last = self.last.as_ref();
        last.map_or(Outcome::Definite, |(error, _)| error.outcome())
    }

    /// The time of the last failure. Metadata from before this time may have caused the failure,
    /// and must be refreshed.
    pub(crate) fn not_before(&self) -> Option<Instant> {
        self.last.as_ref().map(|(_, at)| *at)
    }
}

/// Returns whether the error may disappear without intervention. A lost quorum does not count: an
/// operator has to start the missing nodes.
pub(crate) fn is_transient(error: &Error) -> bool {
    error.is_retryable() && !error.is(ErrorReason::QuorumLost)
}

/// Returns whether a call that changes something can be repeated: it is retryable and certainly had
/// no effect.
pub(crate) fn is_safe_to_retry(error: &Error) -> bool {
    error.is_retryable() && error.outcome() == Outcome::Definite
}

/// Repeats a call for at most `time`, while `should_retry` accepts its errors.
///
/// # Errors
/// Returns the last error. Its outcome is indefinite if any attempt had an indefinite outcome.
pub(crate) async fn retry<T, F>(
    time: Duration,
    should_retry: impl Fn(&Error) -> bool,
    call: impl FnMut(Attempt) -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    retry_with_backoff(time, MAX_BACKOFF, should_retry, call).await
}

/// Like [`retry`], with another limit for the delay between two attempts.
pub(crate) async fn retry_with_backoff<T, F>(
    time: Duration,
    max_backoff: Duration,
    should_retry: impl Fn(&Error) -> bool,
    mut call: impl FnMut(Attempt) -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut attempt = Attempt {
        number: 0,
        deadline: Instant::now() + time,
        last: None,
    };
    let mut outcome = Outcome::Definite;
    loop {
        let error = match timeout_at(attempt.deadline, call(attempt.clone())).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) if attempt.last.is_none() || Instant::now() < attempt.deadline => error,
            // The deadline has cut off this attempt. The error of the previous one is more
            // informative than a timeout.
            Ok(Err(_)) | Err(_) => {
                let last = attempt.last.map(|(error, _)| error.into_indefinite());
                return Err(last.unwrap_or_else(|| Error::no_response("any broker", time)));
            }
        };
        let error = error.after(outcome);
        outcome = error.outcome();
        attempt.number += 1;
        let pause = backoff(attempt.number, INITIAL_BACKOFF, max_backoff);
        if !should_retry(&error) || Instant::now() + pause >= attempt.deadline {
            return Err(error);
        }
        attempt.last = Some((error, Instant::now()));
        sleep(pause).await;
    }
}
