mod lifecycle;
mod placement;
mod replicas;
mod resilience;

use std::{collections::BTreeSet, time::Duration};

use proptest::{prelude::*, test_runner::RngSeed};
use quipu_model::{NodeId, PartitionKey};
use quipu_proto::internal::v1::{
    MetadataRecord, NodeRegistered, NodeRemoved, NodeStateChanged, PartitionAssignment,
    ReassignmentBegun, ReassignmentDone, TopicCreated, metadata_record::Record,
};
use quipu_proto::peer::v1::{Reassign, RegisterNode, change_request::Change};

use super::{DiskReport, NodeReport, Observations, ReplicaReport, UpkeepPlan, plan_upkeep};
use crate::{BrokerError, FEATURE_LEVEL, MetadataImage, decide::decide_avoiding};

const GIB: u64 = 1 << 30;

/// A cluster with one topic, in which each move ends at once.
struct World {
    image: MetadataImage,
    /// The size and the load of each partition.
    bytes: Vec<u64>,
    loads: Vec<u64>,
    disk_bytes: u64,
    silent: Vec<(u64, Duration)>,
    copied_bytes: u64,
}

impl World {
    /// Spreads three replicas of each partition over consecutive nodes.
    fn new(racks: &[&str], bytes: Vec<u64>) -> Self {
        let nodes = racks.len() as u64;
        let partitions = (0..bytes.len() as u64).map(|it| PartitionAssignment {
            pinned: false,
            replication_factor: 0,
            replicas: (0..3).map(|replica| (it + replica) % nodes + 1).collect(),
        });
        let topic = TopicCreated {
            name: "orders".to_owned(),
            topic_id: vec![7; 16].into(),
            partitions: partitions.collect(),
            ..TopicCreated::default()
        };
        let mut world = Self {
            image: MetadataImage::empty(&[]),
            loads: vec![0; bytes.len()],
            bytes,
            disk_bytes: 1 << 50,
            silent: Vec::new(),
            copied_bytes: 0,
        };
        (1..)
            .zip(racks)
            .for_each(|(node, rack)| world.join(node, rack));
        world.apply(Record::TopicCreated(topic));
        world
    }

    fn join(&mut self, node_id: u64, rack: &str) {
        self.apply(Record::Node(NodeRegistered {
            node_id,
            directory_id: vec![1; 16].into(),
            rack: rack.to_owned(),
            feature_level: FEATURE_LEVEL,
            ..NodeRegistered::default()
        }));
    }

    fn apply(&mut self, record: Record) {
        self.image
            .apply(MetadataRecord {
                record: Some(record),
            })
            .unwrap();
    }

    /// Makes a change as the controller does. The moves that it begins do not end.
    fn change(&mut self, change: Change) -> Result<(), BrokerError> {
        let down: Vec<_> = self.silent.iter().map(|it| NodeId::new(it.0)).collect();
        for record in decide_avoiding(&self.image, change, &down)? {
            self.apply(record);
        }
        self.assert_snapshot_is_complete();
        Ok(())
    }

    fn register(&mut self, node_id: u64, replaces: u64) -> Result<(), BrokerError> {
        self.change(Change::RegisterNode(RegisterNode {
            node_id,
            replaces,
            address: format!("host-{node_id}"),
            directory_id: vec![1; 16].into(),
            feature_level: FEATURE_LEVEL,
            ..RegisterNode::default()
        }))
    }

    fn reassign(&mut self, partition: u32, replicas: &[u64]) {
        let (name, replicas) = ("orders".to_owned(), replicas.to_vec());
        self.change(Change::Reassign(Reassign {
            name,
            partition,
            replicas,
        }))
        .unwrap();
    }

    fn silence(&mut self, nodes: &[u64]) {
        self.silent = nodes.iter().map(|it| (*it, Duration::ZERO)).collect();
    }

    /// Each state that a test reaches must also survive a snapshot.
    fn assert_snapshot_is_complete(&self) {
        let restored = MetadataImage::empty(&[])
            .with_snapshot(self.image.to_snapshot())
            .unwrap();
        assert_eq!(restored.topics().count(), self.image.topics().count());
        for topic in self.image.topics() {
            assert_eq!(restored.topic(&topic.name), Some(topic));
        }
        assert_eq!(restored.nodes, self.image.nodes);
        assert_eq!(restored.removed_nodes, self.image.removed_nodes);
        assert_eq!(restored.returnable_nodes, self.image.returnable_nodes);
    }

