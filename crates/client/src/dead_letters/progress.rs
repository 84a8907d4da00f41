//! The progress of a redrive or a discard.

use std::sync::{Arc, Mutex, PoisonError};

/// The result of [`DeadLetterQueue::progress`](super::DeadLetterQueue::progress).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterProgress {
    /// The dead letters that were sent back or selected for a discard.
    pub handled: u64,
    /// The records of the dead-letter topic that were read.
    pub read: u64,
    /// The approximate number of records to read.
    pub total: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct SharedProgress(Arc<Mutex<DeadLetterProgress>>);

impl SharedProgress {
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut DeadLetterProgress) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
