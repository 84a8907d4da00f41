//! Serves a port.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use quipu_broker::api::{BrokerApi, Front, Opened, Port};
use quipu_transport::{Alpn, ConnectionSlots, serve_http};

use crate::client::{CLIENT_TIMEOUT, Client, Shared};

/// Serves the clients of the schema registry until the node stops.
pub fn serve(port: Port, api: BrokerApi, max_connections: usize) -> BoxFuture<'static, ()> {
    let (slots, stopping) = (
        api.connection_slots(max_connections),
        Box::pin(api.stopping()),
    );
    port.serve(api.clone(), Arc::new(Shared { api, slots }), stopping)
}

impl Front for Shared {
    fn connection_name(&self) -> &'static str {
        "a connection to the schema registry"
    }

    fn alpn(&self) -> Alpn {
        Alpn::Http1
    }

    fn slots(&self) -> Option<&ConnectionSlots> {
        Some(&self.slots)
    }

    fn serve(self: Arc<Self>, opened: Opened) -> BoxFuture<'static, ()> {
        let (stream, peer, stopping) = (opened.stream, opened.peer, Box::pin(self.api.stopping()));
        let client = Arc::new(Client {
            authenticator: self.api.authenticator(opened.origin),
            shared: self,
            pending: opened.pending,
            slot: opened.slot.map_or_else(OnceLock::new, OnceLock::from),
        });
        Box::pin(async move {
            if let Err(error) = serve_http(stream, client, CLIENT_TIMEOUT, stopping).await {
                tracing::debug!(%peer, %error, "a connection to the schema registry ended");
            }
        })
    }
}
