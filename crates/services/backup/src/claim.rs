//! Proves that no copy of this cluster writes to the bucket.

use quipu_bucket::{Claims, next_claim};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::{internal::v1::BucketClaimed, peer::v1::change_request::Change};
use quipu_remote::Bucket;

use super::{Tiering, broker_error, refused};

const SUPERSEDED: &str = "the bucket has a newer claim of this cluster than its metadata, so this cluster uploads, evicts and deletes nothing: it runs on a copy or on an older state of its data; if the original is gone for good, `quipu cluster restore` brings its newer records into other, new nodes";

/// How much a node proves before it goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// For uploads, which destroy nothing. It needs no listing.
    Routine,
    /// For deletions.
    Thorough,
    /// A new claim, which excludes each copy that exists so far.
    NewClaim,
}

impl Tiering {
    pub(super) async fn prove_claim(
        &self,
        bucket: &dyn Bucket,
        proof: Proof,
    ) -> Result<(), BrokerError> {
        let cluster = self.cluster_id()?;
        let claims = Claims { bucket, cluster };
        if proof != Proof::NewClaim {
            let lists = proof != Proof::Routine;
            return self.newest_claim(claims, lists).await.map(drop);
        }
        // Each later claim is then newer than this call, even if another node makes it.
        self.confirm_image().await?;
        let claim = next_claim(&self.newest_claim(claims, true).await?);
        let (number, change) = (claim.number, Change::ClaimBucket(claim));
        self.node
            .controller()?
            .change_and_wait(change, None)
            .await?;
        let newest = self.newest_claim(claims, false).await?;
        if newest.number < number {
            let message = "the controller has changed during a claim on the bucket: retry shortly";
            return Err(BrokerError::new(Reason::NotLeader, message));
        }
        if self.connection.lock().is_conditional.is_none() {
            let is_conditional = claims.is_conditional(&newest).await.ok();
            self.connection.lock().is_conditional = is_conditional;
        }
        let points = self.connection.lock().points.clone();
        // The next claim tries again.
        drop(claims.prune(&newest, &points).await);
        Ok(())
    }

    /// Returns the claim in the metadata once the bucket confirms it.
    async fn newest_claim(
        &self,
        claims: Claims<'_>,
        lists: bool,
    ) -> Result<BucketClaimed, BrokerError> {
        loop {
            let claim = self.node.metadata.image().bucket_claim.clone();
            let is_newest = claims.is_newest(&claim, lists).await;
            if is_newest.map_err(broker_error)? {
                return Ok(claim);
            }
            // The later claim can be one of this cluster that this node has yet to apply.
            let confirmed = self.confirm_image().await;
            if self.node.metadata.image().bucket_claim == claim {
                self.connection.lock().proven_at = None;
                return Err(confirmed.err().unwrap_or_else(|| refused(SUPERSEDED)));
            }
        }
    }
}
