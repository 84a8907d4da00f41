//! Mirrors, which copy topics from another cluster and keep their offsets.
//!
//! [`Operations::create_mirror`] is the entry point.

pub use quipu_proto::v1::{
    ChangeMirrorRequest as MirrorChange, FetchLateRecordsRequest, FetchLateRecordsResponse,
    MirrorAccess, MirrorOptions, MirrorPlan, MirrorSecrets, MirrorSource, MirrorSpec, MirrorState,
    MirrorStatus, MirroredPartitionStatus, MirroredTopicStatus, PlannedTopic, PromotionConcern,
    PromotionReview, ReconfigureMirrorRequest, ReviewPromotionRequest, SkippedOffsets,
    VerifyMirrorRequest, VerifyMirrorResponse, change_mirror_request::Action as MirrorAction,
    mirror_options::Start as MirrorStart,
};
use quipu_proto::v1::{CreateMirrorRequest, DescribeMirrorsRequest};

use super::Operations;
use crate::{
    error::{Error, Result},
    rpc::mirrors,
};

impl Operations {
    /// Returns what a mirror would copy, and changes nothing.
    ///
    /// # Errors
    /// Returns an error if the spec is invalid, or if the source is unreachable or refuses it.
    pub async fn plan_mirror(
        &self,
        spec: MirrorSpec,
        options: MirrorOptions,
    ) -> Result<MirrorPlan> {
        let request = CreateMirrorRequest {
            spec: Some(spec),
            dry_run: true,
            options: Some(options),
        };
        self.cluster
            .call_long_running(&mirrors::CREATE_MIRROR.with(&request))
            .await
    }

    /// Creates a mirror. The cluster copies the records afterwards.
    ///
    /// # Errors
    /// Like [`Self::plan_mirror`], and if the name is taken or a topic cannot be copied.
    pub async fn create_mirror(
        &self,
        spec: MirrorSpec,
        options: MirrorOptions,
    ) -> Result<MirrorPlan> {
        let request = CreateMirrorRequest {
            spec: Some(spec),
            dry_run: false,
            options: Some(options),
        };
        self.cluster
            .call_non_idempotent(&mirrors::CREATE_MIRROR.with(&request))
            .await
    }

    /// Returns all mirrors, without their secrets.
    ///
    /// # Errors
    /// Returns an error if no broker responds, or if the client is not authorized.
    pub async fn mirrors(&self) -> Result<Vec<MirrorStatus>> {
        self.describe_mirrors("").await
    }

    /// Returns one mirror, without its secrets.
    ///
    /// # Errors
    /// Like [`Self::mirrors`], and if the mirror does not exist.
    pub async fn mirror(&self, name: &str) -> Result<MirrorStatus> {
        let mut found = self.describe_mirrors(name).await?.into_iter();
        found
            .find(|it| it.spec.as_ref().is_some_and(|spec| spec.name == name))
            .ok_or_else(|| Error::invalid(format_args!("there is no mirror {name:?}")))
    }

    async fn describe_mirrors(&self, name: &str) -> Result<Vec<MirrorStatus>> {
        let request = DescribeMirrorsRequest {
            name: name.to_owned(),
        };
        let call = mirrors::DESCRIBE_MIRRORS.with(&request);
        Ok(self.cluster.call_long_running(&call).await?.mirrors)
    }

    /// Changes a mirror. A promotion or a failover continues in the cluster: its topics take writes
    /// once [`Self::mirror`] shows them as [`MirrorState::Promoted`].
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, or if its state does not allow the change. A
    /// promotion that would repeat messages needs the plan of
    /// [`Change::promote_mirror`](crate::Change::promote_mirror).
    pub async fn change_mirror(&self, change: &MirrorChange) -> Result<MirrorStatus> {
        self.cluster
            .call_long_running(&mirrors::CHANGE_MIRROR.with(change))
            .await
    }

    /// Changes the topics, the groups, the ACLs or the login of a mirror. Its state stays.
    ///
    /// # Errors
    /// Returns an error if a value is invalid, or if a copy would be left out.
    pub async fn reconfigure_mirror(
        &self,
        request: &ReconfigureMirrorRequest,
    ) -> Result<MirrorStatus> {
        self.cluster
            .call_long_running(&mirrors::RECONFIGURE_MIRROR.with(request))
            .await
    }

    /// Lists what will not continue after a promotion as it was, and changes nothing.
    ///
    /// # Errors
    /// Returns an error if the mirror does not exist, or if its source does not answer.
    pub async fn review_promotion(
        &self,
        request: &ReviewPromotionRequest,
    ) -> Result<PromotionReview> {
        self.cluster
            .call_long_running(&mirrors::REVIEW_PROMOTION.with(request))
            .await
    }

    /// Appends some of the records that the source has taken after the promotion of a partition.
    /// Repeat the call until it is done. No repetition appends a record twice.
    ///
    /// # Errors
    /// Returns an error if the partition is not promoted, or if a side does not answer. A compacted
    /// topic with late records needs `replaces_values`.
    pub async fn fetch_late_records(
        &self,
        request: &FetchLateRecordsRequest,
    ) -> Result<FetchLateRecordsResponse> {
        self.cluster
            .call_long_running(&mirrors::FETCH_LATE_RECORDS.with(request))
            .await
    }

    /// Compares some megabytes of a partition with the source. A difference is part of the
    /// response.
    ///
    /// # Errors
    /// Returns an error if the partition is not mirrored, or if one side cannot be read.
    pub async fn verify_mirror(
        &self,
        request: &VerifyMirrorRequest,
    ) -> Result<VerifyMirrorResponse> {
        self.cluster
            .call_long_running(&mirrors::VERIFY_MIRROR.with(request))
            .await
    }
}
