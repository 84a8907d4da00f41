//! Serves a port.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;
use quipu_broker::api::{BrokerApi, Front, Opened, Port};
use quipu_transport::{Alpn, ConnectionSlots, HttpAnswer, HttpHandler, serve_http};

use crate::{
    client::{Client, Shared},
    config::SqsConfig,
    move_task::Supervisor,
};

/// Serves SQS clients until the node stops. Requests that have started get 2 more seconds.
pub fn serve(port: Port, api: BrokerApi, config: SqsConfig) -> BoxFuture<'static, ()> {
    let supervisor = Supervisor::new(api.clone());
    let shared = Arc::new(Shared::new(api.clone(), config, supervisor.movers()));
    let stopping = Box::pin(api.stopping());
    let serving = port.serve(api, shared, stopping);
    Box::pin(async {
        tokio::join!(serving, supervisor.run());
    })
}

impl Front for Shared {
    fn connection_name(&self) -> &'static str {
        "an SQS connection"
    }

    fn alpn(&self) -> Alpn {
        Alpn::Http1
    }

    fn slots(&self) -> Option<&ConnectionSlots> {
        Some(&self.slots)
    }

    fn serve(self: Arc<Self>, opened: Opened) -> BoxFuture<'static, ()> {
        let (stream, peer, stopping) = (opened.stream, opened.peer, Box::pin(self.api.stopping()));
        let idle_limit = self.config.client_timeout;
        let client = Arc::new(Client {
            address: opened.origin.address,
            is_encrypted: opened.origin.is_encrypted,
            authenticator: self.api.authenticator(opened.origin),
            shared: self,
            pending: opened.pending,
            slot: opened.slot.map_or_else(OnceLock::new, OnceLock::from),
        });
        Box::pin(async move {
            if let Err(error) = serve_http(stream, client, idle_limit, stopping).await {
                tracing::debug!(%peer, %error, "an SQS connection ended");
            }
        })
    }
}

impl HttpHandler for Client {
    fn answer(self: Arc<Self>, request: Request<Incoming>) -> HttpAnswer {
        Box::pin(async move { self.respond(request).await })
    }

    fn is_cut_off(&self) -> bool {
        self.shared.api.is_cut_off()
    }
}
