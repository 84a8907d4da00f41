mod mirrors;
mod rules;

use quipu_model::{NodeId, TopicId};
use quipu_proto::{
    internal::v1::{MetadataRecord, NodeDraining, NodeRegistered, metadata_record::Record},
    peer::v1::{
        AddPartitions, AlterTopic, CreateTopic, DeleteTopic, DrainNode, FinishReassignment,
        PartitionPlacement, Reassign, RegisterNode, RemoveNode, ReserveProducerIds,
        change_request::Change,
    },
};

use super::{create_topic, decide};
use crate::{FEATURE_LEVEL, FLOOR_LEVEL, MetadataImage, error::Reason};

fn register(node_id: u64, directory: u8) -> Change {
    Change::RegisterNode(RegisterNode {
        grpc_listeners: [].into(),
        kafka_listeners: [].into(),
        replaces: 0,
        feature_level: FLOOR_LEVEL,
        first_user: None,
        node_id,
        address: format!("host{node_id}:9093"),
        directory_id: vec![directory; 16].into(),
        rack: String::new(),
        kafka_address: String::new(),
    })
}

fn new_topic(name: &str, partitions: u32, replication_factor: u32) -> CreateTopic {
    CreateTopic {
        name: name.to_owned(),
        partitions,
        replication_factor,
        ..CreateTopic::default()
    }
}

fn apply_records(image: &mut MetadataImage, records: Vec<Record>) {
    for record in records {
        let record = Some(record);
        image.apply(MetadataRecord { record }).unwrap();
    }
}

fn apply_change(image: &mut MetadataImage, change: Change) {
    let records = decide(image, change).unwrap();
    apply_records(image, records);
}

/// Creates a cluster with nodes 1 to `nodes` and the topic "orders", which has two partitions with
/// up to three replicas.
fn cluster(nodes: u64) -> MetadataImage {
    let mut image = MetadataImage::empty(&[NodeId::new(1)]);
    for node in 1..=nodes {
        apply_change(&mut image, register(node, node as u8));
    }
    let factor = nodes.min(3) as u32;
    let topic = new_topic("orders", 2, factor);
    let records = create_topic(&image, topic, TopicId::from_bytes([7; 16]), &[]).unwrap();
    apply_records(&mut image, records);
    image
}

fn replicas(image: &MetadataImage) -> Vec<Vec<u64>> {
    let orders = image
        .topics()
        .find(|topic| topic.id == TopicId::from_bytes([7; 16]));
    let assignments = orders.unwrap().assignments.iter();
    assignments
        .map(|a| a.replicas.iter().map(|node| node.get()).collect())
        .collect()
}

fn refusal(image: &MetadataImage, change: Change) -> (Reason, String) {
    let error = decide(image, change).unwrap_err();
    (error.reason, error.message)
}

#[test]
fn the_first_node_forms_the_cluster_and_others_join_it() {
    let mut image = MetadataImage::empty(&[NodeId::new(1)]);
    apply_change(&mut image, register(1, 1));
    let formed = image.cluster_id.unwrap();
    apply_change(&mut image, register(2, 2));
    assert_eq!(image.cluster_id, Some(formed));
    // Repeating the registration changes nothing.
    assert_eq!(decide(&image, register(2, 2)).unwrap(), []);
}

#[test]
fn producer_ids_of_two_clusters_do_not_collide() {
    let first_id = || {
        let mut image = MetadataImage::empty(&[NodeId::new(1)]);
        apply_change(&mut image, register(1, 1));
        image.next_producer_id
    };
    // The probability that two random ids are closer than a billion is one in two million.
    let (one, other) = (first_id(), first_id());
    assert!(one.abs_diff(other) > 1_000_000_000, "{one} and {other}");
    assert!((1..=1 << 52).contains(&one), "{one}");
}

#[test]
fn node_with_another_data_directory_is_rejected() {
    let (reason, message) = refusal(&cluster(3), register(3, 99));
    assert_eq!(reason, Reason::InvalidRequest);
    assert!(
        message.contains("quipu cluster decommission 3"),
        "{message}"
    );
}

