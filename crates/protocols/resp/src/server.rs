//! The listener.

use std::{io, net::SocketAddr, sync::Arc};

use futures::future::BoxFuture;
use quipu_broker::api::BrokerApi;
use quipu_transport::{Accepted, Admission, Alpn, Front, serve_front};
use tokio::net::TcpListener;

use crate::{client::Shared, connection};

/// A bound listener for Redis clients.
#[derive(Debug)]
pub struct RedisListener {
    listener: TcpListener,
    address: SocketAddr,
    max_connections: usize,
}

impl RedisListener {
    /// Binds the listener to `address`. Port 0 selects any free port. One client address may use
    /// half of the connections.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    pub fn bind(address: SocketAddr, max_connections: usize) -> io::Result<Self> {
        let listener = quipu_transport::bind(address)?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            max_connections,
        })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves clients until the node stops.
    pub fn serve(self, api: BrokerApi) -> BoxFuture<'static, ()> {
        let shared = Arc::new(Shared::new(api.clone(), self.max_connections));
        let draining = Box::pin(api.redis_drain().begun());
        let serving = serve_front(self.listener, api.acceptor(), shared, draining);
        Box::pin(async move {
            serving.await;
            // The node takes an earlier end of a server for a failure.
            api.stopping().await;
        })
    }
}

impl Front for Shared {
    /// A connection takes its slot when its client is known, and gets an error if there is none.
    fn admit(&self, _: SocketAddr) -> Admission {
        Admission::WithoutSlot
    }

    fn serve(self: Arc<Self>, accepted: Accepted) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Accepted {
                stream,
                peer,
                pending,
                ..
            } = accepted;
            if let Err(error) = self.api.admit_connection(peer.ip()).await {
                return tracing::debug!(%peer, %error, "a Redis connection was refused");
            }
            let acceptor = self.api.acceptor();
            let opened = tokio::select! {
                opened = acceptor.handshake(stream, Alpn::None, &pending) => opened,
                () = self.api.stopping() => return,
            };
            if let Ok((stream, origin)) = opened {
                connection::serve(self, stream, origin).await;
            }
        })
    }
}
