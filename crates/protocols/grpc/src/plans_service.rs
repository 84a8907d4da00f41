//! The service `quipu.v1.Plans`.

use quipu_proto::v1::{Applied, Change, Plan, plans_server::Plans};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct PlansService;

impl Plans for PlansService {
    async fn prepare(&self, request: Request<Change>) -> Result<Response<Plan>, Status> {
        let (session, change) = accept(request)?;
        Ok(Response::new(session.plans().prepare(change).await?))
    }

    async fn apply(&self, request: Request<Plan>) -> Result<Response<Applied>, Status> {
        let (session, plan) = accept(request)?;
        Ok(Response::new(session.plans().apply(plan).await?))
    }
}
