//! Estimates from the reports of the nodes what replicas still have to copy.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quipu_metadata::{MetadataImage, NodeState, Observations, ReplicaReport};
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::CopyLimit;

use super::{CatchUpKind, Limit};

/// The work of one node.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The bytes that remain of each partition.
    pub(super) partitions: HashMap<PartitionKey, u64>,
    /// The limit of the partition with the most bytes among those whose copy runs.
    limit: Option<(u64, Limit)>,
}

impl Backlog {
    pub(super) fn limit(&self) -> Option<Limit> {
        self.limit.map(|it| it.1)
    }

    pub(super) fn add(&mut self, key: PartitionKey, bytes: u64, limit: Option<Limit>) {
        if bytes > 0 {
            *self.partitions.entry(key).or_default() += bytes;
            self.limit = self.limit.max(limit.map(|it| (bytes, it)));
        }
    }
}

pub(super) type Backlogs = BTreeMap<(NodeId, CatchUpKind), Backlog>;

/// Leaves out the partitions without a leader, and the replicas of nodes without a report.
pub(super) fn backlogs(image: &MetadataImage, seen: &Observations) -> Backlogs {
    let (mut all, unstarted) = (Backlogs::new(), ReplicaReport::default());
    let emptied = emptied_nodes(image, seen);
    for (_, key, assignment) in image.partitions() {
        let mut replicas = assignment
            .holders()
            .filter_map(|it| Some((it, seen.replica(it, key)?)));
        let Some((sender, leader)) = replicas.find(|it| it.1.leads) else {
            continue;
        };
        let emptied_of = |node: &NodeId| Some((*node, *emptied.get(node)?));
        let replaced = assignment.leaving.iter().find_map(emptied_of);
        for node in assignment.replicas.iter().copied() {
            if let Some(waiting) = emptied_of(&node) {
                all.entry(waiting).or_default().add(key, leader.bytes, None);
                continue;
            }
            let follower = seen.replica(node, key).unwrap_or(&unstarted);
            if seen.reports.contains_key(&node)
                && let Some(bytes) = lacking_bytes(leader, follower).filter(|_| !follower.leads)
            {
                let owner = replaced.filter(|_| assignment.joining.contains(&node));
                let backlog = all.entry(owner.unwrap_or((node, CatchUpKind::CatchUp)));
                backlog
                    .or_default()
                    .add(key, bytes, limit(seen, sender, node));
            }
        }
    }
    all
}

/// Returns whether no report names a leader of the partition, so that its backlogs are unknown.
pub(super) fn is_unknown(image: &MetadataImage, seen: &Observations, key: PartitionKey) -> bool {
    let leads = |node| seen.replica(node, key).is_some_and(|it| it.leads);
    let assignment = image.assignment(key);
    assignment.is_some_and(|it| !it.holders().any(leads))
}

/// Returns the nodes whose replicas all move to other nodes.
fn emptied_nodes(image: &MetadataImage, seen: &Observations) -> BTreeMap<NodeId, CatchUpKind> {
    let leaving: BTreeSet<_> = image.partitions().flat_map(|it| &it.2.leaving).collect();
    let kind = |node: &NodeId| match image.node_state(*node)? {
        NodeState::Draining => Some(CatchUpKind::Drain),
        _ if seen.silent.contains_key(node) && leaving.contains(node) => Some(CatchUpKind::Rebuild),
        _ => None,
    };
    let nodes = image.nodes.keys();
    nodes.filter_map(|it| Some((*it, kind(it)?))).collect()
}

fn limit(seen: &Observations, sender: NodeId, receiver: NodeId) -> Option<Limit> {
    let is_throttled = seen.reports.get(&sender)?.is_throttled;
    match seen.reports.get(&receiver)?.copy_limit {
        Some(CopyLimit::Disk) => Some(Limit::Disk),
        Some(CopyLimit::Producers) => Some(Limit::Producers),
        Some(CopyLimit::Source) | None if is_throttled => Some(Limit::Rate),
        Some(CopyLimit::Source) => Some(Limit::Source),
        None => None,
    }
}

