//! Waits until other nodes have applied the metadata that this node has.

use std::time::Duration;

use futures::future::join_all;
use quipu_metadata::{Author, BrokerError};
use quipu_model::NodeId;
use quipu_proto::peer::v1::{
    WaitAppliedRequest, change_request::Change, controller_client::ControllerClient,
};
use tokio::time::{Instant, timeout_at};

use super::Node;

/// How long a change waits for other nodes. A slower node applies it when it catches up.
pub const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A move asks again, and must not hold up the moves to other nodes.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Returns whether another node has started and removed its replicas according to this node's
    /// metadata.
    pub async fn has_reconciled(&self, node: NodeId) -> bool {
        let offset = self.metadata.applied().borrow().get();
        let deadline = Instant::now() + RECONCILE_TIMEOUT;
        let asking = async {
            let address = self.node_addresses.address_of(node)?.address;
            let channel = self.peers.connect(&address, deadline).await.ok()?;
            let request = WaitAppliedRequest {
                offset,
                reconciled: true,
            };
            ControllerClient::new(channel)
                .wait_applied(request)
                .await
                .ok()
        };
        self.node_addresses.is_reachable(node)
            && matches!(timeout_at(deadline, asking).await, Ok(Some(it)) if !it.get_ref().is_behind)
    }

    /// Makes a change and waits until the reachable nodes have applied it. Clients do not retry
    /// after a refusal, so they must not meet a node that does not know their new rights.
    pub async fn change_on_all_nodes(
        &self,
        change: Change,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        self.controller()?.change_and_wait(change, author).await?;
        let offset = self.metadata.applied().borrow().get();
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        let mut others = self.node_addresses.others();
        others.retain(|node, _| self.node_addresses.is_reachable(*node));
        let waiting = others.into_values().map(|address| async move {
            let mut client =
                ControllerClient::new(self.peers.connect(&address, deadline).await.ok()?);
            client
                .wait_applied(WaitAppliedRequest {
                    offset,
                    reconciled: false,
                })
                .await
                .ok()
        });
        let _ = timeout_at(deadline, join_all(waiting)).await;
        Ok(())
    }
}
