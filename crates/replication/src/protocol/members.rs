//! The members and the leader of a partition's Raft group.

use std::collections::BTreeSet;

use quipu_model::{LeaderEpoch, NodeId, RaftIndex, Vote};
use quipu_storage::{ControlKind, PartitionLog};

use crate::protocol::type_config::Membership;

/// The leadership of a partition, as far as this replica knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The leader's epoch, or the newest known epoch if no leader is known.
    pub epoch: LeaderEpoch,
    /// The epoch since which this replica has led without a break, or else `epoch`. A leader wins
    /// a new epoch each time it wakes from its sleep, and keeps all that it had before.
    pub since: LeaderEpoch,
    /// Whether this replica is the leader and has applied an entry of its term. Its high watermark
    /// then covers every record that was ever acknowledged.
    pub ready: bool,
}

/// The members of a partition's Raft group, according to the newest membership entry in this
/// replica's log.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Members {
    /// The voters. During a change, this set contains both the old and the new voters.
    pub voters: BTreeSet<NodeId>,
    /// The members that receive all entries but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Whether a change of the voters is in progress.
    pub changing: bool,
}

impl Members {
    pub(crate) fn from_membership(membership: &Membership) -> Self {
        Self {
            voters: membership.voter_ids().map(NodeId::new).collect(),
            learners: membership.non_write_voter_ids().map(NodeId::new).collect(),
            changing: membership.get_joint_config().len() > 1,
        }
    }
}

/// A point in the history of a group at which it consisted of exactly the intended members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StableMembership {
    /// The vote of the leader that observed this point. Any leader that is unaware of this
    /// membership has a lower term.
    pub leader: Vote,
    /// The index of the committed membership entry. If a replica lacks this entry, its log ends
    /// before this index.
    pub index: RaftIndex,
}

/// The replication progress of another member, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerProgress {
    /// The member's node.
    pub node: NodeId,
    /// The last entry up to which the member's log is flushed and matches the leader's. `None` if
    /// it is not known yet.
    pub matched: Option<RaftIndex>,
    /// The last entry in the leader's log.
    pub last: Option<RaftIndex>,
}

/// The replicas that continue a group without its lost voters. All survivors must use the same
/// value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForcedVoters {
    pub lost: BTreeSet<NodeId>,
    /// From 1 to [`Self::MAX_SURVIVORS`] nodes, none of which is lost.
    pub survivors: BTreeSet<NodeId>,
}

/// Returns the voters according to the newest membership in a log.
pub fn stored_voters(log: &PartitionLog) -> BTreeSet<NodeId> {
    stored_voter_sets(log).into_iter().flatten().collect()
}

/// Like [`stored_voters`], as the sets of which a decision needs a majority each. There are several
/// while the voters change.
pub fn stored_voter_sets(log: &PartitionLog) -> Vec<BTreeSet<NodeId>> {
    let last = log.state().last;
    let newest = last.and_then(|last| log.newest_control(ControlKind::Membership, last.index));
    let membership = newest.or(log.recovered_applied().1);
    let membership = membership
        .and_then(|(_, bytes)| crate::protocol::type_config::decode_membership(&bytes).ok());
    let membership = membership.unwrap_or_default();
    let sets = membership.get_joint_config().iter();
    sets.map(|set| set.iter().copied().map(NodeId::new).collect())
        .collect()
}
