//! Detects that this node was removed from its cluster.

use std::{sync::Arc, time::Duration};

use futures::future::pending;
use quipu_node::{Node, stop_partitions};
use quipu_transport::peer::PeerLinks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Registration;

/// Waits for the removal of this node. The node usually learns of its removal from a metadata
/// record. But the other nodes close their links to a removed node at once, so it may miss that
/// record. In that case, the node finds its connections refused and asks the cluster for the
/// reason.
#[derive(Debug)]
pub(crate) struct RemovalWatcher {
    pub(crate) node: Arc<Node>,
    /// Cancelled to stop the tasks that need the cluster.
    pub(crate) serving: CancellationToken,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) registration: Arc<Registration>,
    /// The reason why another node refuses this one.
    pub(crate) refusal: watch::Receiver<Option<String>>,
}

impl RemovalWatcher {
    /// The delay between two requests to the cluster.
    const RETRY_INTERVAL: Duration = Duration::from_secs(5);

    /// Runs until the node stops or was removed. A removed node ends its work in the cluster, but
    /// its process continues and reports why it is not ready. If the process exited with an error,
    /// a service manager would restart it.
    pub(crate) async fn run(self) {
        let node = &self.node;
        let mut removed = node.removed.subscribe();
        let mut applied = node.metadata.applied();
        // A node that has returned replays its own removal.
        let is_removed = || node.metadata.image().is_removed_for_good(node.id);
        tokio::select! {
            () = node.stop.cancelled() => return,
            _ = applied.wait_for(|_| is_removed()) => {}
            // The sender lives as long as the node.
            _ = removed.wait_for(|removed| *removed) => {}
            () = self.confirmed_by_cluster() => {}
        }
        node.removed.send_replace(true);
        tracing::warn!(
            node = %node.id,
            "this node was removed from the cluster and takes no part in it any more: it may be shut down; keep its data directory until the cluster is healthy and has all records"
        );
        self.serving.cancel();
        self.links.shutdown().await;
        stop_partitions(&node.table).await;
    }

    /// Asks the cluster each time another node refuses this one. Returns when the cluster confirms
    /// the removal.
    async fn confirmed_by_cluster(&self) {
        let mut refusal = self.refusal.clone();
        while refusal.changed().await.is_ok() {
            if self.registration.was_removed(&self.node.metadata).await {
                return;
            }
            tokio::time::sleep(Self::RETRY_INTERVAL).await;
        }
        pending().await
    }
}