#[test]
fn default_replication_factor_is_three_with_three_nodes() {
    for (nodes, factor) in [(1, 1), (2, 1), (3, 3), (4, 3)] {
        let mut image = cluster(nodes);
        apply_change(&mut image, Change::CreateTopic(new_topic("a", 0, 0)));
        let topic = image.topics().find(|topic| topic.name.as_str() == "a");
        let assignments = &topic.unwrap().assignments;
        assert_eq!(assignments.len(), 1);
        assert_eq!(assignments[0].replicas.len(), factor, "{nodes}");
    }
}

#[test]
fn replicated_cluster_gives_no_topic_one_replica_by_default() {
    let mut image = cluster(3);
    apply_records(
        &mut image,
        vec![Record::NodeDraining(NodeDraining { node_id: 3 })],
    );
    let (_, message) = refusal(&image, Change::CreateTopic(new_topic("a", 0, 0)));
    assert!(message.contains("would get one replica"), "{message}");
    apply_change(&mut image, Change::CreateTopic(new_topic("a", 0, 2)));
}

#[test]
fn manual_replica_placement_is_applied_or_rejected() {
    let mut image = cluster(3);
    let placed = |places: &[&[u64]]| {
        let place = |replicas: &&[u64]| PartitionPlacement {
            replicas: replicas.to_vec(),
        };
        Change::CreateTopic(CreateTopic {
            placement: places.iter().map(place).collect(),
            ..new_topic("placed", 0, 0)
        })
    };
    for (places, why) in [
        (&[&[1_u64, 4][..]][..], "not registered"),
        (&[&[2, 2]], "listed twice"),
        (&[&[1, 2], &[3]], "same number of replicas"),
        (&[&[]], "0 replicas"),
    ] {
        let (reason, message) = refusal(&image, placed(places));
        assert_eq!(reason, Reason::InvalidRequest);
        assert!(message.contains(why), "{message}");
    }
    let wanted: [&[u64]; 3] = [&[3, 1], &[2, 3], &[1, 2]];
    apply_change(&mut image, placed(&wanted));
    let topic = image.topics().find(|topic| topic.name.as_str() == "placed");
    for (assignment, wanted) in topic.unwrap().assignments.iter().zip(wanted) {
        let nodes: Vec<_> = assignment.replicas.iter().map(|node| node.get()).collect();
        assert_eq!(nodes, wanted);
        assert!(!assignment.is_moving());
    }
}

#[test]
fn topic_creation_waits_for_initial_nodes() {
    let mut image = MetadataImage::empty(&[1, 2, 3].map(NodeId::new));
    for node in 1..=2 {
        apply_change(&mut image, register(node, node as u8));
        for factor in [0, 3] {
            let topic = Change::CreateTopic(new_topic("a", 1, factor));
            let error = decide(&image, topic).unwrap_err();
            assert!(error.reason.is_retryable(), "{error}");
        }
    }
    let alone = decide(&image, Change::CreateTopic(new_topic("b", 1, 1)));
    assert_eq!(alone.unwrap().len(), 1);
    apply_change(&mut image, register(3, 3));
    apply_change(&mut image, Change::CreateTopic(new_topic("a", 1, 0)));
    let topic = image.topics().find(|topic| topic.name.as_str() == "a");
    assert_eq!(topic.unwrap().replication_factor(), 3);
}

#[test]
fn invalid_topics_are_rejected() {
    let image = cluster(3);
    let mut bad_setting = new_topic("a", 1, 1);
    let setting = ("no.such".to_owned(), "1".to_owned());
    bad_setting.config.extend([setting]);
    for (topic, reason) in [
        (new_topic("a", 10_001, 1), Reason::InvalidRequest),
        (new_topic("a", 1, 4), Reason::InvalidRequest),
        (new_topic("a/b", 1, 1), Reason::InvalidTopicName),
        (new_topic("orders", 1, 1), Reason::TopicAlreadyExists),
        (bad_setting, Reason::InvalidConfig),
        (new_topic("__cluster_metadata", 1, 1), Reason::InternalTopic),
        (
            new_topic("__transaction_state", 1, 1),
            Reason::InternalTopic,
        ),
    ] {
        assert_eq!(refusal(&image, Change::CreateTopic(topic)).0, reason);
    }
    let name = || "__cluster_metadata".to_owned();
    let internal = [
        Change::AlterTopic(AlterTopic {
            name: name(),
            ..AlterTopic::default()
        }),
        Change::DeleteTopic(DeleteTopic { name: name() }),
        Change::AddPartitions(AddPartitions {
            placement: Vec::new(),
            name: name(),
            partitions: 2,
        }),
    ];
    for change in internal {
        assert_eq!(refusal(&image, change).0, Reason::InternalTopic);
    }
}

