//! The steps with which a follower succeeds a leader on a lost node. See `failover`.

use quipu_model::NodeId;

use crate::instance::{
    lifecycle::{Lifecycle, RunState},
    raft_handle::RaftHandle,
};

impl Lifecycle {
    /// Returns the Raft handle if this replica is running and its leader is on `node`.
    fn handle_if_led_by(&self, node: NodeId) -> Option<RaftHandle> {
        // `current_leadership` locks `run_state` itself. Two nested read locks can deadlock if a
        // writer waits between them.
        if self.current_leadership().leader != Some(node) {
            return None;
        }
        match &*self.run_state() {
            RunState::Running(raft_handle) => Some(raft_handle.clone()),
            _ => None,
        }
    }

    /// Returns the number of other voters that campaign before this replica, or `None` if this
    /// replica cannot vote. All replicas compute the same order. The first candidate depends on the
    /// partition, so that one node does not receive all leaderships.
    pub(crate) fn election_rank(&self, node: NodeId) -> Option<u32> {
        if !self.replica().log.may_vote() {
            return None;
        }
        let members = self.members();
        let others: Vec<_> = members.voters.iter().filter(|v| **v != node).collect();
        let own = others
            .iter()
            .position(|voter| **voter == self.replica().node)?;
        let first = self.replica().log.key().partition.get() as usize % others.len();
        u32::try_from((own + others.len() - first) % others.len()).ok()
    }

    /// Releases the lease of the leader on `node`, whose process has ended, so that this replica
    /// can vote for another candidate.
    pub(crate) async fn release_lease(&self, node: NodeId) {
        if let Some(raft_handle) = self.handle_if_led_by(node) {
            raft_handle.end_lease().await;
        }
    }

    /// Campaigns if no other leader is known yet. Returns whether it did.
    pub(crate) async fn campaign_after(&self, node: NodeId) -> bool {
        let Some(raft_handle) = self.handle_if_led_by(node) else {
            return false;
        };
        // The instance reports a vote only after its sync. A campaign would depose that candidate.
        if self.replica().log.vote().is_some_and(|it| it.node != node) {
            return false;
        }
        raft_handle.raft.trigger().elect(true).await.is_ok()
    }
}
