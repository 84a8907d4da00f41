//! The gRPC service `quipu.v1.Mirrors`.

use quipu_proto::v1::{
    ChangeMirrorRequest, CreateMirrorRequest, DescribeMirrorsRequest, DescribeMirrorsResponse,
    FetchLateRecordsRequest, FetchLateRecordsResponse, MirrorPlan, MirrorStatus, PromotionReview,
    ReconfigureMirrorRequest, ReviewPromotionRequest, VerifyMirrorRequest, VerifyMirrorResponse,
    mirrors_server::Mirrors,
};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct MirrorsService;

impl Mirrors for MirrorsService {
    async fn create_mirror(
        &self,
        request: Request<CreateMirrorRequest>,
    ) -> Result<Response<MirrorPlan>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().create(request).await?))
    }

    async fn describe_mirrors(
        &self,
        request: Request<DescribeMirrorsRequest>,
    ) -> Result<Response<DescribeMirrorsResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().describe(request).await?))
    }

    async fn change_mirror(
        &self,
        request: Request<ChangeMirrorRequest>,
    ) -> Result<Response<MirrorStatus>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().change(request).await?))
    }

    async fn reconfigure_mirror(
        &self,
        request: Request<ReconfigureMirrorRequest>,
    ) -> Result<Response<MirrorStatus>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().reconfigure(request).await?))
    }

    async fn review_promotion(
        &self,
        request: Request<ReviewPromotionRequest>,
    ) -> Result<Response<PromotionReview>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().review(request).await?))
    }

    async fn fetch_late_records(
        &self,
        request: Request<FetchLateRecordsRequest>,
    ) -> Result<Response<FetchLateRecordsResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().fetch_late(request).await?))
    }

    async fn verify_mirror(
        &self,
        request: Request<VerifyMirrorRequest>,
    ) -> Result<Response<VerifyMirrorResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(session.mirrors().verify(request).await?))
    }
}
