//! Waits until other nodes have applied the metadata that this node has.

use std::{collections::HashMap, time::Duration};

use futures::future::join_all;
use quipu_metadata::{Author, BrokerError};
use quipu_model::{NodeId, TopicId};
use quipu_proto::peer::v1::{
    WaitAppliedRequest, WaitAppliedResponse, change_request::Change,
    controller_client::ControllerClient,
};
use tokio::time::{Instant, timeout_at};

use super::Node;

/// How long a change waits for other nodes. A slower node applies it when it catches up.
pub const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A move asks again, and must not hold up the moves to other nodes.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Returns `None` unless another node has applied this node's metadata in time.
    async fn wait_applied(
        &self,
        node: NodeId,
        mut request: WaitAppliedRequest,
    ) -> Option<WaitAppliedResponse> {
        request.offset = self.metadata.applied().borrow().get();
        let deadline = Instant::now()
            + match request.reconciled {
                true => RECONCILE_TIMEOUT,
                false => PROPAGATION_TIMEOUT,
            };
        let address = self.node_addresses.address_of(node)?.address;
        let asking = async {
            self.node_addresses.is_reachable(node).then_some(())?;
            let channel = self.peers.connect(&address, deadline).await.ok()?;
            let response = ControllerClient::new(channel).wait_applied(request).await;
            Some(response.ok()?.into_inner()).filter(|it| !it.is_behind)
        };
        timeout_at(deadline, asking).await.ok()?
    }

    /// Returns whether another node has started and removed its replicas according to this node's
    /// metadata.
    pub async fn has_reconciled(&self, node: NodeId) -> bool {
        let request = WaitAppliedRequest {
            reconciled: true,
            ..WaitAppliedRequest::default()
        };
        self.wait_applied(node, request).await.is_some()
    }

    /// Returns the ends of a node's replicas of a topic, or none if the node does not answer.
    pub(super) async fn log_ends_on(&self, node: NodeId, topic: TopicId) -> HashMap<u32, u64> {
        if node == self.id {
            return self.table.log_ends(topic);
        }
        let request = WaitAppliedRequest {
            reconciled: true,
            topic_id: topic.as_bytes().to_vec().into(),
            ..WaitAppliedRequest::default()
        };
        let response = self.wait_applied(node, request).await;
        response.unwrap_or_default().log_ends
    }

    /// Waits until the reachable nodes have applied the metadata that this node has.
    pub async fn propagate(&self) {
        let others = self.node_addresses.others().into_keys();
        join_all(others.map(|node| self.wait_applied(node, WaitAppliedRequest::default()))).await;
    }

    /// Makes a change and waits until the reachable nodes have applied it. Clients do not retry
    /// after a refusal, so they must not meet a node that does not know their new rights.
    pub async fn change_on_all_nodes(
        &self,
        change: Change,
        author: Author<'_>,
    ) -> Result<(), BrokerError> {
        self.controller()?.change_and_wait(change, author).await?;
        self.propagate().await;
        Ok(())
    }
}
