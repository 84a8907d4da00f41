use quipu_metadata::{METADATA_KEY, MetadataImage, NodeAddress};
use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{
        MetadataRecord, NodeDraining, NodeRegistered, PartitionAssignment, TopicCreated,
        metadata_record::Record,
    },
    peer::v1::{CheckNodeResponse, LedPartitions},
    v1::{HealthProblem, ProblemKind},
};

use super::{NoReport, Report};

const ORDERS: [u8; 16] = [7; 16];

/// Creates an image with nodes 1 to 3 and the topic "orders", which has three partitions with
/// replicas on all nodes.
fn image() -> MetadataImage {
    let mut image = MetadataImage::empty(&[1, 2, 3].map(NodeId::new));
    let nodes = (1..=3).map(|node_id| {
        Record::Node(NodeRegistered {
            grpc_listeners: [].into(),
            kafka_listeners: [].into(),
            replaces: 0,
            feature_level: 1,
            node_id,
            address: format!("host-{node_id}:9093"),
            directory_id: vec![1; 16].into(),
            rack: String::new(),
            kafka_address: String::new(),
        })
    });
    let replicas = vec![1, 2, 3];
    let orders = Record::TopicCreated(TopicCreated {
        name: "orders".to_owned(),
        topic_id: ORDERS.to_vec().into(),
        partitions: vec![
            PartitionAssignment {
                pinned: false,
                replication_factor: 0,
                replicas
            };
            3
        ],
        ..TopicCreated::default()
    });
    for record in nodes.chain([orders]) {
        let record = Some(record);
        image.apply(MetadataRecord { record }).unwrap();
    }
    image
}

/// Creates reports without problems. Node 1 leads the metadata, and each node leads one partition
/// of "orders".
fn reports() -> Vec<(NodeAddress, Report)> {
    let report = |node_id: u64| {
        let mut led = vec![LedPartitions {
            voter_sets: Vec::new(),
            topic_id: ORDERS.to_vec().into(),
            partitions: vec![node_id as u32 - 1],
        }];
        if node_id == 1 {
            led.push(LedPartitions {
                voter_sets: Vec::new(),
                topic_id: METADATA_KEY.topic.as_bytes().to_vec().into(),
                partitions: vec![0],
            });
        }
        let member = NodeAddress {
            id: NodeId::new(node_id),
            address: format!("host-{node_id}:9093"),
        };
        let problems = Vec::new();
        let report = CheckNodeResponse {
            node_id,
            problems,
            led,
        };
        (member, Ok(report))
    };
    (1..=3).map(report).collect()
}

/// Returns the problems as a client receives them.
fn find_problems(image: &MetadataImage, reports: Vec<(NodeAddress, Report)>) -> Vec<HealthProblem> {
    let problems = super::find_problems(image, &[1, 2, 3].map(NodeId::new), reports);
    problems.into_iter().map(Into::into).collect()
}

fn kinds(problems: &[HealthProblem]) -> Vec<(ProblemKind, u64, &[u32])> {
    let problems = problems.iter();
    problems
        .map(|problem| (problem.kind(), problem.node, &problem.partitions[..]))
        .collect()
}

#[test]
fn cluster_with_all_partitions_led_is_healthy() {
    assert_eq!(find_problems(&image(), reports()), []);
}

#[test]
fn partition_without_leader_is_reported() {
    let mut reports = reports();
    reports[2].1.as_mut().unwrap().led.clear();
    let problems = find_problems(&image(), reports);
    assert_eq!(kinds(&problems), [(ProblemKind::NoLeader, 0, &[2][..])]);
}

#[test]
fn unreachable_nodes_are_reported_once() {
    let mut reports = reports();
    let behind = HealthProblem {
        kind: ProblemKind::ReplicaBehind.into(),
        node: 3,
        topic: "orders".to_owned(),
        partitions: vec![0],
        message: "behind".to_owned(),
        waits_for: Vec::new(),
    };
    reports[0].1.as_mut().unwrap().problems.push(behind);
    let refused = "connection refused (os error 111)";
    reports[1].1 = Err(NoReport::Unreachable(refused.to_owned()));
    reports[2].1 = Err(NoReport::Unreachable(refused.to_owned()));
    let problems = find_problems(&image(), reports);
    assert_eq!(
        problems[0].message,
        "node 2 is unreachable (host-2:9093): connection refused; start it, or restore the network"
    );
    assert_eq!(problems[2].waits_for, [2, 3]);
    assert_eq!(
        kinds(&problems),
        [
            (ProblemKind::NodeUnreachable, 2, &[][..]),
            (ProblemKind::NodeUnreachable, 3, &[]),
            (ProblemKind::NoLeader, 0, &[1, 2]),
        ]
    );
    let lost = &problems[2].message;
    assert!(
        lost.contains("node 2 (host-2:9093) and node 3 (host-3:9093)"),
        "{lost}"
    );
}