#[test]
fn double_underscore_topics_are_not_internal() {
    let mut image = cluster(1);
    let name = || "__debezium-heartbeat.shop".to_owned();
    apply_change(&mut image, Change::CreateTopic(new_topic(&name(), 1, 1)));
    apply_change(
        &mut image,
        Change::DeleteTopic(DeleteTopic { name: name() }),
    );
}

#[test]
fn resetting_an_unset_setting_changes_nothing() {
    let mut image = cluster(1);
    let alter = |set: &[(&str, &str)], reset: &[&str]| {
        Change::AlterTopic(AlterTopic {
            name: "orders".to_owned(),
            set: set
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            reset: reset.iter().map(|name| (*name).to_owned()).collect(),
        })
    };
    apply_change(&mut image, alter(&[("compression.type", "lz4")], &[]));
    assert_eq!(
        decide(&image, alter(&[], &["a.later.setting"])).unwrap(),
        []
    );
    apply_change(&mut image, alter(&[], &["compression.type"]));
    let orders = image.topics().find(|topic| topic.name.as_str() == "orders");
    assert!(orders.unwrap().settings.is_empty());
    let unknown = refusal(&image, alter(&[("a.later.setting", "1")], &[]));
    assert_eq!(unknown.0, Reason::InvalidConfig);
}

#[test]
fn partition_count_only_grows() {
    let mut image = cluster(3);
    let add = |partitions| {
        Change::AddPartitions(AddPartitions {
            placement: Vec::new(),
            name: "orders".to_owned(),
            partitions,
        })
    };
    apply_change(&mut image, add(5));
    let replicas = replicas(&image);
    assert_eq!(replicas.len(), 5);
    assert!(replicas.iter().all(|nodes| nodes.len() == 3));
    for partitions in [0, 4, 5, 10_001] {
        assert_eq!(refusal(&image, add(partitions)).0, Reason::InvalidRequest);
    }
}

#[test]
fn invalid_reassignments_are_rejected() {
    let mut image = cluster(3);
    let reassign = |partition, replicas: &[u64]| {
        Change::Reassign(Reassign {
            name: "orders".to_owned(),
            partition,
            replicas: replicas.to_vec(),
        })
    };
    assert_eq!(
        refusal(&image, reassign(2, &[1])).0,
        Reason::UnknownPartition
    );
    for replicas in [&[][..], &[1, 1], &[4], &[1, 2, 3, 4]] {
        let (reason, message) = refusal(&image, reassign(0, replicas));
        assert_eq!(reason, Reason::InvalidRequest, "{message}");
    }
    let now = replicas(&image)[0].clone();
    // The present placement is pinned once, and nothing moves.
    apply_change(&mut image, reassign(0, &now));
    let mut assignments = image.topics().flat_map(|it| it.assignments.iter());
    assert!(assignments.all(|it| !it.is_moving()));
    assert_eq!(decide(&image, reassign(0, &now)).unwrap(), []);
}

#[test]
fn node_is_drained_before_removal() {
    let mut image = cluster(4);
    let remove = || Change::RemoveNode(RemoveNode { node_id: 2 });
    assert_eq!(refusal(&image, remove()).0, Reason::InvalidRequest);
    apply_change(&mut image, Change::DrainNode(DrainNode { node_id: 2 }));
    for (partition, nodes) in (0..).zip(replicas(&image)) {
        assert!(nodes.len() == 3 && !nodes.contains(&2), "{nodes:?}");
        // The node keeps its replica until the reassignment is finished.
        let done = FinishReassignment {
            topic_id: vec![7; 16].into(),
            partition,
            replicas: nodes,
            ..FinishReassignment::default()
        };
        if image
            .topics()
            .flat_map(|t| t.assignments.iter())
            .any(|a| a.is_moving())
        {
            assert_eq!(refusal(&image, remove()).0, Reason::InvalidRequest);
        }
        if let Ok(records) = decide(&image, Change::FinishReassignment(done)) {
            apply_records(&mut image, records);
        }
    }
    apply_change(&mut image, remove());
    let (_, message) = refusal(&image, register(2, 2));
    assert!(message.contains("was removed"), "{message}");
}

