//! Serves the calls of other nodes.

use std::sync::Arc;

use quipu_proto::peer::v1::{
    RefreshRequest, RefreshResponse, TopologyRequest, TopologyResponse, VolatileRequest,
    VolatileResponse, exchanges_server,
};
use tonic::{Request, Response, Status};

use crate::{sync::TopologyCopy, volatile::QueueOwners};

/// The gRPC service `quipu.peer.v1.Exchanges`.
#[derive(Clone, Debug)]
pub struct ExchangesService {
    pub topology: Arc<TopologyCopy>,
    pub owners: Arc<QueueOwners>,
}

impl exchanges_server::Exchanges for ExchangesService {
    async fn topology(
        &self,
        request: Request<TopologyRequest>,
    ) -> Result<Response<TopologyResponse>, Status> {
        let response = self.topology.coordinator.serve(request.into_inner()).await;
        Ok(Response::new(response.unwrap_or_else(|error| {
            TopologyResponse {
                error: Some(error.into()),
                ..TopologyResponse::default()
            }
        })))
    }

    async fn refresh(
        &self,
        _: Request<RefreshRequest>,
    ) -> Result<Response<RefreshResponse>, Status> {
        // If this fails, the node asks again before it routes.
        self.topology.synced_at.lock().take();
        self.topology.refresh().await?;
        Ok(Response::new(RefreshResponse {}))
    }

    async fn volatile(
        &self,
        request: Request<VolatileRequest>,
    ) -> Result<Response<VolatileResponse>, Status> {
        let replies = self.owners.perform(request.into_inner().calls).await;
        Ok(Response::new(VolatileResponse { replies }))
    }
}
