use std::collections::BTreeSet;

use proptest::prelude::*;
use quipu_model::NodeId;
use quipu_proto::internal::v1::{
    MetadataRecord, NodeDraining, NodeRegistered, PartitionAssignment, ReassignmentBegun,
    ReassignmentDone, TopicCreated, metadata_record::Record,
};

use super::{Move, plan_moves};
use crate::MetadataImage;

fn apply_record(image: &mut MetadataImage, record: Record) {
    let record = Some(record);
    image.apply(MetadataRecord { record }).unwrap();
}

/// Creates an image. `racks` contains the rack of each node, starting with node 1, and `topics` the
/// replicas of each partition.
fn image(racks: &[&str], topics: &[Vec<Vec<u64>>]) -> MetadataImage {
    let mut image = MetadataImage::empty(&[NodeId::new(1)]);
    for (node_id, rack) in (1..).zip(racks) {
        let node = NodeRegistered {
            grpc_listeners: [].into(),
            kafka_listeners: [].into(),
            replaces: 0,
            feature_level: 1,
            node_id,
            address: "localhost:9093".to_owned(),
            directory_id: vec![1; 16].into(),
            rack: (*rack).to_owned(),
            kafka_address: String::new(),
        };
        apply_record(&mut image, Record::Node(node));
    }
    for (number, partitions) in (1..).zip(topics) {
        let partitions = partitions.iter().cloned();
        let created = TopicCreated {
            name: format!("t{number}"),
            topic_id: vec![number; 16].into(),
            partitions: partitions
                .map(|replicas| PartitionAssignment {
                    pinned: false,
                    replication_factor: 0,
                    replicas,
                })
                .collect(),
            ..TopicCreated::default()
        };
        apply_record(&mut image, Record::TopicCreated(created));
    }
    image
}

fn plan(image: &MetadataImage) -> Vec<Move> {
    plan_moves(image, false)
}

/// Applies and finishes all planned moves.
fn apply_moves(image: &mut MetadataImage, moves: &[Move]) {
    for planned in moves {
        let topic_id = bytes::Bytes::from(planned.key.topic.as_bytes().to_vec());
        let partition = planned.key.partition.get();
        let replicas: Vec<_> = planned.to.iter().map(|node| node.get()).collect();
        let begun = ReassignmentBegun {
            pinned: None,
            topic_id: topic_id.clone(),
            partition,
            replicas: replicas.clone(),
        };
        let done = ReassignmentDone {
            topic_id,
            partition,
            replicas,
            ..ReassignmentDone::default()
        };
        apply_record(image, Record::ReassignmentBegun(begun));
        apply_record(image, Record::ReassignmentDone(done));
    }
}

/// Returns the replicas of all partitions, by topic.
fn placed(image: &MetadataImage) -> Vec<Vec<Vec<u64>>> {
    let mut topics: Vec<_> = image
        .topics()
        .filter(|topic| !topic.is_cluster_metadata())
        .collect();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let partitions = topics.iter().map(|topic| topic.assignments.iter());
    partitions
        .map(|all| {
            let replicas = all.map(|one| one.replicas.iter().map(|node| node.get()).collect());
            replicas.collect()
        })
        .collect()
}

/// Counts how often each of the nodes 1 to `nodes` occurs in `held`.
fn count(nodes: usize, held: impl Iterator<Item = u64>) -> Vec<usize> {
    let mut counts = vec![0; nodes];
    for node in held {
        counts[node as usize - 1] += 1;
    }
    counts
}

fn replicas_on(nodes: usize, topics: &[Vec<Vec<u64>>]) -> Vec<usize> {
    count(nodes, topics.iter().flatten().flatten().copied())
}

fn led_by(nodes: usize, topics: &[Vec<Vec<u64>>]) -> Vec<usize> {
    count(nodes, topics.iter().flatten().map(|replicas| replicas[0]))
}

fn is_even(counts: &[usize]) -> bool {
    counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1
}

/// Returns the minimum number of moves after which no node has two more than another.
fn fewest_moves(mut counts: Vec<usize>) -> usize {
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let total: usize = counts.iter().sum();
    let (each, more) = (total / counts.len(), total % counts.len());
    let wanted = (0..).map(|place| each + usize::from(place < more));
    let surplus = counts.iter().zip(wanted);
    surplus
        .map(|(has, wanted)| has.saturating_sub(wanted))
        .sum()
}

/// Generates topics whose partitions have `factor` replicas on random nodes.
fn topics(nodes: usize, factor: usize) -> impl Strategy<Value = Vec<Vec<Vec<u64>>>> {
    let ids: Vec<u64> = (1..=nodes as u64).collect();
    let replicas = Just(ids).prop_shuffle().prop_map(move |mut ids| {
        ids.truncate(factor);
        ids
    });
    prop::collection::vec(prop::collection::vec(replicas, 1..12), 1..6)
}

