//! The replicas of all nodes, as they will be when the current and the planned moves have ended.

use std::collections::{BTreeMap, HashMap};

use quipu_model::{NodeId, PartitionKey};
use quipu_proto::internal::v1::{ReassignmentBegun, metadata_record::Record};

use super::{DiskReport, Observations, ReplicaReport};
use crate::{Assignment, MetadataImage, RegisteredNode};

/// The weight of an empty replica. Replicas without records are therefore spread by their number.
pub(super) const MIN_WEIGHT: u64 = 1 << 20;
/// The maximum number of replicas that a node copies at the same time.
pub(super) const MAX_JOINING: usize = 16;

pub(super) struct Layout<'a> {
    pub(super) image: &'a MetadataImage,
    pub(super) seen: &'a Observations,
    pub(super) nodes: BTreeMap<NodeId, NodeUse<'a>>,
    pub(super) partitions: Vec<Placed<'a>>,
}

pub(super) struct NodeUse<'a> {
    pub(super) known: &'a RegisteredNode,
    /// Whether the node has answered, and its state lets it take work.
    pub(super) is_available: bool,
    /// The sum of the weights of its replicas.
    pub(super) weight: u64,
    pub(super) disks: Vec<DiskReport>,
    pub(super) joining: usize,
    /// The partitions that had a replica here before the plan.
    pub(super) partitions: Vec<usize>,
}

pub(super) struct Placed<'a> {
    pub(super) key: PartitionKey,
    pub(super) assignment: &'a Assignment,
    pub(super) replicas: Vec<NodeId>,
    /// The size of the largest replica.
    pub(super) bytes: u64,
}

impl Placed<'_> {
    pub(super) fn weight(&self) -> u64 {
        self.bytes + MIN_WEIGHT
    }

    /// Returns whether the partition neither moves nor is planned to.
    pub(super) fn is_still(&self) -> bool {
        !self.assignment.is_moving() && *self.replicas == *self.assignment.replicas
    }

    /// Returns whether the partition may move for a better placement.
    pub(super) fn is_free(&self) -> bool {
        self.is_still() && !self.assignment.is_pinned
    }
}

impl NodeUse<'_> {
    /// Returns whether some disk stays within `percent` with `bytes` more.
    pub(super) fn has_room(&self, percent: u64, bytes: u64) -> bool {
        self.disks.is_empty() || self.disks.iter().any(|it| !it.exceeds(percent, bytes))
    }

    /// Counts a replica with the size that it will have. A new one goes to the emptiest disk.
    fn resize(&mut self, replica: Option<&ReplicaReport>, bytes: u64) {
        let disk = match replica {
            Some(replica) => self.disks.get_mut(replica.disk),
            None => self
                .disks
                .iter_mut()
                .max_by_key(|it| it.size_bytes.saturating_sub(it.used_bytes)),
        };
        if let Some(disk) = disk {
            disk.used_bytes = disk
                .used_bytes
                .saturating_sub(replica.map_or(0, |it| it.bytes))
                + bytes;
        }
    }
}

impl<'a> Layout<'a> {
    pub(super) fn new(image: &'a MetadataImage, seen: &'a Observations) -> Self {
        let nodes = image.nodes.iter().map(|(id, known)| {
            let report = seen.reports.get(id);
            let node = NodeUse {
                known,
                is_available: report.is_some() && image.takes_work(*id),
                weight: 0,
                disks: report.map(|it| it.disks.clone()).unwrap_or_default(),
                joining: 0,
                partitions: Vec::new(),
            };
            (*id, node)
        });
        let mut layout = Self {
            image,
            seen,
            nodes: nodes.collect(),
            partitions: Vec::new(),
        };
        // The state of queues follows its records.
        for (_, key, assignment) in image.partitions().filter(|it| !it.0.is_state_topic()) {
            layout.add(key, assignment);
        }
        layout
    }

