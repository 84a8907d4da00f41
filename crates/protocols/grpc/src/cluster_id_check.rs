//! Rejects clients that expect another cluster, and tells those that expect another node.
//!
//! Each response contains the cluster id, and a client may send the id that it expects. An address
//! may lead to another cluster than before, or the data may have been deleted. Without this check,
//! the client would continue with offsets, groups and producer ids that have another meaning here.
//!
//! Nodes can also swap their IP addresses. A client with an outdated answer of the DNS then has a
//! sound connection to the wrong node, which redirects each call to the address of that connection.

use std::{
    convert::Infallible,
    future::ready,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use quipu_broker::{BrokerError, Reason, api::BrokerApi};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

/// The header with the cluster id, in requests and responses.
const CLUSTER_ID_HEADER: &str = "quipu-cluster-id";
/// The header with the id of this node, if the client has dialed the address of another one.
const WRONG_NODE_HEADER: &str = "quipu-wrong-node";

/// Wraps a service and passes on the requests of clients that expect this cluster or send no
/// cluster id.
#[derive(Clone, Debug)]
pub(crate) struct ClusterIdCheck<S> {
    pub(crate) api: BrokerApi,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for ClusterIdCheck<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for ClusterIdCheck<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // There is no cluster id until the initial voters have formed the cluster.
        let own = self.api.cluster_id().map(|id| id.to_string());
        let Some(own) = own.and_then(|id| HeaderValue::try_from(id).ok()) else {
            return Box::pin(self.service.call(request));
        };
        let requested = request.headers().get(CLUSTER_ID_HEADER);
        if let Some(requested) = requested.filter(|requested| **requested != own) {
            let refused = Status::from(cluster_mismatch_error(&own, requested));
            return Box::pin(ready(Ok(refused.into_http())));
        }
        let dialed = request.uri().authority();
        let is_wrong = dialed.is_some_and(|it| self.api.is_address_of_other_node(it.as_str()));
        let wrong_node = is_wrong.then(|| HeaderValue::from(self.api.node().get()));
        let answer = self.service.call(request);
        Box::pin(async move {
            let mut answer = answer.await?;
            answer.headers_mut().insert(CLUSTER_ID_HEADER, own);
            if let Some(node) = wrong_node {
                answer.headers_mut().insert(WRONG_NODE_HEADER, node);
            }
            Ok(answer)
        })
    }
}

fn cluster_mismatch_error(own: &HeaderValue, requested: &HeaderValue) -> BrokerError {
    let shown = |id: &HeaderValue| String::from_utf8_lossy(id.as_bytes()).into_owned();
    BrokerError::new(
        Reason::OtherCluster,
        format!(
            "this broker belongs to cluster {}, but the client was connected to cluster {}: the broker's data was deleted, or its address belongs to another cluster now. If the address is right, restart the client to use this cluster",
            shown(own),
            shown(requested)
        ),
    )
}