    fn plan(&self) -> UpkeepPlan {
        self.assert_snapshot_is_complete();
        plan_upkeep(&self.image, &self.observe())
    }

    fn observe(&self) -> Observations {
        let index = |key: PartitionKey| key.partition.get() as usize;
        let mut seen = Observations {
            silent: self
                .silent
                .iter()
                .map(|it| (NodeId::new(it.0), it.1))
                .collect(),
            loads: Some(
                self.image
                    .partitions()
                    .map(|it| (it.1, self.loads[index(it.1)]))
                    .collect(),
            ),
            ..Observations::default()
        };
        for node in self
            .image
            .nodes
            .keys()
            .filter(|it| !seen.silent.contains_key(it))
        {
            let held = self.image.partitions().filter(|it| it.2.holds(*node));
            let replicas = held.map(|(_, key, assignment)| {
                let voters = assignment
                    .holders()
                    .filter(|it| !assignment.joining.contains(it));
                let (up, down): (Vec<_>, Vec<_>) = voters.partition(|it| {
                    self.image.nodes.contains_key(it) && !seen.silent.contains_key(it)
                });

                (
                    key,
                    ReplicaReport {
                        bytes: self.bytes[index(key)],
                        can_vote: true,
                        leads: up.len() > down.len() && up[0] == *node,
                        ..ReplicaReport::default()
                    },
                )
            });
            let used_bytes = self.used(node.get());
            let size_bytes = self.disk_bytes;
            seen.reports.insert(
                *node,
                NodeReport {
                    disks: vec![DiskReport {
                        used_bytes,
                        size_bytes,
                    }],
                    replicas: replicas.collect(),
                    ..NodeReport::default()
                },
            );
        }
        seen
    }

    /// Carries out plans until one is empty. Returns its notes.
    fn settle(&mut self) -> String {
        for _ in 0..100 {
            let plan = self.plan();
            if plan.records.is_empty() {
                return plan.notes.join("; ");
            }
            for record in plan.records {
                let Record::ReassignmentBegun(begun) = record.clone() else {
                    self.apply(record);
                    continue;
                };
                let before = &self.replicas()[begun.partition as usize];
                let copies = begun
                    .replicas
                    .iter()
                    .filter(|it| !before.contains(it))
                    .count();
                self.copied_bytes += copies as u64 * self.bytes[begun.partition as usize];
                self.apply(record);
                self.apply(Record::ReassignmentDone(ReassignmentDone {
                    topic_id: begun.topic_id,
                    partition: begun.partition,
                    replicas: begun.replicas,
                    ..ReassignmentDone::default()
                }));
            }
        }
        panic!("the plans do not converge: {:?}", self.plan());
    }

    fn replicas(&self) -> Vec<Vec<u64>> {
        self.image
            .partitions()
            .map(|it| it.2.replicas.iter().map(|it| it.get()).collect())
            .collect()
    }