/// Assumes that all offsets of the leader have the same size.
fn lacking_bytes(leader: &ReplicaReport, follower: &ReplicaReport) -> Option<u64> {
    let end = leader.end_offset.get();
    let stored = end.saturating_sub(leader.local_start_offset?.get());
    let lacking = end.saturating_sub(follower.end_offset.get()).min(stored);
    let bytes = leader.bytes as f64 * lacking as f64 / stored.max(1) as f64;
    Some((bytes as u64).saturating_sub(follower.copied_bytes))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quipu_metadata::NodeReport;
    use quipu_model::{Offset, PartitionId, TopicId};
    use quipu_proto::internal::v1::{
        MetadataRecord, NodeDraining, NodeRegistered, PartitionAssignment, ReassignmentBegun,
        TopicCreated, metadata_record::Record,
    };

    use super::{CatchUpKind::*, *};

    /// Returns four nodes with three partitions on the nodes 1 and 2. The first one moves from node
    /// 2 to node 3.
    fn image(further: Option<Record>) -> MetadataImage {
        let nodes = (1..=4).map(|node_id| {
            Record::Node(NodeRegistered {
                node_id,
                directory_id: vec![node_id as u8; 16].into(),
                ..NodeRegistered::default()
            })
        });
        let assignment = PartitionAssignment {
            replicas: vec![1, 2],
            ..PartitionAssignment::default()
        };
        let topic = Record::TopicCreated(TopicCreated {
            name: "orders".to_owned(),
            topic_id: vec![7; 16].into(),
            partitions: vec![assignment; 3],
            ..TopicCreated::default()
        });
        let moved = Record::ReassignmentBegun(ReassignmentBegun {
            topic_id: vec![7; 16].into(),
            replicas: vec![1, 3],
            ..ReassignmentBegun::default()
        });
        let mut image = MetadataImage::empty(&[NodeId::new(1)]);
        for record in nodes.chain([topic, moved]).chain(further).map(Some) {
            image.apply(MetadataRecord { record }).unwrap();
        }
        image
    }

    /// Returns a report in which each partition has this many records of one byte.
    fn report(records: u64, leads: bool) -> NodeReport {
        let replica = |number| {
            let (topic, partition) = (TopicId::from_bytes([7; 16]), PartitionId::new(number));
            let report = ReplicaReport {
                bytes: records,
                local_start_offset: Some(Offset::ZERO),
                end_offset: Offset::new(records),
                leads,
                ..ReplicaReport::default()
            };
            (PartitionKey { topic, partition }, report)
        };
        NodeReport {
            replicas: (0..3).map(replica).collect(),
            is_throttled: leads,
            ..NodeReport::default()
        }
    }

    #[test]
    fn a_drain_and_a_rebuild_include_the_moves_that_have_not_begun() {
        let sums = |image: &MetadataImage, seen: &Observations| {
            let sum = |it: &Backlog| it.partitions.values().sum::<u64>();
            let all = backlogs(image, seen).into_iter();
            Vec::from_iter(all.map(|((node, kind), it)| (node.get(), kind, sum(&it), it.limit())))
        };
        let mut seen = Observations::default();
        for (node, records) in [(1, 1000), (2, 990), (3, 400)] {
            seen.reports
                .insert(NodeId::new(node), report(records, node == 1));
        }
        let (rate, draining) = (
            Some(Limit::Rate),
            Record::NodeDraining(NodeDraining { node_id: 2 }),
        );
        assert_eq!(
            sums(&image(None), &seen),
            [(2, CatchUp, 20, rate), (3, CatchUp, 600, rate)]
        );
        assert_eq!(
            sums(&image(Some(draining)), &seen),
            [(2, Drain, 2600, rate)]
        );
        seen.reports.remove(&NodeId::new(2));
        seen.silent.insert(NodeId::new(2), Duration::from_secs(900));
        assert_eq!(sums(&image(None), &seen), [(2, Rebuild, 2600, rate)]);
    }

    #[test]
    fn a_follower_lacks_the_retained_records_that_it_has_not_copied() {
        let leader = |start: Option<u64>| ReplicaReport {
            bytes: 1000,
            local_start_offset: start.map(Offset::new),
            end_offset: Offset::new(200),
            ..ReplicaReport::default()
        };
        for (end, copied_bytes, lacking) in [
            (0, 0, 1000),
            (150, 0, 500),
            (150, 300, 200),
            (150, 600, 0),
            (210, 0, 0),
        ] {
            let follower = ReplicaReport {
                end_offset: Offset::new(end),
                copied_bytes,
                ..ReplicaReport::default()
            };
            assert_eq!(lacking_bytes(&leader(Some(100)), &follower), Some(lacking));
            assert_eq!(lacking_bytes(&leader(None), &follower), None);
        }
    }
}
