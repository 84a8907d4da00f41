//! Serves the calls of other nodes.

use std::sync::Arc;

use quipu_node::CatalogRequest;
use quipu_proto::peer::v1::{
    PrecedenceRequest, PrecedenceResponse, RefreshRequest, RefreshResponse, TopologyRequest,
    TopologyResponse, VolatileRequest, VolatileResponse, exchanges_server,
};
use tonic::{Request, Response, Status};

use crate::{consumers::Consumers, sync::TopologyCopy, volatile::QueueOwners};

/// The gRPC service `quipu.peer.v1.Exchanges`.
#[derive(Clone, Debug)]
pub struct ExchangesService {
    pub topology: Arc<TopologyCopy>,
    pub owners: Arc<QueueOwners>,
    pub consumers: Arc<Consumers>,
}

impl exchanges_server::Exchanges for ExchangesService {
    async fn topology(
        &self,
        request: Request<TopologyRequest>,
    ) -> Result<Response<TopologyResponse>, Status> {
        let request = request.into_inner();
        let serving = self.topology.copy.serve(CatalogRequest {
            known: request.known.unwrap_or_default(),
            waits: request.waits,
            command: request.change,
            node: request.node,
        });
        Ok(Response::new(match serving.await {
            Ok(reply) => TopologyResponse {
                error: None,
                is_refused: reply.is_refused,
                version: Some(reply.version),
                is_complete: reply.is_complete,
                changes: reply.changes,
                leases_ms: reply.leases_ms,
            },
            Err(error) => TopologyResponse {
                error: Some(error.into()),
                ..TopologyResponse::default()
            },
        }))
    }

    async fn refresh(
        &self,
        _: Request<RefreshRequest>,
    ) -> Result<Response<RefreshResponse>, Status> {
        // If this fails, the node asks again before it routes.
        self.topology.copy.synced_at.lock().take();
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

    async fn precedence(
        &self,
        request: Request<PrecedenceRequest>,
    ) -> Result<Response<PrecedenceResponse>, Status> {
        let is_outranked = self.consumers.ranks.answer(request.into_inner()).await;
        Ok(Response::new(PrecedenceResponse { is_outranked }))
    }
}
