//! The service `quipu.v1.Repairs`.

use quipu_proto::v1::{PlanSalvageRequest, SalvagePlan, SalvageResponse, repairs_server::Repairs};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct RepairsService;

impl Repairs for RepairsService {
    async fn plan_salvage(
        &self,
        request: Request<PlanSalvageRequest>,
    ) -> Result<Response<SalvagePlan>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(
            session.repairs().plan_salvage(request).await?,
        ))
    }

    async fn salvage(
        &self,
        request: Request<SalvagePlan>,
    ) -> Result<Response<SalvageResponse>, Status> {
        let (session, plan) = accept(request)?;
        session.repairs().salvage(plan).await?;
        Ok(Response::new(SalvageResponse {}))
    }
}
