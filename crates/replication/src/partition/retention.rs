//! Deletion of old records: retention, trims, and the purge of Raft entries before compaction.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use openraft::errors::ClientWriteError;
use quipu_model::{NodeId, Offset, Term, TimestampMs};
use quipu_storage::RetentionPolicy;
use tokio::{sync::oneshot, time::Instant};

use crate::{
    blocking::blocking,
    error::AppendError,
    instance::raft_handle::RaftHandle,
    node::checkpoints::next_checkpoint,
    partition::Partition,
    protocol::{
        pending_append::ProposalFailure,
        type_config::{CallbackResponder, Proposal, WriteResult},
    },
};

/// The time to wait until a committed trim has been applied.
const TRIM_TIMEOUT: Duration = Duration::from_secs(60);

impl Partition {
    /// Returns `false` if [`Partition::enforce_retention`] has nothing to do. Does not block.
    pub fn may_need_retention(&self, policy: RetentionPolicy, now: TimestampMs) -> bool {
        self.log().may_need_retention(self.with_gaps(policy), now)
    }

    /// The log counts offsets, so the limit grows by the gaps among the records that it keeps.
    fn with_gaps(&self, policy: RetentionPolicy) -> RetentionPolicy {
        let offsets = |records: u64| {
            let end = self.end_offset();
            records.max(end.since(self.gaps().before(end, records)))
        };
        RetentionPolicy {
            max_records: policy.max_records.map(offsets),
            ..policy
        }
    }

