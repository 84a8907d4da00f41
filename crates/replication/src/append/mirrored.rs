//! Appends the batches of another cluster at the offsets that they have there.
//!
//! Each proposal names its offset. If the log ends elsewhere, because an earlier proposal has
//! failed, a blank entry takes its place. So no batch can get another offset.

use std::time::Duration;

use futures::future::BoxFuture;
use quipu_model::{LeaderEpoch, Offset, RecordBatch};
use quipu_remote::Change;
use tokio::time::Instant;

use crate::{
    append::ProposeOutcome,
    error::{Acks, AppendError},
    instance::rounds::CheckedBatch,
    partition::Partition,
    protocol::{pending_append::PendingAppend, type_config::Proposal},
};

/// The time limit of each step.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A transfer of the leadership gets the append lock after so many batches.
const MAX_LOCKED_BATCHES: usize = 256;

impl Partition {
    /// Appends batches that continue the log without a gap, and waits for their commit. They keep
    /// their producers and times, and pass no check of sequences or transactions. The caller must
    /// keep polling the future, which holds the append lock.
    ///
    /// # Errors
    /// Returns an error unless this replica has led since `epoch`, and the log has taken the last
    /// batch. [`Self::settled_end`] then tells how far the others have come.
    pub fn append_mirrored<'a>(
        &'a self,
        epoch: LeaderEpoch,
        batches: &'a [RecordBatch],
    ) -> BoxFuture<'a, Result<(), AppendError>> {
        Box::pin(async move {
            let mut last = ProposeOutcome::Unacknowledged;
            for batches in batches.chunks(MAX_LOCKED_BATCHES) {
                last = self.propose_mirrored(epoch, batches).await?;
            }
            let committing = self.acknowledge(last, Acks::All, Instant::now() + TIMEOUT);
            let committed = committing.await.map_err(|_| AppendError::TimedOut(TIMEOUT));
            committed?.map(drop)
        })
    }

    async fn propose_mirrored(
        &self,
        epoch: LeaderEpoch,
        batches: &[RecordBatch],
    ) -> Result<ProposeOutcome, AppendError> {
        let deadline = || Instant::now() + TIMEOUT;
        self.wait_for_eviction(deadline()).await;
        let mut appends = self.inner().append_lock.lock().await;
        let (raft_handle, term) = self.leading_in_epoch(Some(epoch), deadline()).await?;
        let mut last = ProposeOutcome::Unacknowledged;
        for (number, batch) in (1..).zip(batches) {
            let bytes = batch.bytes().len() as u64;
            let reservation = match self.log().try_reserve(bytes) {
                Ok(Some(reservation)) => reservation,
                Ok(None) | Err(_) => {
                    self.inner().rounds.send_held(&mut appends).await;
                    let reservation = self.reserve_as_leader(bytes, deadline()).await?;
                    self.confirm_quorum(&raft_handle, deadline()).await?;
                    reservation
                }
            };
            let pending_append = PendingAppend::at(batch.header().base_offset);
            if batches.len() == number {
                last = ProposeOutcome::Proposed {
                    outcome: pending_append.wait(false),
                    duplicate: false,
                    append_time: None,
                };
            }
            let checked = CheckedBatch {
                raft_handle: raft_handle.clone(),
                term,
                batch: batch.clone(),
                pending_append,
                reservation,
            };
            self.submit(&mut appends, checked, true).await;
        }
        Ok(last)
    }

    /// Waits until all earlier proposals are decided, and returns the end of the log. An idle group
    /// has none, and is not woken.
    ///
    /// # Errors
    /// Returns an error unless a quorum confirms that this replica has led since `epoch`.
    pub fn settled_end(&self, epoch: LeaderEpoch) -> BoxFuture<'_, Result<Offset, AppendError>> {
        Box::pin(async move {
            if self.is_asleep() || self.is_quiesced() {
                let end = self.confirmed_high_watermark().await?;
                return self.check_epoch(&self.view()?, epoch).map(|()| end);
            }
            let mut appends = self.inner().append_lock.lock().await;
            let leading = self.leading_in_epoch(Some(epoch), Instant::now() + TIMEOUT);
            let (raft_handle, term) = leading.await?;
            self.inner().rounds.send_held(&mut appends).await;
            drop(appends);
            let barrier = Proposal::Remote(Change::BARRIER.encode());
            self.propose(&raft_handle, term, barrier).await?;
            Ok(self.end_offset())
        })
    }
}
