//! The part of a partition that is in the bucket.
//!
//! The leader uploads only records below the last stable offset, so each complete object is
//! correct, whichever leader wrote it. An entry of the Raft log then names the object. Replicas
//! evict only what an applied entry names, and the leader deletes only what no entry names.

mod adoption;
mod eviction;
mod gaps;
mod hold;
mod lookup;
mod pacing;
mod read;
mod replacement;
mod restore;
mod run;
mod sweep;
mod unstable;
mod upload;
mod verify;

use std::{sync::Arc, time::Duration};

use quipu_model::{Offset, Term};
use quipu_remote::{BucketError, BucketErrorKind, Change, partition_directory};
use quipu_storage::{ReadError, Tiers};
use tokio::time::Instant;

pub use self::{
    eviction::Eviction,
    restore::{OnDamage, RestoreMethod},
    sweep::SweepPlan,
    verify::Verified,
};
use crate::{AppendError, Partition, protocol::type_config::Proposal, remote_store::Place};

const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why an operation on the bucket has failed. All of them can be retried.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Raft(#[from] AppendError),
}

impl Partition {
    /// Returns the offsets that are on this disk and in the bucket.
    pub fn tiers(&self) -> Tiers {
        self.log().tiers()
    }

    /// Returns whether a read from this offset needs the bucket.
    pub fn is_evicted(&self, from: Offset) -> bool {
        self.log().is_evicted(from)
    }

    /// Returns whether the partition waits for [`Partition::restore`], or leads and has yet to
    /// [skip](Partition::skip) the offsets of lost records.
    pub fn is_restoring(&self) -> bool {
        let (replica, leads) = (&self.inner().replica, || {
            self.view().is_ok_and(|it| it.leading().is_ok())
        });
        replica.is_restoring() || replica.skips.awaited_end().is_some() && leads()
    }

    fn place(&self) -> Result<Place, BucketError> {
        let attached = self.inner().remote.attached.read();
        let Place {
            bucket,
            directory: cluster,
        } = attached.as_ref().ok_or_else(|| {
            BucketError::new(
                BucketErrorKind::Unavailable,
                "this node has not opened the bucket",
            )
        })?;
        let directory = partition_directory(cluster, self.key());
        Ok(Place {
            bucket: Arc::clone(bucket),
            directory,
        })
    }

    /// Like [`Partition::leading`], but requires that all entries of earlier terms are applied.
    /// It also succeeds during a restore.
    fn leading_with_list(&self) -> Result<Term, AppendError> {
        // A leader that wakes applies the entry of its next term before it reports that term.
        match self.view()?.leading() {
            Ok(term) if *self.inner().replica.applied_term.borrow() >= term => Ok(term),
            leader => Err(self.not_leader(leader.err().flatten())),
        }
    }

    async fn change_list(&self, term: Term, change: &Change) -> Result<(), AppendError> {
        let raft_handle = self.instance().await?;
        self.confirm_quorum(&raft_handle, Instant::now() + QUORUM_TIMEOUT)
            .await?;
        self.propose(&raft_handle, term, Proposal::Remote(change.encode()))
            .await
    }
}
