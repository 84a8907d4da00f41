//! The assignment of a partition to nodes, and its reassignment.

use quipu_model::{NodeId, RaftIndex, Term, Vote};
use quipu_proto::internal::v1::{PartitionAssignment, ReassignmentDone};
use quipu_replication::StableMembership;

/// The assignment of a partition to nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The assigned replicas. The first is the preferred leader.
    pub replicas: Box<[NodeId]>,
    /// The replicas that the current reassignment removes. They stay until it is finished.
    pub leaving: Box<[NodeId]>,
    /// The replicas that the current reassignment adds.
    pub joining: Box<[NodeId]>,
    /// The initial voters of the group. Empty after the first reassignment. Until then, no initial
    /// voter deletes its replica, so a node without a log is new and may start as an initial voter.
    /// After a reassignment, such a node may have deleted its log, and must not vote as if it were
    /// new.
    pub initial_voters: Box<[NodeId]>,
    /// The stable membership after the last reassignment. A node that returns without its log
    /// starts from it.
    pub stable_membership: Option<StableMembership>,
}

impl Assignment {
    /// Creates the assignment of a new partition.
    pub fn new(replicas: Box<[NodeId]>) -> Self {
        Self {
            initial_voters: replicas.clone(),
            replicas,
            leaving: Box::default(),
            joining: Box::default(),
            stable_membership: None,
        }
    }

    /// Returns whether a node must have a replica at present.
    pub fn holds(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.leaving.contains(&node)
    }

    /// Returns whether a reassignment is in progress.
    pub fn is_moving(&self) -> bool {
        !self.leaving.is_empty() || !self.joining.is_empty()
    }

    /// Starts a reassignment.
    pub(crate) fn begin_reassignment(&mut self, replicas: Box<[NodeId]>) {
        let holders = self.replicas.iter().chain(&*self.leaving);
        let (mut leaving, mut held) = (Vec::new(), Vec::new());
        for node in holders.copied() {
            // A node that an unfinished reassignment was adding counts as leaving too. It holds no
            // data that must be kept, but it may already be a member of the group.
            held.push(node);
            if !replicas.contains(&node) {
                leaving.push(node);
            }
        }
        let joins = |node: &NodeId| !held.contains(node) || self.joining.contains(node);
        self.joining = replicas.iter().copied().filter(joins).collect();
        self.leaving = leaving.into();
        self.replicas = replicas;
    }

    /// Finishes the reassignment to `replicas`. Returns `false` if the target has changed since, or
    /// if a later stable membership is known.
    pub(crate) fn end_reassignment(
        &mut self,
        replicas: &[NodeId],
        stable_membership: Option<StableMembership>,
    ) -> bool {
        let index = |stable_membership: Option<StableMembership>| {
            stable_membership.map(|stable_membership| stable_membership.index)
        };
        let ends = *self.replicas == *replicas
            && index(stable_membership) >= index(self.stable_membership);
        if ends {
            self.leaving = Box::default();
            self.joining = Box::default();
            self.initial_voters = Box::default();
            self.stable_membership = stable_membership;
        }
        ends
    }
}

impl From<&PartitionAssignment> for Assignment {
    fn from(assignment: &PartitionAssignment) -> Self {
        Self::new(node_ids(&assignment.replicas))
    }
}

/// Returns the stable membership after a reassignment, if the record contains it.
pub(crate) fn stable_membership(done: &ReassignmentDone) -> Option<StableMembership> {
    (done.term > 0).then(|| StableMembership {
        leader: Vote {
            term: Term::new(done.term),
            node: NodeId::new(done.leader),
            committed: true,
        },
        index: RaftIndex::new(done.index),
    })
}

/// Converts numbers to node ids.
pub(crate) fn node_ids(ids: &[u64]) -> Box<[NodeId]> {
    ids.iter().map(|id| NodeId::new(*id)).collect()
}
