//! Changes the owner of a bucket.

use quipu_proto::v1::{ReclaimBucketRequest, RestoreRequest, RestoreResponse};

use super::Operations;
use crate::{error::Result, rpc::operations};

/// The options of [`Operations::reclaim_bucket`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ReclaimOptions {
    /// Go on although the owner is alive, or has deleted the restore points of this cluster.
    pub force: bool,
    /// Change nothing, and do not ask the owner.
    pub dry_run: bool,
}

impl Operations {
    /// Like [`Operations::restore`], but a take-over does not ask the owner of the bucket.
    ///
    /// # Errors
    /// Returns an error if there is no such restore point, or if it does not fit the cluster.
    pub async fn force_restore(&self, request: &RestoreRequest) -> Result<RestoreResponse> {
        let call = operations::FORCE_RESTORE.with(request);
        self.cluster.call_non_idempotent(&call).await
    }

    /// Undoes a take-over of the cluster's bucket. Returns the id of the cluster that loses it, or
    /// `None` if this one was the owner. Take a restore point next, because the newest one belongs
    /// to the other cluster.
    ///
    /// # Errors
    /// Returns an error if the cluster has never owned the bucket, or if its owner is alive.
    pub async fn reclaim_bucket(&self, options: ReclaimOptions) -> Result<Option<String>> {
        let ReclaimOptions { force, dry_run } = options;
        let call = operations::RECLAIM_BUCKET.with(&ReclaimBucketRequest { force, dry_run });
        let owner = self.cluster.call_long_running(&call).await?.previous_owner;
        Ok((!owner.is_empty()).then_some(owner))
    }
}
