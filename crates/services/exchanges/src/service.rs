//! Serves the calls of other nodes.

use std::sync::Arc;

use quipu_proto::peer::v1::{
    RefreshRequest, RefreshResponse, TopologyRequest, TopologyResponse, VolatileRequest,
    VolatileResponse, exchanges_server,
};
use tonic::{Request, Response, Status};

use crate::exchanges::Exchanges;

/// The gRPC service `quipu.peer.v1.Exchanges`.
#[derive(Clone, Debug)]
pub struct ExchangesService {
    pub exchanges: Arc<Exchanges>,
}

#[tonic::async_trait]
impl exchanges_server::Exchanges for ExchangesService {
    async fn topology(
        &self,
        request: Request<TopologyRequest>,
    ) -> Result<Response<TopologyResponse>, Status> {
        let response = self.exchanges.coordinate(request.into_inner()).await;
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
        self.exchanges.synced_at.lock().take();
        let _ = self.exchanges.refresh().await;
        Ok(Response::new(RefreshResponse {}))
    }

    async fn volatile(
        &self,
        request: Request<VolatileRequest>,
    ) -> Result<Response<VolatileResponse>, Status> {
        let mut replies = Vec::new();
        for call in request.into_inner().calls {
            replies.push(self.exchanges.perform(call).await);
        }
        Ok(Response::new(VolatileResponse { replies }))
    }
}
