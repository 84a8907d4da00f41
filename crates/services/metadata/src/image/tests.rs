use std::collections::HashMap;

use quipu_model::{NodeId, PartitionId, PartitionKey, TopicConfig, TopicName};
use quipu_proto::internal::v1::{
    MetadataRecord, NodeDraining, NodeRegistered, NodeRemoved, PartitionAssignment,
    ProducerIdsReserved, ReassignmentBegun, ReassignmentDone, TopicConfigChanged, TopicCreated,
    TopicDeleted, metadata_record::Record,
};

use super::{ImageError, METADATA_KEY, MetadataImage};

fn image() -> MetadataImage {
    MetadataImage::empty(&[NodeId::new(1)])
}

fn record(record: Record) -> MetadataRecord {
    MetadataRecord {
        record: Some(record),
    }
}

fn created(name: &str, id: u8, settings: &[(&str, &str)]) -> MetadataRecord {
    record(Record::TopicCreated(TopicCreated {
        name: name.to_owned(),
        topic_id: vec![id; 16].into(),
        partitions: vec![
            PartitionAssignment {
                pinned: false,
                replication_factor: 0,
                replicas: vec![1]
            };
            3
        ],
        config: owned(settings),
        as_given: owned(&[("compression.type", "lz4")]),
        is_automatic: false,
        replica_choice: 0,
        earlier_partition_counts: Vec::new(),
    }))
}

fn owned(settings: &[(&str, &str)]) -> HashMap<String, String> {
    settings
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}

fn name(name: &str) -> TopicName {
    TopicName::new(name).unwrap()
}

#[test]
fn an_empty_cluster_has_its_metadata_topic() {
    let image = image();
    let topic = image.topic(&name("__cluster_metadata")).unwrap();
    assert_eq!(topic.id, MetadataImage::TOPIC_ID);
    assert_eq!(topic.assignments.len(), 1);
    assert_eq!(topic.config.retention_ms, None);
}

#[test]
fn topics_are_created_altered_and_deleted() {
    let mut image = image();
    image
        .apply(created("orders", 7, &[("retention.bytes", "1000")]))
        .unwrap();
    let before = image.clone();
    let change = Record::TopicConfigChanged(TopicConfigChanged {
        topic_id: vec![7; 16].into(),
        config: owned(&[("segment.bytes", "8192")]),
        as_given: HashMap::new(),
    });
    image.apply(record(change)).unwrap();

    let old = before.topic(&name("orders")).unwrap();
    assert_eq!(old.config.retention_bytes, Some(1000));
    let new = image.topic(&name("orders")).unwrap();
    assert_eq!(new.assignments.len(), 3);
    let expected = TopicConfig {
        segment_bytes: 8192,
        ..TopicConfig::default()
    };
    assert_eq!(new.config, expected);

    let deleted = Record::TopicDeleted(TopicDeleted {
        name: String::new(),
        topic_id: vec![7; 16].into(),
    });
    image.apply(record(deleted)).unwrap();
    assert!(image.topic(&name("orders")).is_none());
    image.apply(created("orders", 8, &[])).unwrap();
}

#[test]
fn invalid_records_leave_the_image_unchanged() {
    let mut image = image();
    image.apply(created("orders", 7, &[])).unwrap();
    let unknown = TopicDeleted {
        name: String::new(),
        topic_id: vec![9; 16].into(),
    };
    let short = TopicDeleted {
        name: String::new(),
        topic_id: vec![7; 15].into(),
    };
    for bad in [
        created("orders", 8, &[]),
        created("others", 7, &[]),
        created("a/b", 9, &[]),
        created("others", 9, &[("no.such", "1")]),
        record(Record::TopicDeleted(unknown)),
        record(Record::TopicDeleted(short)),
        MetadataRecord { record: None },
    ] {
        assert!(image.apply(bad.clone()).is_err(), "{bad:?}");
    }
    assert_eq!(image.topics().count(), 2);
}

fn replicas(image: &MetadataImage, partition: usize) -> [Vec<u64>; 3] {
    let topic = image.topic(&name("orders")).unwrap();
    let assignment = &topic.assignments[partition];
    [
        &assignment.replicas,
        &assignment.leaving,
        &assignment.joining,
    ]
    .map(|nodes| nodes.iter().map(|node| node.get()).collect())
}

