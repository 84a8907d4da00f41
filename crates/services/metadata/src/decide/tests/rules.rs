//! Tests the rules for the readers, the settings and the replicas of a topic.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{NodeId, TopicId, TopicName};
use quipu_proto::{
    peer::v1::{AlterTopic, FinishReassignment, ProvideTopic, change_request::Change},
    v1::{AlterClusterConfigRequest, SetReplicationFactorRequest},
};

use super::{apply_change, apply_records, cluster, new_topic, refusal};
use crate::{
    FEATURE_LEVEL, MetadataImage,
    decide::{decide_avoiding, numbers},
    partitions_to_replicate, queue_setting, topic_warnings, warning_notes,
};

const FILTER: &str = "quipu.share.filter.key=eu";
const AMQP: &str = "quipu.label.amqp.queue=1";
const SQS: &str = "quipu.label.sqs.CreatedTimestamp=1";

/// Returns a cluster with the topics `a` and `b`, which have one replica.
fn with_topics(nodes: u64, partitions: u32) -> MetadataImage {
    let mut image = cluster(nodes);
    for node in image.nodes.values_mut() {
        node.feature_level = FEATURE_LEVEL;
    }
    for name in ["a", "b"] {
        apply_change(
            &mut image,
            Change::CreateTopic(new_topic(name, partitions, 1)),
        );
    }
    image
}

fn settings(text: &str) -> HashMap<String, String> {
    let pairs = text.split(' ').filter_map(|it| it.split_once('='));
    pairs.map(|it| (it.0.to_owned(), it.1.to_owned())).collect()
}

fn group() -> GroupId {
    GroupId::new("g").unwrap()
}

fn id(image: &MetadataImage, topic: &str) -> TopicId {
    image.topic(&TopicName::new(topic).unwrap()).unwrap().id
}

/// Returns the request for a queue of the group, as a node with this image sends it.
fn queue(image: &MetadataImage, topic: &str, set: &str) -> Change {
    let (name, id) = (TopicName::new(topic).unwrap(), id(image, topic));
    let configs = &image.group_configs;
    let mut alter = configs
        .change_for_queue((&name, &group()), settings(set), |_| true)
        .unwrap();
    alter.set.insert(queue_setting(id), topic.to_owned());
    Change::ProvideTopic(ProvideTopic {
        topic: Some(new_topic(topic, 1, 1)),
        topic_id: id.as_bytes().to_vec().into(),
        group: Some(alter),
        ..ProvideTopic::default()
    })
}

fn reader(image: &MetadataImage, topic: &str) -> Change {
    Change::AlterGroup(
        image
            .group_configs
            .add_reader(&group(), id(image, topic))
            .unwrap()
            .unwrap(),
    )
}

#[test]
fn the_second_of_two_simultaneous_requests_is_refused() {
    let seen = &with_topics(1, 1);
    for (first, second, expected) in [
        (queue(seen, "a", ""), queue(seen, "b", FILTER), "filter.key"),
        (queue(seen, "a", ""), queue(seen, "b", AMQP), "AMQP queue"),
        (queue(seen, "a", ""), queue(seen, "b", SQS), "SQS queue"),
        (queue(seen, "a", AMQP), queue(seen, "b", ""), "AMQP queue"),
        (queue(seen, "a", SQS), queue(seen, "b", ""), "SQS queue"),
        (queue(seen, "a", AMQP), reader(seen, "b"), "AMQP queue"),
        (reader(seen, "a"), queue(seen, "b", AMQP), "share group"),
        (reader(seen, "a"), queue(seen, "b", FILTER), "share group"),
    ] {
        let mut image = seen.clone();
        apply_change(&mut image, first.clone());
        let (_, message) = refusal(&image, second);
        assert!(message.contains(expected), "{message}");
        apply_change(&mut image, first);
    }
}

#[test]
fn a_queue_in_a_shared_group_cannot_become_its_owner() {
    let seen = &with_topics(1, 1);
    let mut image = seen.clone();
    apply_change(&mut image, queue(seen, "a", ""));
    apply_change(&mut image, queue(seen, "b", ""));
    let (_, message) = refusal(&image, queue(&image, "a", AMQP));
    assert!(message.contains("the queue of topic b"), "{message}");
}

#[test]
fn a_share_group_blocks_only_harmful_queues_until_it_leaves() {
    let seen = &with_topics(1, 1);
    let mut image = seen.clone();
    apply_change(&mut image, reader(seen, "a"));
    let dropping = queue(seen, "b", "errors.deadletterqueue.topic.name=");
    let (_, message) = refusal(&image, dropping);
    assert!(message.contains("can lose messages"), "{message}");
    for (topic, set) in [
        ("b", ""),
        ("b", "errors.deadletterqueue.topic.name=failed"),
        ("a", AMQP),
    ] {
        apply_change(&mut image.clone(), queue(seen, topic, set));
    }
    let left = image.group_configs.remove_readers(&group(), |_| true);
    apply_change(&mut image, Change::AlterGroup(left.unwrap()));
    assert!(!image.group_configs.contains(&group()));
    apply_change(&mut image, queue(seen, "b", AMQP));
}

