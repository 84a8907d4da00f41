//! Requests about the bucket and its restore points.

use futures::future::BoxFuture;
use quipu_backup::{LiveOwner, Tiering};
use quipu_metadata::BrokerError;
use quipu_model::acl::Operation;
use quipu_proto::v1::{
    BucketStatus, ReclaimBucketRequest, ReclaimBucketResponse, RestorePointSummary, RestoreRequest,
    RestoreResponse, VerifyBucketRequest, VerifyBucketResponse,
};

use super::{Resource, Session};

/// The requests of a session about the bucket.
#[derive(Clone, Copy, Debug)]
pub struct BucketCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about the bucket.
    pub fn bucket(&self) -> BucketCalls<'_> {
        BucketCalls { session: self }
    }
}

impl<'a> BucketCalls<'a> {
    /// Asks all nodes for the bytes in each tier and for their problems.
    ///
    /// # Errors
    /// Returns an error if the client is not authorized or the node is starting.
    pub fn status(self) -> BoxFuture<'a, Result<BucketStatus, BrokerError>> {
        Box::pin(async move {
            let mut status = self.authorize(Operation::Describe)?.status().await;
            // A client that may verify the bucket must not take a part of it for the whole.
            if !self.session.may(Operation::Alter, Resource::Cluster) {
                status
                    .topics
                    .retain(|it| self.session.may_describe(Resource::Topic(&it.topic)));
            }
            Ok(status)
        })
    }

    /// Uploads all committed records and stores a restore point.
    ///
    /// # Errors
    /// Returns an error if the cluster cannot write to a bucket.
    pub fn create_point(self) -> BoxFuture<'a, Result<RestorePointSummary, BrokerError>> {
        Box::pin(async move { self.authorize(Operation::Alter)?.create_point().await })
    }

    /// Lets the leader of a partition check some of its objects.
    ///
    /// # Errors
    /// Returns an error if the partition has no leader, or if the bucket does not answer.
    pub fn verify(
        self,
        request: VerifyBucketRequest,
    ) -> BoxFuture<'a, Result<VerifyBucketResponse, BrokerError>> {
        Box::pin(async move { self.authorize(Operation::Alter)?.verify(request).await })
    }

    /// Starts to restore a topic or the whole cluster.
    ///
    /// # Errors
    /// Returns an error if there is no such restore point, or if it does not fit this cluster.
    /// A take-over fails if the owner of the bucket is alive.
    pub fn restore(
        self,
        request: RestoreRequest,
    ) -> BoxFuture<'a, Result<RestoreResponse, BrokerError>> {
        self.restore_with(request, LiveOwner::Stays)
    }

    /// Like [`Self::restore`], but a take-over does not ask the owner of the bucket.
    ///
    /// # Errors
    /// Returns an error if there is no such restore point, or if it does not fit this cluster.
    pub fn force_restore(
        self,
        request: RestoreRequest,
    ) -> BoxFuture<'a, Result<RestoreResponse, BrokerError>> {
        self.restore_with(request, LiveOwner::IsReplaced)
    }

    /// Makes this cluster the owner of its bucket again.
    ///
    /// # Errors
    /// Returns an error if the cluster has never owned the bucket, or if its owner is alive.
    pub fn reclaim(
        self,
        request: ReclaimBucketRequest,
    ) -> BoxFuture<'a, Result<ReclaimBucketResponse, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?;
            self.authorize(Operation::AlterConfigs)?
                .reclaim(request)
                .await
        })
    }

    fn restore_with(
        self,
        request: RestoreRequest,
        live_owner: LiveOwner,
    ) -> BoxFuture<'a, Result<RestoreResponse, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?;
            let tiering = self.authorize(Operation::AlterConfigs)?;
            tiering
                .restore(request, live_owner, self.session.author())
                .await
        })
    }

    fn authorize(self, operation: Operation) -> Result<&'a Tiering, BrokerError> {
        let services = self.session.authorize(operation, Resource::Cluster)?;
        services.node.check_ready()?;
        Ok(&services.health.tiering)
    }
}
