//! Continues a recovered partition beyond the offsets and the terms that lost nodes can have used.
//!
//! The gap follows the records of a restore, and is filled like a gap between them.

use quipu_model::{OffsetGaps, Term};
use quipu_remote::Change;

use super::restore::Filler;
use crate::{AppendError, Partition};

impl Partition {
    /// Lets the group elect its leaders after `term`, and lets them serve nothing until the last
    /// gap is committed. Call it before [`Self::force_voters`], and again after each start.
    pub fn skip(&self, gaps: &OffsetGaps, term: Term) {
        let (replica, lifecycle) = (&self.inner().replica, &self.inner().lifecycle);
        if !replica.skips.set(gaps, term) {
            return;
        }
        replica.skips.pass(replica.high_watermark());
        lifecycle.notify_watchers();
        let lacks_term = replica.skips.missing_vote(&replica.log, replica.node);
        if lacks_term.is_some() || replica.skips.awaited_end().is_some() {
            lifecycle.request_instance();
            replica.applied_term.notify();
        }
    }

    /// Returns the offsets that forced recoveries have skipped, or that salvages have given up.
    pub fn gaps(&self) -> OffsetGaps {
        self.inner().replica.skips.gaps()
    }

    /// Returns whether this replica leads, and lacks only its last gap.
    pub(crate) fn is_gap_due(&self) -> bool {
        self.inner().replica.skips.awaited_end().is_some()
            && !self.inner().replica.is_restoring()
            && self.leading_with_list().is_ok()
    }

    /// Appends the batches without records that span the last gap.
    pub(crate) async fn fill_gap(&self) -> Result<(), AppendError> {
        let _turn = self.inner().uploads().turn.lock().await;
        let (_awake, leading) = self.wake_in(self.leading_with_list()?).await?;
        self.change_list(leading, &Change::BARRIER).await?;
        let end = self.inner().replica.skips.awaited_end();
        // A further recovery can have come meanwhile, with records from the bucket.
        let Some(end) = end.filter(|_| !self.inner().replica.is_restoring()) else {
            return Ok(());
        };
        let mut filler = Filler::new(self, leading);
        filler.skip_to(end);
        filler.flush().await
    }
}
