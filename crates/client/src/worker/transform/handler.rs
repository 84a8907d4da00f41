//! The handler of a transforming worker, and the attempts to call it.

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures::FutureExt;
use quipu_model::TimestampMs;
use tokio::time::sleep;

use super::{config::TransformConfig, state::State};
use crate::{
    ConsumerRecord, OwnedRecord,
    error::Error,
    producer::now,
    worker::{
        attempt::{describe_panic, within},
        statistics::Counters,
        work::{Failure, Work},
    },
};

/// Turns records into other records with the help of [`State`].
/// [`Worker::transform_with_state`](crate::Worker::transform_with_state) runs it.
///
/// A call may be repeated, but its changes of the state and its output take effect once. A call
/// that fails, panics or times out changes nothing. So keep all that must be exact in the state,
/// and not in the handler's fields.
pub trait StatefulHandler: Send + Sync + 'static {
    /// Processes a record with the state of its partition, and returns the output.
    fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> impl Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send;

    /// Runs for each partition once in a [`tick_interval`](TransformConfig::tick_interval), also
    /// without input, and returns the output. By default, it does nothing.
    fn tick(
        &self,
        tick: Tick,
        state: &mut State,
    ) -> impl Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send {
        let _ = (tick, state);
        std::future::ready(Ok(Vec::new()))
    }
}

/// The occasion of a call of [`StatefulHandler::tick`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tick {
    /// The partition of the input to which the state belongs.
    pub partition: u32,
    /// The time of this machine.
    pub now: TimestampMs,
    /// Whether the handler has had all records of the partition of which the worker knows. Without
    /// that, old records may still come, however late it is.
    pub is_caught_up: bool,
}

/// The handler of a worker without state.
pub(in crate::worker) struct Stateless<F>(pub(in crate::worker) F);

impl<F, Fut> StatefulHandler for Stateless<F>
where
    F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send,
{
    fn handle(
        &self,
        work: Arc<Work>,
        _: &mut State,
    ) -> impl Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send {
        (self.0)(work)
    }
}

/// What the handler is called for.
pub(super) enum Call {
    Record(Arc<Work>),
    Tick(Tick),
}

impl Call {
    pub(super) fn first_for(record: ConsumerRecord) -> Self {
        Self::Record(Arc::new(Work {
            record,
            attempt: 1,
            first_failed_at: None,
        }))
    }

    pub(super) fn partition(&self) -> u32 {
        match self {
            Self::Record(work) => work.record.partition,
            Self::Tick(tick) => tick.partition,
        }
    }

    /// Returns the error with which a worker stops after the last attempt.
    pub(super) fn error(&self, failure: &Failure) -> Error {
        let (partition, cause) = (self.partition(), failure.cause());
        match self {
            Self::Record(work) => Error::invalid(format_args!(
                "the handler has failed for {}/{partition} at offset {}: {cause}",
                work.record.topic, work.record.offset
            )),
            Self::Tick(_) => Error::invalid(format_args!(
                "the tick of the handler has failed for partition {partition}: {cause}"
            )),
        }
    }
}

/// The result of the last attempt.
pub(super) type Attempted = Result<Vec<OwnedRecord>, Failure>;

pub(super) struct Caller<H> {
    pub(super) handler: H,
    pub(super) counters: Counters,
}

impl<H: StatefulHandler> Caller<H> {
    /// Makes attempts until one succeeds or no other is allowed. The state keeps the changes of the
    /// one that succeeds. Returns `None` if `closed` completes between two attempts.
    pub(super) async fn call(
        &self,
        config: &TransformConfig,
        call: &mut Call,
        state: &mut State,
        mut closed: impl Future + Unpin,
    ) -> Option<Attempted> {
        let mut delays = config.retry_delays.iter();
        loop {
            let outcome = self.attempt(config, call, state).await;
            match outcome {
                Ok(_) => state.keep_attempt(),
                Err(_) => state.undo_attempt(),
            }
            if let Call::Record(_) = call {
                self.counters.count_attempt(&outcome);
            }
            let (Err(Failure::Transient(_)), Some(delay)) = (&outcome, delays.next()) else {
                return Some(outcome);
            };
            if let Call::Record(work) = call {
                let next = Arc::make_mut(work);
                next.attempt += 1;
                next.first_failed_at.get_or_insert_with(now);
            }
            tokio::select! {
                () = sleep(*delay) => {}
                _ = &mut closed => return None,
            }
        }
    }

    async fn attempt(&self, config: &TransformConfig, call: &Call, state: &mut State) -> Attempted {
        let calling = async {
            match call {
                Call::Record(work) => self.handle(config, Arc::clone(work), state).await,
                Call::Tick(tick) => {
                    within(config.attempt_timeout, self.handler.tick(*tick, state)).await
                }
            }
        };
        let outcome = AssertUnwindSafe(calling).catch_unwind().await;
        outcome.unwrap_or_else(|panic| Err(describe_panic(&*panic)))
    }

    async fn handle(
        &self,
        config: &TransformConfig,
        work: Arc<Work>,
        state: &mut State,
    ) -> Attempted {
        #[cfg(feature = "otel")]
        let span = crate::worker::attempt::process_span(&config.group.group, &work);
        let handling =
            async { within(config.attempt_timeout, self.handler.handle(work, state)).await };
        // The records are sent at the commit, after the span has ended.
        #[cfg(feature = "otel")]
        let handling = async {
            let trace = span.trace();
            let mut records = crate::worker::attempt::traced(span, handling).await?;
            if let Some(trace) = trace {
                records.iter_mut().for_each(|record| record.inherit(&trace));
            }
            Ok(records)
        };
        handling.await
    }
}
