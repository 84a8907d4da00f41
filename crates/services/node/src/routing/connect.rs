//! Opens the connections for requests to other nodes.

use std::{error::Error, fmt, time::Duration};

use futures::future::BoxFuture;
use quipu_transport::Connector;
use tokio::time::{Instant, timeout_at};
use tonic::{Status, body::Body, transport::Endpoint};
use tower::{ServiceExt, util::BoxCloneSyncService};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of HTTP/2 keep-alive pings. They detect a connection whose other end is gone.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// A connection to the gRPC port of another node.
pub type PeerChannel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

/// Connects to other nodes. The simulator has its own implementation.
pub trait Dialer: fmt::Debug + Send + Sync {
    /// Returns the cause as text if the node is not reached before the deadline.
    fn dial<'a>(
        &'a self,
        address: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<PeerChannel, String>>;
}

impl Dialer for Connector {
    fn dial<'a>(
        &'a self,
        address: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<PeerChannel, String>> {
        Box::pin(async move {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))
                .map_err(|error| error.to_string())?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(PING_INTERVAL);
            let connecting = timeout_at(deadline, self.connect(endpoint)).await;
            let connected = connecting.map_err(|_| "the connection timed out".to_owned())?;
            let channel = connected.map_err(|error| root_cause(&error))?;
            Ok(PeerChannel::new(
                channel.map_err(|error| Status::from_error(error.into())),
            ))
        })
    }
}

/// Returns the message of the last error in the chain. The transport's outer errors do not name the
/// cause.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}