#[test]
fn harmful_queues_of_an_older_release_are_reported_and_keep_working() {
    let mut image = with_topics(1, 1);
    let (name, set) = ("b".to_owned(), settings("cleanup.policy=compact"));
    apply_change(
        &mut image,
        Change::AlterTopic(AlterTopic {
            name,
            set,
            reset: Vec::new(),
        }),
    );
    let owner = queue(&image, "a", AMQP);
    apply_change(&mut image, owner);
    assert_eq!(warning_notes(&image), [""; 0]);

    let harmful = queue(&image, "b", "");
    let Change::ProvideTopic(wanted) = harmful.clone() else {
        unreachable!()
    };
    let unchecked = image.group_configs.decide(wanted.group.unwrap()).unwrap();
    apply_records(&mut image, Vec::from_iter(unchecked));
    apply_change(&mut image, harmful);
    let notes = warning_notes(&image).join("\n");
    for expected in ["topic b is compacted", "topic b shares its group"] {
        assert!(notes.contains(expected), "{notes}");
    }
}

#[test]
fn tiering_gets_a_warning_only_if_it_has_no_effect() {
    let mut image = with_topics(1, 1);
    let set = settings("quipu.bucket.url=s3://bucket/prefix");
    apply_change(
        &mut image,
        Change::AlterClusterConfig(AlterClusterConfigRequest {
            set,
            ..Default::default()
        }),
    );
    for (set, expected) in [
        ("", None),
        (
            "retention.ms=-1 local.retention.ms=9 local.retention.bytes=9",
            None,
        ),
        (
            "remote.storage.enable=false local.retention.ms=-2 remote.log.copy.disable=true",
            None,
        ),
        (
            "remote.storage.enable=false local.retention.ms=9",
            Some("needs tiering"),
        ),
        (
            "remote.log.copy.disable=true",
            Some("only uploaded records"),
        ),
        (
            "retention.ms=8 local.retention.ms=9",
            Some("raise retention.ms"),
        ),
        ("cleanup.policy=compact", Some("cannot be tiered")),
    ] {
        let set = settings(&format!("remote.storage.enable=true {set}"));
        let found = topic_warnings(&image, &TopicName::new("a").unwrap(), set);
        assert!(
            expected.map_or(found.is_empty(), |it| found.concat().contains(it)),
            "{expected:?}: {found:?}"
        );
    }
}

#[test]
fn a_size_limit_gets_a_warning_if_a_queue_can_lose_messages_to_it() {
    let (mut image, name) = (with_topics(1, 1), TopicName::new("a").unwrap());
    let warnings = |image: &_, set| topic_warnings(image, &name, settings(set)).concat();
    assert_eq!(warnings(&image, "retention.bytes=9"), "");
    let creation = queue(&image, "a", "");
    apply_change(&mut image, creation);
    assert_eq!(warnings(&image, "retention.ms=9 retention.bytes=-1"), "");
    for set in ["retention.bytes=9", "retention.records=9"] {
        assert!(warnings(&image, set).contains("waiting messages"), "{set}");
    }
}

fn replication(topic: Option<&str>, replication_factor: u32) -> SetReplicationFactorRequest {
    SetReplicationFactorRequest {
        topic: topic.map(str::to_owned),
        replication_factor,
    }
}

/// Repeats a request and finishes its moves. Returns the number of rounds.
fn replicate(
    image: &mut MetadataImage,
    request: &SetReplicationFactorRequest,
    down: &[NodeId],
) -> usize {
    let mut rounds = 0;
    while partitions_to_replicate(image, request).unwrap() > 0 {
        let change = Change::SetReplicationFactor(request.clone());
        let records = decide_avoiding(image, change.clone(), down).unwrap();
        assert!(!records.is_empty());
        apply_records(image, records);
        assert_eq!(decide_avoiding(image, change, down).unwrap(), []);
        for (_, key, moving) in image.clone().partitions().filter(|it| it.2.is_moving()) {
            let finish = FinishReassignment {
                topic_id: key.topic.as_bytes().to_vec().into(),
                partition: key.partition.get(),
                replicas: numbers(&moving.replicas),
                ..FinishReassignment::default()
            };
            apply_change(image, Change::FinishReassignment(finish));
        }
        rounds += 1;
    }
    rounds
}

#[test]
fn all_topics_gain_replicas_in_rounds_and_without_pins() {
    let mut image = with_topics(3, 40);
    let with_state = queue(&image, "a", "");
    apply_change(&mut image, with_state);
    let before = image.clone();
    assert_eq!(replicate(&mut image, &replication(None, 2), &[]), 3);
    for (_, key, now) in image.partitions() {
        let old = &before.assignment(key).unwrap().replicas;
        assert!(now.replicas.starts_with(old) && !now.is_pinned);
        assert_eq!(
            [now.replicas.len(), now.replication_factor],
            [old.len().max(2); 2]
        );
    }
}

#[test]
fn a_new_number_of_replicas_never_relies_on_a_node_that_is_down() {
    let (mut image, down) = (with_topics(3, 1), [NodeId::new(1)]);
    for (factor, expected) in [
        (0, "out of range"),
        (4, "out of range"),
        (3, "would need node 1"),
    ] {
        let change = Change::SetReplicationFactor(replication(Some("a"), factor));
        let message = decide_avoiding(&image, change, &down).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    replicate(&mut image, &replication(Some("orders"), 1), &down);
    for it in &*image.topic_by_id(id(&image, "orders")).unwrap().assignments {
        assert!(it.replication_factor == 1 && !it.holds(down[0]), "{it:?}");
    }
}