    fn add(&mut self, key: PartitionKey, assignment: &'a Assignment) {
        let size = |node| self.seen.replica(node, key).map_or(0, |it| it.bytes);
        let placed = Placed {
            key,
            assignment,
            replicas: assignment.replicas.to_vec(),
            bytes: assignment.holders().map(size).max().unwrap_or(0),
        };
        for id in assignment.holders() {
            let Some(node) = self.nodes.get_mut(&id) else {
                continue;
            };
            if assignment.leaving.contains(&id) {
                node.resize(self.seen.replica(id, key), 0);
                continue;
            }
            node.weight += placed.weight();
            node.partitions.push(self.partitions.len());
            if assignment.joining.contains(&id) {
                node.joining += 1;
                node.resize(self.seen.replica(id, key), placed.bytes);
            }
        }
        self.partitions.push(placed);
    }

    /// Returns how many replicas of a partition, except that on `without`, share the rack of
    /// `node`.
    pub(super) fn crowd(&self, partition: usize, node: NodeId, without: Option<NodeId>) -> usize {
        let rack = |id: &NodeId| self.image.rack(*id);
        let Some(own) = rack(&node) else { return 0 };
        let others = self.partitions[partition].replicas.iter();
        others
            .filter(|it| Some(**it) != without && rack(it) == Some(own))
            .count()
    }

    /// Returns whether a node can take a replica and stay within `percent` of a disk.
    pub(super) fn accepts(&self, partition: usize, node: NodeId, percent: u64) -> bool {
        let (placed, target) = (&self.partitions[partition], &self.nodes[&node]);
        target.is_available
            && !placed.replicas.contains(&node)
            && !placed.assignment.holds(node)
            && target.has_room(percent, placed.bytes)
    }

    /// Returns the node for another replica: in the least crowded rack, and there the one that
    /// replaces `from`, or else the lightest.
    pub(super) fn best_target(
        &self,
        partition: usize,
        from: Option<NodeId>,
        percent: u64,
    ) -> Option<NodeId> {
        let able = self
            .nodes
            .iter()
            .filter(|it| self.accepts(partition, *it.0, percent));
        let heir = from.map(|it| self.image.heir(it));
        let best = able.min_by_key(|(id, node)| {
            (
                self.crowd(partition, **id, from),
                Some(**id) != heir,
                node.weight,
            )
        });
        best.map(|(id, _)| *id)
    }

    /// Replaces, adds or drops a replica.
    pub(super) fn transfer(&mut self, partition: usize, from: Option<NodeId>, to: Option<NodeId>) {
        let placed = &mut self.partitions[partition];
        let place = placed.replicas.iter().position(|it| Some(*it) == from);
        let end = placed.replicas.len();
        placed
            .replicas
            .splice(place.map_or(end..end, |at| at..at + 1), to);
        if let Some(node) = from.and_then(|it| self.nodes.get_mut(&it)) {
            node.weight -= placed.weight();
            node.resize(from.and_then(|it| self.seen.replica(it, placed.key)), 0);
        }
        if let Some(node) = to.and_then(|it| self.nodes.get_mut(&it)) {
            node.weight += placed.weight();
            node.resize(None, placed.bytes);
            node.joining += 1;
        }
    }

    /// Returns the load of the partitions that each available node should lead.
    pub(super) fn led_loads(&self, load: impl Fn(&Placed<'_>) -> u64) -> HashMap<NodeId, u64> {
        let available = self.nodes.iter().filter(|(_, node)| node.is_available);
        let mut loads: HashMap<_, _> = available.map(|(id, _)| (*id, 0)).collect();
        for placed in &self.partitions {
            if let Some(sum) = placed.replicas.first().and_then(|it| loads.get_mut(it)) {
                *sum += load(placed);
            }
        }
        loads
    }

    pub(super) fn into_moves(self) -> Vec<Record> {
        let changed = self
            .partitions
            .into_iter()
            .filter(|it| *it.replicas != *it.assignment.replicas);
        let moves = changed.map(|placed| {
            Record::ReassignmentBegun(ReassignmentBegun {
                pinned: None,
                topic_id: placed.key.topic.as_bytes().to_vec().into(),
                partition: placed.key.partition.get(),
                replicas: placed.replicas.iter().map(|node| node.get()).collect(),
            })
        });
        moves.collect()
    }
}
