//! Requests about mirrors.

use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_mirror::Mirrors;
use quipu_model::acl::Operation;
use quipu_proto::v1::{
    ChangeMirrorRequest, CreateMirrorRequest, DescribeMirrorsRequest, DescribeMirrorsResponse,
    FetchLateRecordsRequest, FetchLateRecordsResponse, MirrorPlan, MirrorPromotion, MirrorStatus,
    PromotionReview, ReconfigureMirrorRequest, ReviewPromotionRequest, VerifyMirrorRequest,
    VerifyMirrorResponse, change::Kind, change_mirror_request::Action,
};

use super::{GroupId, Resource, Session};

/// The requests of a session about mirrors.
#[derive(Clone, Copy, Debug)]
pub struct MirrorCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about mirrors.
    pub fn mirrors(&self) -> MirrorCalls<'_> {
        MirrorCalls { session: self }
    }
}

impl<'a> MirrorCalls<'a> {
    /// Plans a mirror, and creates it unless the request is a dry run.
    ///
    /// # Errors
    /// Returns an error if the source refuses a request, or if a topic cannot be copied.
    pub fn create(
        self,
        request: CreateMirrorRequest,
    ) -> BoxFuture<'a, Result<MirrorPlan, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?
                .create(request, self.session.author())
                .await
        })
    }

    /// Describes mirrors, without the topics and groups that the client may not describe.
    ///
    /// # Errors
    /// Returns an error if the request names a mirror that does not exist.
    pub fn describe(
        self,
        request: DescribeMirrorsRequest,
    ) -> BoxFuture<'a, Result<DescribeMirrorsResponse, BrokerError>> {
        Box::pin(async move {
            let all = self
                .authorize(Operation::Describe)?
                .describe(&request.name)
                .await?;
            let mirrors = all.into_iter().map(|it| self.visible(it)).collect();
            Ok(DescribeMirrorsResponse { mirrors })
        })
    }

    /// Pauses, resumes or deletes a mirror, or starts its promotion or its failover.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, if its state does not allow the change, or if
    /// a promotion would repeat messages.
    pub fn change(
        self,
        request: ChangeMirrorRequest,
    ) -> BoxFuture<'a, Result<MirrorStatus, BrokerError>> {
        Box::pin(async move {
            let mirrors = self.authorize(Operation::Alter)?;
            if request.action() == Action::Promote {
                let promotion = Kind::PromoteMirror(MirrorPromotion {
                    mirror: request.name.clone(),
                    topics: request.topics.clone(),
                });
                self.session.plans().require_harmless(promotion).await?;
            }
            mirrors.change(request, self.session.author()).await
        })
    }

    /// Changes what a mirror selects, or its login.
    ///
    /// # Errors
    /// Returns an error if a value is invalid, or if a copy would be left out.
    pub fn reconfigure(
        self,
        request: ReconfigureMirrorRequest,
    ) -> BoxFuture<'a, Result<MirrorStatus, BrokerError>> {
        Box::pin(async move {
            self.authorize(Operation::Alter)?
                .reconfigure(request, self.session.author())
                .await
        })
    }

    /// Lists what a promotion would break. That can name any topic, group or user of the source.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, or if its source does not answer.
    pub fn review(
        self,
        request: ReviewPromotionRequest,
    ) -> BoxFuture<'a, Result<PromotionReview, BrokerError>> {
        Box::pin(async move { self.authorize(Operation::Alter)?.review(request).await })
    }

    /// Appends some of the records that the source has taken after a promotion.
    ///
    /// # Errors
    /// Returns an error if the partition is not promoted, or if a side does not answer.
    pub fn fetch_late(
        self,
        request: FetchLateRecordsRequest,
    ) -> BoxFuture<'a, Result<FetchLateRecordsResponse, BrokerError>> {
        Box::pin(async move { self.authorize(Operation::Alter)?.fetch_late(request).await })
    }

    /// Compares some records of a partition with the source.
    ///
    /// # Errors
    /// Returns an error if the mirror has no such partition, or if a side does not answer.
    pub fn verify(
        self,
        request: VerifyMirrorRequest,
    ) -> BoxFuture<'a, Result<VerifyMirrorResponse, BrokerError>> {
        Box::pin(async move { self.authorize(Operation::Alter)?.verify(request).await })
    }

    /// A client that may promote a mirror sees all that the promotion covers.
    fn visible(self, mut status: MirrorStatus) -> MirrorStatus {
        let session = self.session;
        if session.may(Operation::Alter, Resource::Cluster) {
            return status;
        }
        let count = status.topics.len();
        status
            .topics
            .retain(|it| session.may_describe(Resource::Topic(&it.name)));
        status.groups.retain(|it| {
            GroupId::new(it).is_ok_and(|it| session.may_describe(Resource::Group(&it)))
        });
        // These lines can name any topic, group or user of the source.
        for lines in [&mut status.waits_for, &mut status.problems] {
            lines.truncate(1);
            lines.fill("the details need the right to alter the cluster".to_owned());
        }
        // A problem keeps all clients from taking the shortened list for a healthy mirror.
        let is_shortened = status.topics.len() < count;
        let notice = is_shortened.then(|| MirrorStatus::HIDDEN_TOPICS.to_owned());
        status.problems.extend(notice);
        status
    }

    fn authorize(self, operation: Operation) -> Result<&'a Mirrors, BrokerError> {
        let services = self.session.authorize(operation, Resource::Cluster)?;
        services.node.check_ready()?;
        Ok(&services.mirrors)
    }
}
