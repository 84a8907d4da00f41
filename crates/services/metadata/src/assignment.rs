//! The assignment of a partition to nodes, and its reassignment.

pub(crate) mod gaps;

use std::{collections::BTreeSet, sync::Arc};

use quipu_coordinator::RecoveredEnd;
use quipu_model::{NodeId, Offset, OffsetGaps, RaftIndex, Term, TimestampMs, Vote};
use quipu_proto::internal::v1::{self as stored, PartitionAssignment, ReassignmentDone, Refill};
use quipu_replication::{ForcedVoters, StableMembership};

/// The assignment of a partition to nodes.
#[derive(Clone, Debug, PartialEq)]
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
    /// The number of replicas that the partition should have. It has fewer after a loss of nodes.
    pub replication_factor: usize,
    /// Set if the partition has ever lost its majority for good.
    pub forced_voters: Option<Arc<ForcedVoters>>,
    /// The end of the log at the last such loss.
    pub recovered_end: Option<RecoveredEnd>,
    /// Set if the partition has taken records from the bucket at such a loss, or is taking them.
    pub refill: Option<Arc<Refill>>,
    /// The offsets that the partition has skipped after such losses, or given up in a salvage.
    pub gaps: OffsetGaps,
    /// The leaders since the last such loss have later terms than this one.
    pub skipped_term: Term,
    /// Whether an operator has chosen the replicas. They then move only if they must.
    pub is_pinned: bool,
}

// prost does not derive this for a message with a map.
impl Eq for Assignment {}

impl Assignment {
    /// Creates the assignment of a new partition.
    pub fn new(replicas: Box<[NodeId]>) -> Self {
        Self {
            initial_voters: replicas.clone(),
            replication_factor: replicas.len(),
            forced_voters: None,
            recovered_end: None,
            refill: None,
            gaps: OffsetGaps::default(),
            skipped_term: Term::default(),
            is_pinned: false,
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

    /// Returns the nodes that must have a replica at present.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().chain(&self.leaving).copied()
    }

    /// Returns whether a forced recovery has already given up the replica on a node.
    fn has_given_up(&self, node: NodeId) -> bool {
        self.forced_voters
            .as_ref()
            .is_some_and(|it| it.lost.contains(&node))
    }

    /// Returns whether `lost` has a replica that no forced recovery has given up yet.
    pub(crate) fn has_new_loss(&self, lost: &BTreeSet<NodeId>) -> bool {
        self.holders()
            .any(|it| lost.contains(&it) && !self.has_given_up(it))
    }

    /// Returns whether a partition that does not move lacks a majority without the nodes in `lost`.
    pub(crate) fn lacks_majority(&self, lost: &BTreeSet<NodeId>) -> bool {
        // After a recovery, each decision needs all survivors until a move has ended.
        if self.holders().any(|it| self.has_given_up(it)) {
            return self.has_new_loss(lost);
        }
        2 * self.replicas.iter().filter(|it| lost.contains(it)).count() >= self.replicas.len()
    }

    /// Lets the survivors replace the voters. Without survivors, starts again on `new_replica`.
    pub(crate) fn recover(
        &mut self,
        survivors: BTreeSet<NodeId>,
        new_replica: Option<NodeId>,
        removed: &BTreeSet<NodeId>,
    ) {
        if survivors.is_empty() {
            *self = Self {
                replication_factor: self.replication_factor,
                gaps: self.gaps.clone(),
                skipped_term: self.skipped_term,
                ..Self::new(new_replica.into_iter().collect())
            };
            return;
        }
        let lost = removed.clone();
        self.forced_voters = Some(Arc::new(ForcedVoters { lost, survivors }));
        // A replica without a log must not form the group anew.
        self.initial_voters = Box::default();
    }

    /// Starts a reassignment. The replication factor stays if the partition only loses replicas on
    /// `removed` nodes, or regains some.
    pub(crate) fn begin_reassignment(
        &mut self,
        replicas: Box<[NodeId]>,
        removed: &BTreeSet<NodeId>,
    ) {
        let left = self.replicas.iter().filter(|it| !removed.contains(it));
        if replicas.len() < left.count() || replicas.len() > self.replication_factor {
            self.replication_factor = replicas.len();
        }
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
        Self {
            is_pinned: assignment.pinned,
            replication_factor: assignment
                .replicas
                .len()
                .max(assignment.replication_factor as usize),
            ..Self::new(node_ids(&assignment.replicas))
        }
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

pub(crate) fn recovered_end(end: stored::RecoveredEnd) -> RecoveredEnd {
    RecoveredEnd {
        offset: Offset::new(end.offset),
        at: TimestampMs::new(end.time_ms),
    }
}

/// Converts numbers to node ids.
pub(crate) fn node_ids(ids: &[u64]) -> Box<[NodeId]> {
    ids.iter().map(|id| NodeId::new(*id)).collect()
}
