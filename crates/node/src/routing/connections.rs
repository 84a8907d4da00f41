//! The connections over which a node forwards operations to leaders.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use quipu_transport::Connector;
use tokio::time::Instant;
use tonic::{Response, Status, transport::Channel};

use super::connect::connect;
use crate::error::{BrokerError, NodeAddress, Reason};

/// The maximum number of calls on one connection. A node accepts 256, and further calls would wait
/// behind long polls.
const MAX_CALLS: usize = 200;

type Connections = tokio::sync::Mutex<Vec<Arc<Channel>>>;

/// The connections by address. Each call holds a reference to its connection.
#[derive(Debug, Default)]
pub(crate) struct PeerConnections(Mutex<HashMap<String, Arc<Connections>>>);

impl PeerConnections {
    /// Sends an operation to another node.
    ///
    /// # Errors
    /// Returns a retryable error if the node is unreachable.
    pub(crate) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        connector: &Connector,
        node: &NodeAddress,
        call: impl FnOnce(Channel) -> F,
        deadline: Instant,
    ) -> Result<T, BrokerError> {
        let unreachable =
            |cause: &str| format!("the leader, {node}, does not answer ({cause}): retry shortly");
        let connections = Arc::clone(self.0.lock().entry(node.address.clone()).or_default());
        let mut open = connections.lock().await;
        let channel = match open.iter().find(|it| Arc::strong_count(it) <= MAX_CALLS) {
            Some(channel) => Arc::clone(channel),
            None => {
                let connected = connect(connector, &node.address, deadline).await;
                let channel =
                    Arc::new(connected.map_err(|cause| {
                        BrokerError::new(Reason::NotLeader, unreachable(&cause))
                    })?);
                open.push(Arc::clone(&channel));
                channel
            }
        };
        drop(open);
        match call((*channel).clone()).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => {
                connections
                    .lock()
                    .await
                    .retain(|it| !Arc::ptr_eq(it, &channel));
                Err(BrokerError::indefinite(
                    Reason::NotLeader,
                    unreachable(status.message()),
                ))
            }
        }
    }
}
