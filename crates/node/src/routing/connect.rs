//! Connections for rare requests to other nodes.

use std::{error::Error, time::Duration};

use futures::future::BoxFuture;
use quipu_transport::Connector;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of HTTP/2 keep-alive pings. They detect a connection whose other end is gone.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Connects to another node's gRPC listener.
///
/// # Errors
/// Returns an error if the node does not accept the connection before the deadline.
pub(crate) fn connect<'a>(
    connector: &'a Connector,
    address: &'a str,
    deadline: Instant,
) -> BoxFuture<'a, Result<Channel, String>> {
    Box::pin(async move {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| error.to_string())?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL);
        let connecting = timeout_at(deadline, connector.connect(endpoint)).await;
        let connected = connecting.map_err(|_| "the connection timed out".to_owned())?;
        connected.map_err(|error| root_cause(&error))
    })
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
