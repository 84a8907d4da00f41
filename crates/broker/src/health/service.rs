//! The gRPC service `quipu.peer.v1.Health`.

use std::sync::Arc;

use quipu_proto::peer::v1::{
    CheckNodeRequest, CheckNodeResponse, NodeUsage, ReportUsageRequest,
    health_server::Health as HealthApi,
};
use tonic::{Request, Response, Status};

use super::{HealthChecker, cluster::report};
use crate::upkeep::Observer;

/// Reports this node's health to other members.
#[derive(Clone, Debug)]
pub(crate) struct HealthService {
    pub(crate) checker: Arc<HealthChecker>,
    pub(crate) observer: Arc<Observer>,
}

#[tonic::async_trait]
impl HealthApi for HealthService {
    async fn check_node(
        &self,
        _: Request<CheckNodeRequest>,
    ) -> Result<Response<CheckNodeResponse>, Status> {
        Ok(Response::new(report(&self.checker).await))
    }

    async fn report_usage(
        &self,
        _: Request<ReportUsageRequest>,
    ) -> Result<Response<NodeUsage>, Status> {
        let usage = self.observer.own_usage().map(Response::new);
        usage.ok_or_else(|| Status::unavailable("the node has not joined its cluster yet"))
    }
}