/// Returns the rack of each node, for racks "a", "b", … with the same number of nodes.
fn racks(racks: usize, nodes_each: usize) -> Vec<&'static str> {
    let names = ["a", "b", "c", "d", "e"];
    (0..racks * nodes_each)
        .map(|node| names[node % racks])
        .collect()
}

fn cluster() -> impl Strategy<Value = (usize, usize, Vec<Vec<Vec<u64>>>)> {
    (1usize..8, 1usize..4).prop_flat_map(|(nodes, factor)| {
        let factor = factor.min(nodes);
        (Just(nodes), Just(factor), topics(nodes, factor))
    })
}

fn cluster_with_racks() -> impl Strategy<Value = (Vec<&'static str>, Vec<Vec<Vec<u64>>>)> {
    (3usize..6, 1usize..3, 1usize..4).prop_flat_map(|(count, nodes_each, factor)| {
        let racks = racks(count, nodes_each);
        let topics = topics(racks.len(), factor);
        (Just(racks), topics)
    })
}

proptest! {
    #[test]
    fn balances_replicas_and_leaders_with_fewest_moves((nodes, factor, topics) in cluster()) {
        let mut image = image(&vec![""; nodes], &topics);
        let moves = plan(&image);
        apply_moves(&mut image, &moves);
        let after = placed(&image);
        for replicas in after.iter().flatten() {
            let distinct: BTreeSet<_> = replicas.iter().collect();
            prop_assert_eq!((replicas.len(), distinct.len()), (factor, factor));
        }
        prop_assert!(is_even(&replicas_on(nodes, &after)), "{:?}", after);
        prop_assert!(is_even(&led_by(nodes, &after)), "{:?}", after);
        let moved: usize = moves.iter().map(Move::copies).sum();
        prop_assert_eq!(moved, fewest_moves(replicas_on(nodes, &topics)));
        prop_assert_eq!(plan(&image), vec![]);
    }

    #[test]
    fn replicas_are_in_different_racks((racks, topics) in cluster_with_racks()) {
        let mut image = image(&racks, &topics);
        let moves = plan(&image);
        apply_moves(&mut image, &moves);
        let after = placed(&image);
        for replicas in after.iter().flatten() {
            let used: BTreeSet<_> = replicas.iter().map(|node| racks[*node as usize - 1]).collect();
            prop_assert_eq!(used.len(), replicas.len(), "{:?}", replicas);
        }
        prop_assert!(is_even(&replicas_on(racks.len(), &after)), "{:?}", after);
        prop_assert!(is_even(&led_by(racks.len(), &after)), "{:?}", after);
        prop_assert_eq!(plan(&image), vec![]);
    }

    #[test]
    fn leaders_only_plan_moves_no_replica((nodes, _, topics) in cluster()) {
        let moves = plan_moves(&image(&vec![""; nodes], &topics), true);
        prop_assert!(moves.iter().all(|planned| planned.copies() == 0 && planned.changes_leader()));
    }
}

#[test]
fn leaders_of_each_topic_are_balanced() {
    // The leaders of both topics together are balanced, but each topic is led by few nodes.
    let orders = vec![vec![1, 2, 3]; 6];
    let others = [2, 3]
        .map(|first| vec![vec![first, 1, 5 - first]; 6])
        .concat();
    let mut image = image(&["", "", ""], &[orders, others]);
    let moves = plan(&image);
    apply_moves(&mut image, &moves);
    let after = placed(&image);
    assert_eq!(led_by(3, &after[..1]), [2, 2, 2]);
    assert_eq!(led_by(3, &after[1..]), [4, 4, 4]);
}

#[test]
fn a_new_node_gets_its_share() {
    let topics = vec![vec![
        vec![1, 2, 3],
        vec![2, 3, 1],
        vec![3, 1, 2],
        vec![1, 3, 2],
    ]];
    let mut image = image(&["", "", "", ""], &topics);
    let moves = plan(&image);
    assert_eq!(moves.len(), 3);
    apply_moves(&mut image, &moves);
    assert_eq!(replicas_on(4, &placed(&image)), [3, 3, 3, 3]);
    assert_eq!(led_by(4, &placed(&image)), [1, 1, 1, 1]);
}

#[test]
fn draining_node_gets_no_replicas() {
    let topics = vec![vec![vec![1], vec![1], vec![1], vec![2]]];
    let mut image = image(&["", "", ""], &topics);
    apply_record(
        &mut image,
        Record::NodeDraining(NodeDraining { node_id: 3 }),
    );
    let moves = plan(&image);
    apply_moves(&mut image, &moves);
    assert_eq!(replicas_on(3, &placed(&image)), [2, 2, 0]);
}
