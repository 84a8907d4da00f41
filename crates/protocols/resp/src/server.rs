//! Serves a port.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_broker::api::{BrokerApi, Front, Opened, Port};
use quipu_transport::{Alpn, ConnectionSlots};

use crate::{client::Shared, connection};

/// Serves Redis clients until the node stops.
pub fn serve(port: Port, api: BrokerApi, max_connections: usize) -> BoxFuture<'static, ()> {
    let shared = Arc::new(Shared::new(api.clone(), max_connections));
    let draining = Box::pin(api.drain().begun());
    port.serve(api, shared, draining)
}

impl Front for Shared {
    fn connection_name(&self) -> &'static str {
        "a Redis connection"
    }

    fn alpn(&self) -> Alpn {
        Alpn::None
    }

    /// A connection takes its slot when its client is known, and gets an error if there is none.
    fn slots(&self) -> Option<&ConnectionSlots> {
        None
    }

    fn serve(self: Arc<Self>, opened: Opened) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _pending = opened.pending;
            connection::serve(self, opened.stream, opened.origin).await;
        })
    }
}
