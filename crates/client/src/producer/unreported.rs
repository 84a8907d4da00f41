//! The failures that the next flush must report.

use std::sync::Arc;

use parking_lot::Mutex;

use super::delivery::BatchState;
use crate::Result;

/// The batches that have failed since the last flush, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct UnreportedFailures(Mutex<Vec<FailedBatch>>);

#[derive(Debug)]
struct FailedBatch {
    state: Arc<BatchState>,
    records: u64,
}

impl FailedBatch {
    fn is_unreported(&self) -> bool {
        self.state.taken_failures() < self.records
    }

    /// Returns whether no future is left that could take a result.
    fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.state) == 1
    }
}

impl UnreportedFailures {
    /// Adds a batch before it gets its error, so that whoever sees the error finds it here.
    pub(crate) fn add(&self, state: &Arc<BatchState>, records: u64) {
        let mut batches = self.0.lock();
        // A program that never flushes must not collect its failures forever.
        if batches.len() == batches.capacity() {
            batches.retain(FailedBatch::is_unreported);
            // A flush returns only the first error, and this one is certain to stay.
            let stays = |it: &FailedBatch| it.is_abandoned() && it.is_unreported();
            if let Some(first) = batches.iter().position(stays) {
                batches.truncate(first + 1);
            }
            let kept = batches.len();
            batches.reserve(kept);
        }
        let state = Arc::clone(state);
        batches.push(FailedBatch { state, records });
    }

    /// Forgets the failures, because the caller reports them.
    ///
    /// # Errors
    /// Returns the first error of a record whose future has not returned it.
    pub(crate) fn take(&self) -> Result<()> {
        let mut batches = self.0.lock();
        let failed: Vec<_> = batches
            .extract_if(.., |it| it.state.error().is_some())
            .collect();
        let first = failed.iter().find(|it| it.is_unreported());
        first.and_then(|it| it.state.error()).map_or(Ok(()), Err)
    }
}
