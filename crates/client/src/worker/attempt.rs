//! One attempt to process a record.

use std::{any::Any, sync::Arc, time::Duration};

use tokio::{task::JoinError, time::timeout};

use super::work::{Failure, Handler, Work};

/// Runs the handler for at most `limit`.
pub(super) async fn attempt(
    handler: Arc<impl Handler>,
    work: Work,
    limit: Duration,
) -> Result<(), Failure> {
    within(limit, handler.handle(Arc::new(work))).await
}

pub(super) async fn within<T>(
    limit: Duration,
    handling: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let outcome = timeout(limit, handling).await;
    outcome.unwrap_or_else(|_| {
        Err(Failure::transient(format_args!(
            "the handler took longer than {limit:?}"
        )))
    })
}

/// Describes an attempt whose task has not returned.
pub(super) fn panic_failure(error: JoinError) -> Failure {
    let Ok(panic) = error.try_into_panic() else {
        return Failure::transient("the handler was cancelled");
    };
    describe_panic(&*panic)
}

pub(super) fn describe_panic(panic: &(dyn Any + Send)) -> Failure {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("without a message");
    Failure::transient(format_args!("the handler panicked: {text}"))
}
