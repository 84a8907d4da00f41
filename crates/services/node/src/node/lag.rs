//! Measures how far followers are behind their leader.

use std::collections::HashSet;

use quipu_metadata::{Assignment, METADATA_KEY};
use quipu_model::{NodeId, RaftIndex};
use quipu_replication::{FollowerProgress, Partition};

use super::Node;

/// A replica that lacks at least this many entries is not promoted to voter or leader.
const MAX_CATCH_UP_LAG: u64 = 1000;

/// Returns the number of entries that a follower lacks. A follower that has not answered yet counts
/// as lacking all entries.
pub fn entries_behind(follower: &FollowerProgress) -> u64 {
    let next = |index: Option<RaftIndex>| index.map_or(0, |index| index.get() + 1);
    next(follower.last).saturating_sub(next(follower.matched))
}

/// Whether a follower has nearly all entries of its leader.
pub fn is_nearly_caught_up(follower: &FollowerProgress) -> bool {
    entries_behind(follower) < MAX_CATCH_UP_LAG
}

impl Node {
    /// Returns the replicas of a partition led by this node that are unreachable or far behind.
    pub fn lagging(&self, assignment: &Assignment, leader: &Partition) -> Vec<NodeId> {
        let followers = leader.progress().into_iter();
        let caught_up: HashSet<_> = followers
            .filter(|follower| {
                is_nearly_caught_up(follower) && self.node_addresses.is_reachable(follower.node)
            })
            .map(|follower| follower.node)
            .collect();
        let mut lagging: Vec<_> = if leader.key() == METADATA_KEY {
            leader.members().borrow().voters.iter().copied().collect()
        } else {
            assignment.replicas.to_vec()
        };
        lagging.retain(|replica| *replica != self.id && !caught_up.contains(replica));
        lagging
    }
}