    /// Deletes the records that the retention policy no longer keeps. The deletion is a Raft entry,
    /// so all replicas start at the same offset. It stops at the last stable offset. Returns the
    /// log start offset after it.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader, or the partition or the store has
    /// failed.
    pub fn enforce_retention(
        &self,
        policy: RetentionPolicy,
        now: TimestampMs,
    ) -> BoxFuture<'_, Result<Offset, AppendError>> {
        Box::pin(async move {
            self.enforce_retention_keeping(policy, now, (None, false))
                .await
        })
    }

    /// Like [`Partition::enforce_retention`], but deletes no record from `keep_from` on because of
    /// its age. The limits on size and number still apply, unless `keeps_all` is set.
    ///
    /// # Errors
    /// Returns the same errors as [`Partition::enforce_retention`].
    pub fn enforce_retention_keeping(
        &self,
        policy: RetentionPolicy,
        now: TimestampMs,
        (keep_from, keeps_all): (Option<Offset>, bool),
    ) -> BoxFuture<'_, Result<Offset, AppendError>> {
        Box::pin(async move {
            let (term, policy) = (self.leading()?, self.with_gaps(policy));
            let log = Arc::clone(self.log());
            log.set_committed(self.inner().replica.high_watermark());
            let start = self.start_offset();
            let asking = blocking(self.store(), move || {
                log.roll_if_due(now)?;
                let point = log.retention_point(policy, now);
                if keep_from.is_none() || point <= keep_from {
                    return Ok(point);
                }
                let by_size = log.retention_point(
                    RetentionPolicy {
                        max_age_ms: None,
                        ..policy
                    },
                    now,
                );
                Ok(by_size
                    .filter(|_| !keeps_all)
                    .max(keep_from)
                    .filter(|point| *point > start))
            });
            let asked = asking.await;
            // The replica can sleep on, but other jobs must see a segment that was closed.
            self.stir();
            let point = match asked {
                Ok(Ok(point)) => point,
                Ok(Err(error)) => return Err(self.log_error(error)),
                Err(error) => return Err(AppendError::Fatal(error.to_string())),
            };
            let committed = self.inner().replica.high_watermark();
            match point.filter(|point| *point <= committed && !self.is_deletion_held()) {
                Some(before) => self.trim(term, before).await,
                None => Ok(self.start_offset()),
            }
        })
    }

    /// Deletes all records before an offset. The deletion is a Raft entry, so all replicas start
    /// there. Returns the log start offset after it, which never moves back.
    ///
    /// # Errors
    /// Returns [`AppendError::Refused`] if not all records before the offset are committed, and
    /// other errors if this replica is not the leader, or the partition or the store has failed.
    pub fn delete_before(&self, before: Offset) -> BoxFuture<'_, Result<Offset, AppendError>> {
        Box::pin(async move {
            let term = self.leading()?;
            let end = self.inner().replica.high_watermark();
            if before > end {
                return Err(AppendError::Refused {
                    key: self.key(),
                    reason: format!("records can be deleted up to offset {end}, not {before}"),
                });
            }
            self.trim(term, before).await
        })
    }

    async fn trim(&self, term: Term, before: Offset) -> Result<Offset, AppendError> {
        if before > self.start_offset() {
            let deadline = Instant::now() + TRIM_TIMEOUT;
            let in_order = self.turn_to_delete().await;
            let (raft_handle, term) = self
                .leading_in_epoch(Some(term.leader_epoch()), deadline)
                .await?;
            self.propose(&raft_handle, term, Proposal::Trim(before))
                .await?;
            drop(in_order);
            let mut trimmed = self.inner().replica.trimmed.subscribe();
            let trimming = trimmed.wait_for(|done| *done >= before);
            if tokio::time::timeout(TRIM_TIMEOUT, trimming).await.is_err() {
                return Err(AppendError::TimedOut(TRIM_TIMEOUT));
            }
        }
        Ok(self.start_offset())
    }

    /// Purges the Raft entries whose records are due for compaction, if there are enough of them.
    /// The store then compacts their segments in the background. Every replica of a compacted topic
    /// calls this periodically.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn prepare_compaction(&self, now: TimestampMs) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            let log = Arc::clone(self.log());
            let committed = self.inner().replica.high_watermark();
            // No append holds the lock of a sleeping log, so these calls need no other thread.
            if self.is_asleep()
                && !log.may_need_retention(RetentionPolicy::default(), now)
                && log.compaction_purge_point(committed, now).is_none()
            {
                return Ok(());
            }
            let asking = blocking(self.store(), move || {
                log.roll_if_due(now)?;
                Ok(log.compaction_purge_point(committed, now))
            });
            let asked = asking.await;
            self.stir();
            match asked {
                Ok(Ok(None)) => Ok(()),
                Ok(Ok(point)) => {
                    // The applied state, above all the membership, must be durable before its
                    // entries are purged, and only sealed segments are compacted.
                    let written = next_checkpoint(self.store()).await;
                    written.map_err(AppendError::Fatal)?;
                    self.inner().replica.requested_purge.set(point);
                    Ok(())
                }
                Ok(Err(error)) => Err(self.log_error(error)),
                Err(error) => Err(AppendError::Fatal(error.to_string())),
            }
        })
    }

    /// Proposes an entry in `term`, and waits until it is applied.
    pub(crate) async fn propose(
        &self,
        raft_handle: &RaftHandle,
        term: Term,
        proposal: Proposal,
    ) -> Result<(), AppendError> {
        let (tx, rx) = oneshot::channel();
        let answer =
            CallbackResponder::new(move |result: Option<WriteResult>| drop(tx.send(result)));
        let proposing = raft_handle.raft.write(proposal).responder(answer);
        // The responder reports a failure.
        drop(proposing.with_leader(term.get()).await);
        let result = tokio::select! {
            biased;
            result = rx => result.ok().flatten(),
            () = self.quorum_lost() => {
                return Err(self.proposal_error(ProposalFailure::Superseded));
            }
        };
        match result {
            Some(Ok(_)) => Ok(()),
            Some(Err(ClientWriteError::ForwardToLeader(to))) => {
                Err(self.not_leader(to.leader_id.map(NodeId::new)))
            }
            Some(Err(_)) => Err(self.proposal_error(ProposalFailure::Superseded)),
            None => Err(self.proposal_error(ProposalFailure::Stopped)),
        }
    }
}