#[test]
fn leaders_stay_balanced_when_nodes_are_replaced() {
    let mut image = cluster(3);
    let add = AddPartitions {
        placement: Vec::new(),
        name: "orders".to_owned(),
        partitions: 6,
    };
    apply_change(&mut image, Change::AddPartitions(add));
    for node_id in 1..=6 {
        apply_change(&mut image, register(node_id + 3, node_id as u8));
        apply_change(&mut image, Change::DrainNode(DrainNode { node_id }));
        for (partition, replicas) in (0..).zip(replicas(&image)) {
            let done = FinishReassignment {
                topic_id: vec![7; 16].into(),
                partition,
                replicas,
                ..FinishReassignment::default()
            };
            apply_change(&mut image, Change::FinishReassignment(done));
        }
        apply_change(&mut image, Change::RemoveNode(RemoveNode { node_id }));
        let mut leads = std::collections::BTreeMap::new();
        for replicas in replicas(&image) {
            *leads.entry(replicas[0]).or_insert(0) += 1;
        }
        assert_eq!(leads.into_values().collect::<Vec<_>>(), [2, 2, 2]);
    }
}

#[test]
fn node_is_not_drained_without_enough_others() {
    let image = cluster(3);
    let (reason, message) = refusal(&image, Change::DrainNode(DrainNode { node_id: 2 }));
    assert_eq!(reason, Reason::InvalidRequest);
    assert!(message.contains("add a node first"), "{message}");
    let unknown = Change::DrainNode(DrainNode { node_id: 9 });
    assert_eq!(refusal(&image, unknown).0, Reason::InvalidRequest);
}

#[test]
fn producer_id_blocks_do_not_overlap() {
    let mut image = cluster(1);
    let first = image.next_producer_id;
    for node_id in [1, 2] {
        let change = ReserveProducerIds {
            node_id,
            count: 1000,
        };
        apply_change(&mut image, Change::ReserveProducerIds(change));
    }
    assert_eq!(image.next_producer_id, first + 2000);
}

fn register_at(node_id: u64, feature_level: u32) -> Change {
    let Change::RegisterNode(node) = register(node_id, node_id as u8) else {
        unreachable!();
    };
    Change::RegisterNode(RegisterNode {
        feature_level,
        ..node
    })
}

#[test]
fn new_kinds_of_records_wait_for_all_nodes_and_then_exclude_older_ones() {
    let use_newest = Change::UseFeatureLevel(FEATURE_LEVEL);
    let mut image = cluster(2);
    apply_change(&mut image, register_at(1, FEATURE_LEVEL));
    let refused = decide(&image, use_newest.clone()).unwrap_err();
    assert_eq!(refused.reason, Reason::UpgradeRequired);

    apply_change(&mut image, register_at(2, FEATURE_LEVEL));
    apply_change(&mut image, use_newest);
    let refused = decide(&image, register_at(2, FLOOR_LEVEL)).unwrap_err();
    assert_eq!(refused.reason, Reason::UpgradeRequired);
}

#[test]
fn a_node_below_the_floor_cannot_return_and_holds_back_only_later_levels() {
    let mut image = cluster(1);
    apply_change(&mut image, register_at(1, FEATURE_LEVEL));
    let stopped = NodeRegistered {
        node_id: 2,
        directory_id: vec![2; 16].into(),
        feature_level: FLOOR_LEVEL - 1,
        ..NodeRegistered::default()
    };
    apply_records(&mut image, vec![Record::Node(stopped)]);
    let refused = decide(&image, register_at(2, FLOOR_LEVEL - 1)).unwrap_err();
    assert_eq!(refused.reason, Reason::UpgradeRequired);

    apply_change(&mut image, Change::UseFeatureLevel(FLOOR_LEVEL));
    assert_eq!(image.used_feature_level, FLOOR_LEVEL);
    assert!(image.has_node_below_floor() && !image.supports(FEATURE_LEVEL));

    apply_change(&mut image, register_at(2, FEATURE_LEVEL));
    assert!(!image.has_node_below_floor() && image.supports(FEATURE_LEVEL));
}
