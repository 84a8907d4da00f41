//! Requests about the bucket and its restore points.

use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_model::acl::Operation;
use quipu_proto::v1::{
    BucketStatus, RestorePointSummary, RestoreRequest, RestoreResponse, VerifyBucketRequest,
    VerifyBucketResponse,
};

use super::{Resource, Session};
use crate::remote::Tiering;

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
            status
                .topics
                .retain(|it| self.session.may_describe(Resource::Topic(&it.topic)));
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
    pub fn restore(
        self,
        request: RestoreRequest,
    ) -> BoxFuture<'a, Result<RestoreResponse, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?;
            let tiering = self.authorize(Operation::AlterConfigs)?;
            tiering.restore(request, self.session.author()).await
        })
    }

    fn authorize(self, operation: Operation) -> Result<&'a Tiering, BrokerError> {
        let services = self.session.authorize(operation, Resource::Cluster)?;
        services.node.check_ready()?;
        Ok(&services.health.tiering)
    }
}
