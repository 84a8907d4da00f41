//! The plan of a promotion, after which consumers can get finished messages again.

use quipu_metadata::BrokerError;
use quipu_model::acl::Operation;
use quipu_proto::v1::{
    Applied, ChangeMirrorRequest, MirrorPromotion, Plan, change_mirror_request::Action,
};

use super::PlanCalls;
use crate::api::session::Resource;

impl PlanCalls<'_> {
    pub(super) async fn plan_promotion(
        self,
        promotion: &MirrorPromotion,
    ) -> Result<Plan, BrokerError> {
        let services = (self.session).authorize(Operation::Alter, Resource::Cluster)?;
        services.node.check_ready()?;
        services.mirrors.plan_promotion(command(promotion)).await
    }

    pub(super) async fn promote(
        self,
        promotion: &MirrorPromotion,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        self.check_shown(plan).await?;
        let services = (self.session).authorize(Operation::Alter, Resource::Cluster)?;
        let author = self.session.author();
        services.mirrors.change(command(promotion), author).await?;
        Ok(Applied::default())
    }
}

fn command(promotion: &MirrorPromotion) -> ChangeMirrorRequest {
    ChangeMirrorRequest {
        name: promotion.mirror.clone(),
        action: Action::Promote.into(),
        topics: promotion.topics.clone(),
        ..ChangeMirrorRequest::default()
    }
}
