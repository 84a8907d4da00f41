//! One attempt to process a record.

use std::{any::Any, sync::Arc, time::Duration};

use tokio::{task::JoinError, time::timeout};

use super::work::{Failure, Handler, Work};
#[cfg(feature = "otel")]
use crate::otel::MessagingSpan;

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

/// Starts the span of an attempt.
#[cfg(feature = "otel")]
pub(super) fn process_span(group: &str, work: &Work) -> MessagingSpan {
    let record = &work.record;
    let span = MessagingSpan::process(&record.topic, group, record.trace());
    span.set_position(record.partition, Some(record.offset));
    span
}

/// Runs an attempt in its span, and ends the span.
#[cfg(feature = "otel")]
pub(super) async fn traced<T>(
    span: MessagingSpan,
    attempt: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let outcome = span.around(attempt).await;
    span.end(outcome.as_ref().err().map(Failure::cause));
    outcome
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
