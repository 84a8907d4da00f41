//! Immediate failover after the leader's process has exited.
//!
//! A silent leader may only be slow, so its followers wait for the lease and an election timeout
//! before they replace it. If its process is known to have exited, there is no reason to wait. Each
//! follower that is notified of the exit releases its lease. Then these followers campaign one
//! after another, so that they do not compete for votes. A follower that was not notified keeps its
//! lease and rejects the vote request. So a single mistaken follower cannot depose a leader.

use std::{sync::Arc, time::Duration};

use openraft::raft::TransferLeaderRequest;
use quipu_model::NodeId;

use crate::{
    lifecycle::{Lifecycle, RunState},
    node_replicas::{MAX_WAKES_PER_SECOND, NodeReplicas},
    raft_handle::RaftHandle,
};

/// The maximum time between the first and the last notification of the followers that their leader
/// has exited.
const MAX_NOTIFICATION_SKEW: Duration = Duration::from_millis(100);
/// The delay between the campaigns of two followers. It is longer than an election with two writes
/// to busy disks. If two campaigns overlapped, the group would need another timeout and a third
/// election.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(400);

/// Replaces the leaders on a node whose process has exited. The sleeping groups come last.
pub(crate) async fn replace_leaders_on(node_replicas: Arc<NodeReplicas>, node: NodeId) {
    let mut led: Vec<_> = node_replicas
        .replicas()
        .into_iter()
        .filter(|replica| !replica.lifecycle().is_asleep())
        .filter(|replica| replica.lifecycle().current_leadership().leader == Some(node))
        .filter_map(|replica| election_rank(replica.lifecycle(), node).map(|rank| (rank, replica)))
        .collect();
    led.sort_by_key(|(rank, _)| *rank);
    for (_, replica) in &led {
        replica.wake();
        release_lease(replica.lifecycle(), node).await;
    }
    tokio::time::sleep(MAX_NOTIFICATION_SKEW).await;
    let mut current_rank = 0;
    for (rank, replica) in led {
        if rank > current_rank {
            tokio::time::sleep(CAMPAIGN_INTERVAL * (rank - current_rank)).await;
            current_rank = rank;
        }
        if !node_replicas.status().is_draining() && campaign_after(replica.lifecycle(), node).await
        {
            tokio::time::sleep(Duration::from_secs(1) / MAX_WAKES_PER_SECOND).await;
        }
    }
    node_replicas.wake_groups_led_by(node).await;
}

/// Returns the Raft handle if this replica is running and its leader is on `node`.
fn handle_if_led_by(lifecycle: &Lifecycle, node: NodeId) -> Option<RaftHandle> {
    // `current_leadership` locks `run_state` itself. Two nested read locks can deadlock if a
    // writer waits between them.
    if lifecycle.current_leadership().leader != Some(node) {
        return None;
    }
    match &*lifecycle.run_state() {
        RunState::Running(raft_handle) => Some(raft_handle.clone()),
        _ => None,
    }
}

/// Returns the number of other voters that campaign before this replica, or `None` if this
/// replica cannot vote. All replicas compute the same order. The first candidate depends on the
/// partition, so that one node does not receive all leaderships.
pub(crate) fn election_rank(lifecycle: &Lifecycle, node: NodeId) -> Option<u32> {
    if !lifecycle.replica().log.may_vote() {
        return None;
    }
    let members = lifecycle.members();
    let others: Vec<_> = members.voters.iter().filter(|v| **v != node).collect();
    let own = others
        .iter()
        .position(|voter| **voter == lifecycle.replica().node)?;
    let first = lifecycle.replica().log.key().partition.get() as usize % others.len();
    u32::try_from((own + others.len() - first) % others.len()).ok()
}

/// Releases the lease of the leader on `node`, so that this replica can vote for another
/// candidate. openraft does this on every leadership transfer, regardless of its target.
async fn release_lease(lifecycle: &Lifecycle, node: NodeId) {
    let Some(raft_handle) = handle_if_led_by(lifecycle, node) else {
        return;
    };
    let vote = raft_handle.vote();
    let request = TransferLeaderRequest::new(vote, node.get(), None);
    // If the Raft core has stopped, the supervisor restarts it without a lease.
    drop(raft_handle.raft.handle_transfer_leader(request).await);
}

/// Campaigns if no other leader is known yet. Returns whether it did.
async fn campaign_after(lifecycle: &Lifecycle, node: NodeId) -> bool {
    let Some(raft_handle) = handle_if_led_by(lifecycle, node) else {
        return false;
    };
    raft_handle.raft.trigger().elect(true).await.is_ok()
}
