//! Calls the leaders of partitions on other nodes.

use std::time::Duration;

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::AppendError;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::Node;
use crate::routing::PeerChannel;

/// The time limit of a call.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a forwarded operation checks whether its leader was replaced.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    /// Calls the leader of a partition once. Fails early if the leader is replaced or unreachable.
    pub async fn call_leader<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        key: PartitionKey,
        leader: Option<NodeId>,
        call: impl FnOnce(PeerChannel) -> F,
    ) -> Result<T, BrokerError> {
        let reachable = |node: &NodeId| self.node_addresses.is_reachable(*node);
        let node = leader
            .filter(reachable)
            .and_then(|node| self.node_addresses.address_of(node));
        let node = node
            .ok_or_else(|| self.append_error(key, AppendError::NotLeader { key, leader: None }))?;
        let deadline = Instant::now() + TIMEOUT;
        let replaced = async {
            while self.leader_of(key).filter(reachable) == leader && Instant::now() < deadline {
                sleep(LEADER_POLL_INTERVAL).await;
            }
            // After a planned transfer, the answer of the previous leader may be on its way.
            sleep(LEADER_POLL_INTERVAL).await;
        };

        tokio::select! {
            reply = self.peers.call(&node, call, deadline) => reply,
            () = replaced => {
                let message = format!("{node} did not answer for {key}: retry shortly");
                Err(BrokerError::indefinite(Reason::TimedOut, message))
            }
        }
    }
}