#[test]
fn unreachable_node_is_also_reported_as_rejected() {
    let mut reports = reports();
    let rejected = HealthProblem {
        kind: ProblemKind::NodeRejected.into(),
        node: 3,
        message: "node 3 was started on an older copy".to_owned(),
        ..HealthProblem::default()
    };
    reports[0].1.as_mut().unwrap().problems.push(rejected);
    reports[1].1 = Err(NoReport::Unreachable("connection refused".to_owned()));
    reports[2].1 = Err(NoReport::Unreachable("connection refused".to_owned()));
    let problems = find_problems(&image(), reports);
    let rejected = problems
        .iter()
        .find(|problem| problem.node == 3 && problem.message.contains("an older copy"));
    assert!(rejected.is_some(), "{problems:?}");
    let lost = &problems.last().unwrap().message;
    assert!(lost.contains("start node 2 (host-2:9093), or"), "{lost}");
}

#[test]
fn problems_of_members_are_included() {
    let mut reports = reports();
    let full = HealthProblem {
        kind: ProblemKind::NodeDiskFull.into(),
        node: 2,
        message: "no room".to_owned(),
        ..HealthProblem::default()
    };
    reports[1].1.as_mut().unwrap().problems.push(full.clone());
    assert_eq!(find_problems(&image(), reports), [full]);
}

#[test]
fn draining_node_is_reported() {
    let mut image = image();
    let record = Some(Record::NodeDraining(NodeDraining { node_id: 3 }));
    image.apply(MetadataRecord { record }).unwrap();
    let problems = find_problems(&image, reports());
    assert_eq!(kinds(&problems), [(ProblemKind::NodeDraining, 3, &[][..])]);
}

#[test]
fn rejoin_ends_the_advice_to_rejoin() {
    let mut image = image();
    let rejoined = Record::Node(NodeRegistered {
        node_id: 1003,
        replaces: 3,
        feature_level: 1,
        directory_id: vec![2; 16].into(),
        ..NodeRegistered::default()
    });
    let mut reports = reports();
    reports[0].1.as_mut().unwrap().problems.push(HealthProblem {
        kind: ProblemKind::NodeRejected.into(),
        node: 3,
        ..HealthProblem::default()
    });
    reports[2].1 = Err(NoReport::Displaced(1003));
    let before_registration = find_problems(&image, reports.clone());
    assert!(
        before_registration
            .iter()
            .all(|it| it.kind() != ProblemKind::NodeRejected)
    );
    let record = Some(rejoined);
    image.apply(MetadataRecord { record }).unwrap();
    reports[2].1 = Err(NoReport::Unreachable("connection refused".to_owned()));
    let problems = find_problems(&image, reports);
    let kinds: Vec<_> = problems.iter().map(HealthProblem::kind).collect();
    assert_eq!(kinds, [ProblemKind::NodeUnreachable, ProblemKind::NoLeader]);
}

#[test]
fn an_unconfirmed_single_replica_is_a_problem() {
    let mut image = image();
    let nodes = (1..=3).map(|node_id| {
        Record::Node(NodeRegistered {
            node_id,
            feature_level: quipu_metadata::FEATURE_LEVEL,
            directory_id: vec![1; 16].into(),
            ..NodeRegistered::default()
        })
    });
    let shrunk = Record::ReassignmentBegun(quipu_proto::internal::v1::ReassignmentBegun {
        topic_id: ORDERS.to_vec().into(),
        partition: 1,
        replicas: vec![2],
        pinned: None,
    });
    for record in nodes.chain([shrunk]) {
        let record = Some(record);
        image.apply(MetadataRecord { record }).unwrap();
    }
    let problems = find_problems(&image, reports());
    let expected = (ProblemKind::TooFewReplicas, 0, &[1][..]);
    assert_eq!(kinds(&problems), [expected]);
    assert!(problems[0].message.contains("topic alter orders"));
}