    fn used(&self, node: u64) -> u64 {
        let all = self.replicas().into_iter().zip(&self.bytes);
        all.filter(|it| it.0.contains(&node)).map(|it| it.1).sum()
    }
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

fn minutes(count: u64) -> Duration {
    Duration::from_secs(60 * count)
}

#[test]
fn a_rebuild_is_announced_only_if_a_node_can_take_the_replicas() {
    for (racks, is_announced) in [(&["a"; 3][..], false), (&["a"; 4], true)] {
        let mut world = World::new(racks, vec![GIB; 6]);
        world.silent = vec![(2, minutes(1))];
        let notes = world.settle();
        assert_eq!(notes.contains("are rebuilt in"), is_announced, "{notes}");
        assert_eq!(notes.contains("add a node"), !is_announced, "{notes}");
    }
}

#[test]
fn no_rebuild_is_announced_for_an_only_replica() {
    let mut world = World::new(&["a"; 3], vec![GIB; 6]);
    world.apply(Record::TopicCreated(TopicCreated {
        name: "single".to_owned(),
        topic_id: vec![8; 16].into(),
        partitions: vec![PartitionAssignment {
            pinned: false,
            replication_factor: 1,
            replicas: vec![2],
        }],
        ..TopicCreated::default()
    }));
    world.silent = vec![(2, minutes(1))];
    let notes = world.settle();
    assert!(
        notes.contains("no other node can take its replicas"),
        "{notes}"
    );
}

#[test]
fn replicas_are_rebuilt_after_the_delay_and_within_their_rack() {
    let mut world = World::new(&["a", "b", "c", "a", "b", "c"], vec![GIB; 60]);
    world.silent = vec![(2, minutes(14))];
    assert!(world.settle().contains("node 2 is silent"));
    assert_eq!(world.copied_bytes, 0);
    world.silent = vec![(2, minutes(15))];
    world.settle();
    assert_eq!(
        [world.used(2), world.used(5), world.copied_bytes],
        [0, 60 * GIB, 30 * GIB]
    );

    world.silent.clear();
    assert_eq!(world.settle(), "");
    assert_eq!(
        world.used(2),
        30 * GIB,
        "a node that returns is filled again"
    );
}

#[test]
fn healing_waits_for_maintenance_room_and_a_single_silent_node() {
    let held_back = |prepare: fn(&mut World), reason: &str| {
        let mut world = World::new(&[""; 5], vec![GIB; 20]);
        world.silent = vec![(2, minutes(60))];
        prepare(&mut world);
        let notes = world.settle();
        assert!(notes.contains(reason) && world.copied_bytes == 0, "{notes}");
    };
    held_back(
        |world| world.silent.push((4, minutes(1))),
        "healing is paused",
    );
    held_back(
        |world| world.disk_bytes = 15 * GIB,
        "no other node has room",
    );
    let start_maintenance = |world: &mut World| {
        world.apply(Record::NodeStateChanged(NodeStateChanged {
            node_id: 2,
            maintenance: Some(true),
            filling: None,
        }));
    };
    held_back(start_maintenance, "maintenance");
}

#[test]
fn move_to_a_dead_node_keeps_the_replica_that_was_leaving() {
    let mut world = World::new(&[""; 4], vec![GIB]);
    let begun = ReassignmentBegun {
        pinned: None,
        topic_id: vec![7; 16].into(),
        partition: 0,
        replicas: vec![4, 2, 3],
    };
    world.apply(Record::ReassignmentBegun(begun));
    world.silent = vec![(2, minutes(60))];
    world.settle();
    assert_eq!(world.replicas(), [[4, 1, 3]]);
}

#[test]
fn full_disk_gives_replicas_away() {
    let mut bytes = vec![GIB; 20];
    bytes[..3].fill(25 * GIB);
    let mut world = World::new(&[""; 5], bytes);
    world.disk_bytes = 100 * GIB;
    assert_eq!(world.used(3), 84 * GIB);
    world.settle();
    assert!((1..=5).all(|node| world.used(node) <= 75 * GIB));
    assert_eq!(world.copied_bytes, 25 * GIB);
}

#[test]
fn busy_leaders_are_spread_without_copies() {
    let mut world = World::new(&[""; 3], vec![GIB; 9]);
    (0..9).step_by(3).for_each(|it| world.loads[it] = 10 << 20);
    world.settle();
    let leaders: BTreeSet<_> = world.replicas().iter().step_by(3).map(|it| it[0]).collect();
    assert_eq!((leaders.len(), world.copied_bytes), (3, 0));
}

#[test]
fn only_partitions_without_a_majority_are_forced() {
    let mut world = World::new(&[""; 5], vec![GIB; 5]);
    for node_id in [4, 5] {
        world.apply(Record::NodeRemoved(NodeRemoved { node_id }));
    }
    world.silent = vec![(3, minutes(1))];
    assert!(
        world
            .settle()
            .contains("the recovery of 1 partition(s) waits")
    );
    world.silent.clear();
    assert_eq!(world.settle(), "");
    let forced: Vec<_> = world
        .image
        .partitions()
        .map(|it| it.2.forced_voters.is_some())
        .collect();
    assert_eq!(forced, [false, false, true, true, false]);
    assert!((1..=3).all(|node| world.used(node) == 5 * GIB));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn new_node_gets_its_share_and_the_cluster_then_stays_still(
        nodes in 3..7_usize,
        bytes in prop::collection::vec(1..4 * GIB, 60..100),
        loads in prop::collection::vec(0..20_u64 << 20, 100),
    ) {
        let share = 3 * bytes.iter().sum::<u64>() / (nodes as u64 + 1);
        let mut world = World::new(&vec![""; nodes], bytes);
        world.loads = loads;
        world.join(100, "");
        prop_assert_eq!(world.settle(), "");
        prop_assert!(world.used(100).abs_diff(share) <= share / 10);
        prop_assert_eq!(world.copied_bytes, world.used(100));
    }
}
