//! Keeps the leader of a state partition on the node that leads its data partition.

use std::{sync::Arc, time::Duration};

use quipu_model::{NodeId, PartitionKey};

use quipu_replication::{Leadership, Partition, Watched};

use crate::node::Node;

/// Transfers the leadership of a state partition to the leader of its data partition.
#[derive(Debug)]
pub struct LeadershipFollower {
    pub node: Arc<Node>,
    pub state: Partition,
    pub data: PartitionKey,
}

impl LeadershipFollower {
    const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
    /// The delay before a transfer is tried again. The other replica may still be starting.
    const RETRY_BACKOFF: Duration = Duration::from_millis(200);
    /// The interval between leader lookups while no local replica knows the data partition's
    /// leader.
    const POLL_INTERVAL: Duration = Duration::from_secs(1);

    /// Runs until the replica stops.
    pub async fn run(self) {
        let node = self.node.id;
        let mut leadership = self.state.leadership();
        let mut members = self.state.members();
        loop {
            let led = leadership.wait_for(|now| now.leader == Some(node) && now.ready);
            if led.await.is_err() {
                // The replica is being removed.
                std::future::pending::<()>().await;
            }
            let replica = self.node.table.replica(self.data);
            // Subscribe before the leader is read, so that no change is missed.
            let data_leadership = replica.as_ref().map(Partition::leadership);
            let Some(leader) = self.leader_elsewhere(replica.as_ref()) else {
                tokio::select! {
                    () = changed(data_leadership) => {}
                    _ = leadership.changed() => {}
                    // The data partition's leader may have become a voter of the state partition.
                    _ = members.changed() => {}
                }
                continue;
            };
            let transfer = self.state.transfer_leader(leader, Self::TRANSFER_TIMEOUT);
            if let Err(error) = transfer.await {
                tracing::debug!(topic_id = %self.data.topic, partition = %self.data.partition, %leader, %error, "a state partition has another leader than its data partition");
                tokio::time::sleep(Self::RETRY_BACKOFF).await;
            }
        }
    }

    /// Returns the leader of the data partition if it is another node that can also lead the state
    /// partition.
    fn leader_elsewhere(&self, replica: Option<&Partition>) -> Option<NodeId> {
        let (leader, _) = self.node.leaders.newest(self.data, replica)?;
        let votes = self.state.members().borrow().voters.contains(&leader);
        Some(leader).filter(|leader| *leader != self.node.id && votes)
    }
}

/// Resolves when the leadership of a partition changes. Also resolves after some time if there is
/// no replica, or if the replica knows no leader. A corrupt replica needs this polling, because it
/// does not notice the next leader.
async fn changed(leadership: Option<Watched<Leadership>>) {
    let polling = tokio::time::sleep(LeadershipFollower::POLL_INTERVAL);
    let Some(mut leadership) = leadership else {
        return polling.await;
    };
    let is_known = leadership.borrow().leader.is_some();
    tokio::select! {
        _ = leadership.changed() => {}
        () = polling, if !is_known => {}
    }
}
