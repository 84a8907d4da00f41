//! Wakes the groups that have quiesced without a node, when that node is connected again.

use std::{sync::Arc, time::Duration};

use quipu_model::NodeId;
use tokio::time::{Instant, sleep};

use crate::idle::{
    node_replicas::NodeReplicas,
    wakes::{Need, Wakes},
};

/// The pause between two searches for such groups.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SEARCH_INTERVAL: Duration = Duration::from_mins(5);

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
        let (mut lagging, mut interval) = (self.queue_lagging(), MIN_SEARCH_INTERVAL);
        loop {
            sleep(interval).await;
            if status.returned_at(self.node) != Some(self.at) {
                // A further return has its own task.
                return;
            }
            let before = std::mem::replace(&mut lagging, self.queue_lagging());
            interval = match lagging {
                0 => break,
                _ if lagging < before => MIN_SEARCH_INTERVAL,
                // A replica that fails on a connected node must not keep its group awake.
                _ => MAX_SEARCH_INTERVAL.min(interval * 2),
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
