//! The gRPC port, which clients and other nodes share.

use std::{convert::Infallible, sync::Arc};

use futures::{StreamExt, future::BoxFuture};
use http::{Request, Response};
use prometheus_client::metrics::gauge::Gauge;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::{body::Body, server::NamedService, service::Routes};
use tower::Service;

use crate::{
    acceptor::Acceptor,
    arrivals::{ArrivalLimits, LimitedArrivals},
    client_budgets::{ClientBudget, ClientBudgets},
    connections,
    guard::{Audience, Guarded},
    http2,
    listener::Listener,
    peer::PeerService,
    shares::Shares,
};

/// The maximum size of a request without records, in bytes.
pub const MAX_ADMIN_MESSAGE_BYTES: usize = 1 << 20;

/// A service that a [`GrpcServer`] can route requests to.
pub trait GrpcService:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
    + NamedService
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> GrpcService for S
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: NamedService + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
}

/// The limits of the gRPC port.
#[derive(Clone, Debug)]
pub struct GrpcLimits {
    /// The maximum number of client connections. Connections of other nodes do not count.
    pub max_connections: usize,
    /// The maximum total size of incomplete messages, in bytes.
    pub max_arriving_bytes: usize,
    /// The maximum total size by which the windows of clients grow, in bytes.
    pub max_window_bytes: usize,
    pub budgets: ClientBudgets,
}

/// A bound gRPC port and its services.
#[derive(Debug)]
pub struct GrpcServer {
    listener: TcpListener,
    acceptor: Acceptor,
    limits: GrpcLimits,
    open_connections: Gauge,
    arrivals: Arc<ArrivalLimits>,
    routes: Routes,
    stop: CancellationToken,
}

impl GrpcServer {
    /// Creates a server that accepts the links of other nodes until `stop` is cancelled. It reports
    /// the number of client connections in `open_connections`.
    pub fn new(
        listener: TcpListener,
        acceptor: Acceptor,
        limits: GrpcLimits,
        links: PeerService,
        open_connections: Gauge,
        stop: CancellationToken,
    ) -> Self {
        Self::for_clients(listener, acceptor, limits, open_connections, stop)
            .route(Audience::Links, links)
    }

    /// Like [`GrpcServer::new`], for a port that serves no other nodes.
    pub fn for_clients(
        listener: TcpListener,
        acceptor: Acceptor,
        limits: GrpcLimits,
        open_connections: Gauge,
        stop: CancellationToken,
    ) -> Self {
        let arrivals = limits
            .budgets
            .add(ClientBudget::Arrivals, limits.max_arriving_bytes);
        Self {
            listener,
            acceptor,
            limits,
            open_connections,
            arrivals: Arc::new(ArrivalLimits::new(arrivals)),
            routes: Routes::default(),
            stop,
        }
    }

    /// Adds a service for other nodes. It stays reachable if clients use all connections. On a
    /// secure node, its callers need the certificate of a node.
    #[must_use]
    pub fn add_node_service(self, service: impl GrpcService) -> Self {
        let limits = Arc::clone(&self.arrivals);
        self.route(Audience::Nodes, LimitedArrivals { limits, service })
    }

    /// Adds a service for clients. Requests on connections beyond the limit fail with a retryable
    /// error.
    #[must_use]
    pub fn add_client_service(self, service: impl GrpcService) -> Self {
        let limits = Arc::clone(&self.arrivals);
        self.route(Audience::Clients, LimitedArrivals { limits, service })
    }

    fn route(mut self, audience: Audience, service: impl GrpcService) -> Self {
        self.routes = self.routes.add_service(Guarded {
            acceptor: self.acceptor.clone(),
            audience,
            service,
        });
        self
    }

    /// Serves requests until the node stops and the last request has ended.
    pub fn serve(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let listener = Listener::grpc(self.listener, self.acceptor);
            let GrpcLimits {
                max_connections,
                max_window_bytes,
                budgets,
                ..
            } = self.limits;
            let incoming =
                connections::accept(listener, max_connections, &budgets, self.open_connections);
            let (mut incoming, routes) = (Box::pin(incoming), self.routes.prepare());
            // This budget is not listed: it is normally in use, and nobody waits for it.
            let (windows, mut open) = (Shares::new(max_window_bytes), JoinSet::new());
            loop {
                tokio::select! {
                    () = self.stop.cancelled() => break,
                    Some(connection) = incoming.next() => {
                        let (routes, stop) = (routes.clone(), self.stop.child_token());
                        open.spawn(http2::serve(connection, routes, windows.clone(), stop));
                    }
                    Some(ended) = open.join_next() => if let Ok(Err(error)) = ended {
                        tracing::debug!(%error, "a gRPC connection has failed");
                    },
                }
            }
            drop(incoming);
            while open.join_next().await.is_some() {}
        })
    }
}
