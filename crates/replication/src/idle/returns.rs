//! Wakes the groups that have quiesced without a node, when that node is connected again.

use std::{sync::Arc, time::Duration};

use quipu_model::{Backoff, NodeId};
use tokio::time::{Instant, sleep};

use crate::idle::{
    node_replicas::NodeReplicas,
    wakes::{Need, Wakes},
};

/// The pause between two searches for such groups.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_mins(5));

#[derive(Debug)]
pub(crate) struct Return {
    pub(crate) node: NodeId,
    pub(crate) at: Instant,
    pub(crate) node_replicas: Arc<NodeReplicas>,
    pub(crate) wakes: Arc<Wakes>,
}

impl Return {
    /// Until the return is over, groups quiesce again if the node has not started their replica.
    pub(crate) async fn follow(self) {
        let status = self.node_replicas.status();
        let (mut lagging, mut vain_searches) = (self.queue_lagging(), 1);
        loop {
            sleep(SEARCH_BACKOFF.after(vain_searches)).await;
            if status.returned_at(self.node) != Some(self.at) {
                // A further return has its own task.
                return;
            }
            let before = std::mem::replace(&mut lagging, self.queue_lagging());
            vain_searches = match lagging {
                0 => break,
                _ if lagging < before => 1,
                // A replica that fails on a connected node must not keep its group awake.
                _ => vain_searches + 1,
            };
        }
        status.end_return(self.node, self.at);
        // A group can have quiesced during the last search.
        self.queue_lagging();
    }

    /// Queues the leaders of the groups in which the node lacks entries. Returns their number.
    fn queue_lagging(&self) -> usize {
        let mut lagging = self.node_replicas.replicas();
        lagging.retain(|it| it.is_quiesced_without(self.node));
        for replica in &lagging {
            self.wakes.catch_up(replica, self.node, Need::Background);
        }
        lagging.len()
    }
}
