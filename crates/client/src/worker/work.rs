//! The input and the result of a handler.

use std::{error::Error, fmt::Display, sync::Arc};

use quipu_model::TimestampMs;

use crate::{ConsumerRecord, decode_error::Undecodable};

/// A record to process.
#[derive(Clone, Debug)]
pub struct Work {
    /// The record.
    pub record: ConsumerRecord,
    /// The number of this attempt, starting at 1. An expired lock counts as an attempt.
    pub attempt: u32,
    /// The time of the first failure, or `None` for the first attempt.
    pub first_failed_at: Option<TimestampMs>,
}

/// Why a record could not be processed.
///
/// The `?` operator converts a [`DecodeError`](crate::DecodeError) to a permanent failure, and any
/// other error to a transient one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Another attempt may succeed. The record is retried after a delay.
    Transient(String),
    /// No attempt can succeed, for example because the record is invalid. It is moved to the
    /// dead-letter topic immediately.
    Permanent(String),
}

impl Failure {
    /// Creates a transient failure: the record is retried after a delay.
    pub fn transient(cause: impl Display) -> Self {
        Self::Transient(cause.to_string())
    }

    /// Creates a permanent failure: the record is moved to the dead-letter topic.
    pub fn permanent(cause: impl Display) -> Self {
        Self::Permanent(cause.to_string())
    }

    /// Returns the reason of the failure.
    pub fn cause(&self) -> &str {
        match self {
            Self::Transient(cause) | Self::Permanent(cause) => cause,
        }
    }
}

/// Converts any error, including `anyhow::Error` and text. The cause also contains the messages of
/// the underlying errors.
impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = error.into();
        let mut cause = error.to_string();
        let mut source = error.source();
        while let Some(error) = source {
            if error.is::<Undecodable>() {
                return Self::Permanent(cause);
            }
            cause.push_str(": ");
            cause.push_str(&error.to_string());
            source = error.source();
        }
        Self::Transient(cause)
    }
}

/// Processes records. Every closure of the form `|work: Arc<Work>| async move { … }` implements
/// this trait.
///
/// A record may be processed more than once, for example after a crash. So the handler must be
/// idempotent. [`DedupHandler`](crate::DedupHandler) can help with that. A panic counts as a
/// transient failure.
pub trait Handler: Send + Sync + 'static {
    /// Processes a record.
    fn handle(&self, work: Arc<Work>) -> impl Future<Output = Result<(), Failure>> + Send;
}

impl<F, Fut> Handler for F
where
    F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), Failure>> + Send,
{
    fn handle(&self, work: Arc<Work>) -> impl Future<Output = Result<(), Failure>> + Send {
        self(work)
    }
}
