//! Separates the errors that can go away from the errors that need the user.

use std::time::Duration;

use quipu_client::ErrorKind;
use quipu_remote::{BucketError, BucketErrorKind};
use tokio::time::timeout;

/// The same limit as for the other requests of a client.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A consumer that an open transaction holds back says so after the same limit. It must come first.
const GRACE: Duration = Duration::from_secs(5);

/// An error after which the same operation can succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Transient(pub(crate) String);

pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let client = cause.downcast_ref::<quipu_client::Error>();
        let bucket = cause.downcast_ref::<BucketError>();
        cause.is::<Transient>()
            || bucket.is_some_and(|error| error.kind == BucketErrorKind::Unavailable)
            || cause.is::<quipu_resolver::Unavailable>()
            || client.is_some_and(|error| {
                error.is_retryable()
                    || matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Unreachable)
            })
    })
}

/// Waits for the next batch of a range that exists. Without a time limit, a consumer would wait
/// forever for a cluster that is down.
pub(crate) async fn in_time<T>(
    batch: impl Future<Output = T>,
    limit: Option<Duration>,
) -> Result<T, Transient> {
    let limit = limit.unwrap_or(DEFAULT_TIMEOUT);
    timeout(limit.saturating_add(GRACE), batch).await.map_err(|_| {
        Transient(format!(
            "no records arrived for {limit:?}: check `quipu cluster status` and `quipu txn list`, or raise --timeout"
        ))
    })
}