#[test]
fn reassignment_keeps_old_replicas_until_it_ends() {
    let mut image = image();
    image.apply(created("orders", 7, &[])).unwrap();
    let begun = |replicas: &[u64]| {
        record(Record::ReassignmentBegun(ReassignmentBegun {
            pinned: None,
            topic_id: vec![7; 16].into(),
            partition: 1,
            replicas: replicas.to_vec(),
        }))
    };
    let done_at = |replicas: &[u64], index| {
        record(Record::ReassignmentDone(ReassignmentDone {
            topic_id: vec![7; 16].into(),
            partition: 1,
            replicas: replicas.to_vec(),
            leader: 3,
            term: 5,
            index,
        }))
    };
    let done = |replicas: &[u64]| done_at(replicas, 10);
    image.apply(begun(&[2, 3])).unwrap();
    assert_eq!(replicas(&image, 1), [vec![2, 3], vec![1], vec![2, 3]]);
    // A second reassignment starts before the first is finished. All previous and joining replicas
    // stay until it is finished.
    image.apply(begun(&[3, 4])).unwrap();
    assert_eq!(replicas(&image, 1), [vec![3, 4], vec![2, 1], vec![3, 4]]);
    assert!(image.apply(done(&[2, 3])).unwrap_err().is_skippable());
    image.apply(done(&[3, 4])).unwrap();
    assert_eq!(replicas(&image, 1), [vec![3, 4], vec![], vec![]]);
    // The other partitions still have their initial voters.
    let topic = image.topic(&name("orders")).unwrap();
    let initial_voters = topic.assignments.iter().map(|a| a.initial_voters.len());
    assert_eq!(initial_voters.collect::<Vec<_>>(), [1, 0, 1]);
    // The end of an earlier reassignment is ignored, even if it had the same target.
    for replicas in [&[4, 5], &[3, 4]] {
        image.apply(begun(replicas)).unwrap();
    }
    assert!(image.apply(done_at(&[3, 4], 9)).unwrap_err().is_skippable());
    image.apply(done_at(&[3, 4], 20)).unwrap();
    let stable_membership = image.topic(&name("orders")).unwrap().assignments[1].stable_membership;
    let stable_membership = stable_membership.unwrap();
    assert_eq!(
        (
            stable_membership.leader.term.get(),
            stable_membership.index.get()
        ),
        (5, 20)
    );
}

#[test]
fn removed_node_cannot_register_again() {
    let mut image = image();
    let registered = |node_id| {
        record(Record::Node(NodeRegistered {
            grpc_listeners: [].into(),
            kafka_listeners: [].into(),
            replaces: 0,
            feature_level: 1,
            node_id,
            address: "localhost:9093".to_owned(),
            directory_id: vec![1; 16].into(),
            rack: String::new(),
            kafka_address: String::new(),
        }))
    };
    let removed = |node_id| record(Record::NodeRemoved(NodeRemoved { node_id }));
    image.apply(registered(2)).unwrap();
    image
        .apply(record(Record::NodeDraining(NodeDraining { node_id: 2 })))
        .unwrap();
    // The node is still draining after it registers again.
    image.apply(registered(2)).unwrap();
    assert!(image.nodes[&NodeId::new(2)].draining);
    image.apply(removed(2)).unwrap();
    assert!(image.apply(removed(2)).unwrap_err().is_skippable());
    assert!(image.apply(registered(2)).unwrap_err().is_skippable());
    assert!(image.nodes.is_empty());
}

#[test]
fn producer_ids_never_decrease() {
    let mut image = image();
    let block = |next_id| {
        record(Record::ProducerIdsReserved(ProducerIdsReserved {
            node_id: 1,
            next_id,
        }))
    };
    image.apply(block(1000)).unwrap();
    assert!(matches!(
        image.apply(block(1000)),
        Err(ImageError::ProducerIdsNotIncreasing { .. })
    ));
    assert_eq!(image.next_producer_id, 1000);
}

#[test]
fn joined_node_holds_metadata_and_assigned_partitions() {
    let mut image = image();
    image.apply(created("orders", 7, &[])).unwrap();
    let orders = image.topic(&name("orders")).unwrap().id;
    let orders = PartitionKey {
        topic: orders,
        partition: PartitionId::new(0),
    };
    for (key, first, joined) in [(METADATA_KEY, false, false), (orders, false, true)] {
        assert_eq!(image.is_assigned_elsewhere(key, NodeId::new(1)), first);
        assert_eq!(image.is_assigned_elsewhere(key, NodeId::new(4)), joined);
    }
}

#[test]
fn a_snapshot_keeps_the_earlier_numbers_of_partitions() {
    let mut grown = image();
    grown.apply(created("orders", 1, &[])).unwrap();
    let added = quipu_proto::internal::v1::PartitionsAdded {
        topic_id: vec![1; 16].into(),
        partitions: vec![PartitionAssignment {
            replicas: vec![1],
            ..PartitionAssignment::default()
        }],
    };
    for added in [added.clone(), added] {
        grown.apply(record(Record::PartitionsAdded(added))).unwrap();
    }
    let loaded = image().with_snapshot(grown.to_snapshot()).unwrap();
    let topic = loaded.topic(&name("orders")).unwrap();
    assert_eq!(topic.earlier_partition_counts, [3, 4]);
}
