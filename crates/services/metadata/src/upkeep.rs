//! Plans what the cluster does by itself. The plan is a pure function of the image and of what the
//! controller has observed, so a new controller continues the work of the last one.
//!
//! Each round does the most urgent kind of work: [`recover`] partitions without a majority,
//! [`heal`] missing replicas, or [`spread`] and [`balance`] leaders and replicas.

mod balance;
mod heal;
mod layout;
mod recover;
mod replacements;
mod spread;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use quipu_model::{NodeId, Offset, PartitionKey, Term, TimestampMs};
use quipu_proto::internal::v1::{NodeStateChanged, metadata_record::Record};
use quipu_replication::CopyLimit;

use self::layout::Layout;
use crate::{Assignment, MetadataImage, state_topics::with_state_topics};

/// What a node knows about the other nodes.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    pub now: TimestampMs,
    /// The voters of the cluster metadata.
    pub voters: BTreeSet<NodeId>,
    /// The nodes that have answered.
    pub reports: BTreeMap<NodeId, NodeReport>,
    /// The registered nodes that are unreachable, with the duration of their silence.
    pub silent: BTreeMap<NodeId, Duration>,
    /// The bytes per second that clients have produced and fetched in the last interval of the
    /// balance. `None` between the ends of two intervals.
    pub loads: Option<HashMap<PartitionKey, u64>>,
}

/// The disks and replicas of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeReport {
    pub disks: Vec<DiskReport>,
    pub replicas: HashMap<PartitionKey, ReplicaReport>,
    /// Whether its rate for catch-ups delays what it sends.
    pub is_throttled: bool,
    pub copy_limit: Option<CopyLimit>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct DiskReport {
    pub used_bytes: u64,
    /// 0 if it is not known.
    pub size_bytes: u64,
}

impl DiskReport {
    /// Returns whether the disk would be more than `percent` full with `bytes` more.
    fn exceeds(self, percent: u64, bytes: u64) -> bool {
        let used = u128::from(self.used_bytes) + u128::from(bytes);
        self.size_bytes > 0 && used * 100 > u128::from(self.size_bytes) * u128::from(percent)
    }
}

#[derive(Clone, Debug, Default)]
pub struct ReplicaReport {
    /// The index of its disk in [`NodeReport::disks`].
    pub disk: usize,
    pub bytes: u64,
    /// The bytes that clients have produced and fetched since the replica started.
    pub served_bytes: u64,
    /// The size of an unfinished copy beside the log.
    pub copied_bytes: u64,
    /// The first offset on the disk, if the node reports it.
    pub local_start_offset: Option<Offset>,
    pub end_offset: Offset,
    pub last_term: Term,
    pub can_vote: bool,
    /// Whether the replica is a leader that reaches a quorum.
    pub leads: bool,
    /// The voters that the replica knows, if it is intact but lacks entries to vote.
    pub abstains_among: BTreeSet<NodeId>,
    /// The voters that the replica knows, if its partition moves.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
}

impl Observations {
    pub fn replica(&self, node: NodeId, key: PartitionKey) -> Option<&ReplicaReport> {
        self.reports.get(&node)?.replicas.get(&key)
    }

    /// Returns whether a partition cannot continue without the nodes in `lost`. The assignment does
    /// not show the voters of a move, which can have changed its target several times.
    pub(crate) fn lacks_majority(
        &self,
        key: PartitionKey,
        assignment: &Assignment,
        lost: &BTreeSet<NodeId>,
    ) -> bool {
        if !assignment.is_moving() {
            return assignment.lacks_majority(lost);
        }
        let replicas: Vec<_> = assignment
            .holders()
            .filter_map(|it| self.replica(it, key))
            .collect();
        let voters = replicas.iter().filter(|it| it.can_vote);
        let mut sets = voters.flat_map(|it| &it.voter_sets).peekable();
        let may_lack = sets.peek().is_none()
            || sets.any(|set| 2 * set.intersection(lost).count() >= set.len());
        assignment.has_new_loss(lost) && may_lack && !replicas.iter().any(|it| it.leads)
    }
}

/// The next steps of the cluster.
#[derive(Clone, Debug, Default)]
pub struct UpkeepPlan {
    pub records: Vec<Record>,
    /// One line for each thing that the cluster does or waits for.
    pub notes: Vec<String>,
    /// The last term and the end of each survivor of the partitions that the records recover.
    pub survivors: HashMap<PartitionKey, Vec<(Term, Offset)>>,
}

impl UpkeepPlan {
    fn set_filling(&mut self, node: NodeId, filling: bool) {
        self.records
            .push(Record::NodeStateChanged(NodeStateChanged {
                node_id: node.get(),
                maintenance: None,
                filling: Some(filling),
            }));
    }
}

/// Plans the next steps. It starts a limited number of moves for each node, so the caller repeats
/// it as moves end.
pub fn plan_upkeep(image: &MetadataImage, seen: &Observations) -> UpkeepPlan {
    let mut plan = UpkeepPlan::default();
    recover::plan(image, seen, &mut plan);
    if !plan.records.is_empty() {
        return plan;
    }
    let mut layout = Layout::new(image, seen);
    let replaced = replacements::plan(image, seen, &mut plan);
    let is_whole = heal::plan(&mut layout, replaced, &mut plan);
    if is_whole && image.cluster_config.balances {
        spread::plan(&mut layout, &mut plan);
        balance::plan(&mut layout, &mut plan);
    }
    plan.records
        .extend(with_state_topics(image, layout.into_moves()));
    plan
}
