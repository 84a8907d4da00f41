//! Changes of users and ACLs, which all nodes must enforce when the request returns.

use std::time::Duration;

use futures::future::join_all;
use quipu_metadata::{Author, BrokerError};
use quipu_proto::peer::v1::{
    WaitAppliedRequest, change_request::Change, controller_client::ControllerClient,
};
use tokio::time::{Instant, timeout_at};

use super::Node;

/// How long a change waits for other nodes. A slower node applies it when it catches up.
pub const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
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
                .wait_applied(WaitAppliedRequest { offset })
                .await
                .ok()
        });
        let _ = timeout_at(deadline, join_all(waiting)).await;
        Ok(())
    }
}
