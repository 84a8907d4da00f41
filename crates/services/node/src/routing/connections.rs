//! The connections over which a node forwards operations to leaders.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_metadata::{BrokerError, NodeAddress, Reason};
use quipu_proto::peer::v1::{WaitAppliedRequest, controller_client::ControllerClient};
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};

use super::connect::{Dialer, PeerChannel};

/// The maximum number of calls on one connection. A node accepts 256, and further calls would wait
/// behind long polls.
const MAX_CALLS: usize = 200;
/// A connection that does not answer in this time is replaced.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

type Connections = tokio::sync::Mutex<Vec<Arc<PeerChannel>>>;

/// The connections by address. Each call holds a reference to its connection.
#[derive(Debug)]
pub struct PeerConnections {
    pub dialer: Arc<dyn Dialer>,
    open: Mutex<HashMap<String, Arc<Connections>>>,
    /// The requests of the cluster itself do not wait behind those of clients.
    for_control: Mutex<HashMap<String, PeerChannel>>,
}

impl PeerConnections {
    pub fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self {
            dialer,
            open: Mutex::default(),
            for_control: Mutex::default(),
        }
    }

    /// Returns a connection over which the node has just answered, or a new one. After an error,
    /// the caller thus knows that it has sent nothing.
    pub fn connect<'a>(
        &'a self,
        address: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<PeerChannel, String>> {
        Box::pin(async move {
            let kept = self.for_control.lock().get(address).cloned();
            if let Some(channel) = kept {
                let mut client = ControllerClient::new(channel.clone());
                let probe = client.wait_applied(WaitAppliedRequest::default());
                let patience = PROBE_TIMEOUT.min(deadline.duration_since(Instant::now()) / 2);
                if let Ok(Ok(_)) = timeout(patience, probe).await {
                    return Ok(channel);
                }
                self.for_control.lock().remove(address);
            }
            let channel = self.dialer.dial(address, deadline).await?;
            self.for_control
                .lock()
                .insert(address.to_owned(), channel.clone());
            Ok(channel)
        })
    }

    /// Sends an operation to another node.
    ///
    /// # Errors
    /// Returns a retryable error if the node is unreachable.
    pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: &NodeAddress,
        call: impl FnOnce(PeerChannel) -> F,
        deadline: Instant,
    ) -> Result<T, BrokerError> {
        let channel = self.channel_to(node, deadline).await?;
        match call((*channel).clone()).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(self.discard(node, channel, status).await),
        }
    }

    fn connections_to(&self, node: &NodeAddress) -> Arc<Connections> {
        Arc::clone(self.open.lock().entry(node.address.clone()).or_default())
    }

    /// Returns a connection with room for a call. The box keeps this out of each kind of call.
    fn channel_to<'a>(
        &'a self,
        node: &'a NodeAddress,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Arc<PeerChannel>, BrokerError>> {
        Box::pin(async move {
            let connections = self.connections_to(node);
            let mut open = connections.lock().await;
            if let Some(channel) = open.iter().find(|it| Arc::strong_count(it) <= MAX_CALLS) {
                return Ok(Arc::clone(channel));
            }
            let refused = |cause: String| BrokerError::new(Reason::NotLeader, silent(node, &cause));
            let connected = self.dialer.dial(&node.address, deadline).await;
            let channel = Arc::new(connected.map_err(refused)?);
            open.push(Arc::clone(&channel));
            Ok(channel)
        })
    }

    /// Gives up the connection of a failed call, and returns the error of that call.
    fn discard<'a>(
        &'a self,
        node: &'a NodeAddress,
        channel: Arc<PeerChannel>,
        status: Status,
    ) -> BoxFuture<'a, BrokerError> {
        Box::pin(async move {
            let connections = self.connections_to(node);
            let mut open = connections.lock().await;
            open.retain(|it| !Arc::ptr_eq(it, &channel));
            BrokerError::indefinite(Reason::NotLeader, silent(node, status.message()))
        })
    }
}

fn silent(node: &NodeAddress, cause: &str) -> String {
    format!("the leader, {node}, does not answer ({cause}): retry shortly")
}
