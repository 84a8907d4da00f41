//! Carries the gRPC calls between nodes over the simulated network.

use std::{convert::Infallible, fmt::Debug, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, request::Parts};
use http_body_util::{BodyExt, Full};
use quipu_broker::assembly::{Dialer, PeerChannel};
use quipu_model::NodeId;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Status, body::Body, service::Routes};
use tower::ServiceExt;

use super::{mutants, node::node_at};
use crate::{cluster::Cluster, mutants::Mutant, network::Link};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which the pings of a real connection would show that a message was lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(5);

/// The brokers that calls can reach.
pub(crate) trait Servers: Debug + Send + Sync {
    /// Returns the services at a place of the network.
    fn routes(&self, at: NodeId) -> Option<Routes>;
}

impl Servers for Cluster {
    fn routes(&self, at: NodeId) -> Option<Routes> {
        Some(self.broker(at)?.routes.clone())
    }
}

#[derive(Debug)]
pub(crate) struct SimDialer {
    pub(crate) servers: Arc<dyn Servers>,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) own: Link,
}

impl Dialer for SimDialer {
    fn dial<'a>(
        &'a self,
        address: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<PeerChannel, String>> {
        Box::pin(async move {
            let to = node_at(address).ok_or("the address is unknown")?;
            let link = Link {
                to,
                ..self.own.clone()
            };
            let connecting = async {
                link.transmit_request().await;
                link.transmit_response().await;
            };
            let deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
            timeout_at(deadline, connecting)
                .await
                .map_err(|_| "the connection timed out")?;
            let boot = link.network.boot(to).ok_or("the connection was refused")?;
            let connection = Connection {
                servers: Arc::clone(&self.servers),
                mutant: self.mutant,
                link,
                boot,
            };
            let call = move |request| connection.clone().call(request);
            Ok(PeerChannel::new(tower::service_fn(call)))
        })
    }
}

/// A connection to one boot of a node.
#[derive(Clone)]
struct Connection {
    servers: Arc<dyn Servers>,
    mutant: Option<Mutant>,
    link: Link,
    boot: u64,
}

impl Connection {
    async fn call(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let message = body.collect().await?.to_bytes();
        timeout(LOSS_TIMEOUT, self.link.transmit_request())
            .await
            .map_err(|_| broken())?;
        let server = Server {
            routes: self.routes()?,
            head,
        };
        // The server goes on if the caller gives up, as it does if a connection breaks unnoticed.
        let serving = tokio::spawn(mutants::serve(self.mutant, server, message));
        let message = serving.await.map_err(|_| broken())??;
        timeout(LOSS_TIMEOUT, self.link.transmit_response())
            .await
            .map_err(|_| broken())?;
        self.routes()?;
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers)?;
        let trailers = ready(Some(Ok::<_, Infallible>(trailers)));
        Ok(Response::new(Body::new(
            Full::new(message).with_trailers(trailers),
        )))
    }

    fn routes(&self) -> Result<Routes, Status> {
        let link = &self.link;
        let is_open = link.is_sender_up() && link.network.boot(link.to) == Some(self.boot);
        self.servers
            .routes(link.to)
            .filter(|_| is_open)
            .ok_or_else(broken)
    }
}

fn broken() -> Status {
    Status::unavailable("the connection is broken")
}

/// The service that a call has reached.
pub(super) struct Server {
    routes: Routes,
    head: Parts,
}

impl Server {
    /// Returns the service and the method.
    pub(super) fn method(&self) -> &str {
        self.head.uri.path().trim_start_matches("/quipu.peer.v1.")
    }

    /// Takes and returns a message with the five bytes of its frame.
    pub(super) async fn serve(&self, message: Bytes) -> Result<Bytes, Status> {
        let request = Request::from_parts(self.head.clone(), Body::new(Full::new(message)));
        let Ok(response) = self.routes.clone().oneshot(request).await;
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(status),
            None => Ok(response.into_body().collect().await?.to_bytes()),
        }
    }
}
