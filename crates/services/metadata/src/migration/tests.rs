use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{NodeId, TopicId, TopicName};
use quipu_proto::{
    internal::v1::{GroupConfigChanged, MetadataRecord, metadata_record::Record},
    peer::v1::{
        AlterGroup, AlterTopic, BeginDeletion, CloseUnclaimed, CreateTopic, DeleteTopic,
        DeletionScope, EndDeletion, ProvideTopic, RegisterNode, change_request::Change,
    },
};

use super::{ambiguity_note, plan_roles};
use crate::{
    BrokerError, FEATURE_LEVEL, MetadataImage, Ownership, Phase, Reason, Role, decide::decide,
    queue_setting,
};

const AMQP: [(&str, &str); 7] = [
    ("cleanup.policy", "delete"),
    ("message.timestamp.type", "LogAppendTime"),
    ("max.message.bytes", "17825792"),
    ("retention.ms", "3600000"),
    ("segment.ms", "3600000"),
    ("retention.bytes", "134217728"),
    ("segment.bytes", "33554432"),
];
const STREAM: (&str, &str) = ("redis.stream.enable", "true");

fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|it| (it.0.into(), it.1.into())).collect()
}

fn bytes(id: TopicId) -> bytes::Bytes {
    id.as_bytes().to_vec().into()
}

struct Cluster(MetadataImage);

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self(MetadataImage::empty(&[NodeId::new(1)]));
        let node = RegisterNode {
            node_id: 1,
            address: "host:9093".to_owned(),
            directory_id: vec![1; 16].into(),
            feature_level: FEATURE_LEVEL,
            ..RegisterNode::default()
        };
        cluster.change(Change::RegisterNode(node)).unwrap();
        cluster
    }

    fn apply(&mut self, records: Vec<Record>) {
        for record in records {
            let record = Some(record);
            self.0.apply(MetadataRecord { record }).unwrap();
        }
    }

    fn change(&mut self, change: Change) -> Result<(), BrokerError> {
        decide(&self.0, change).map(|records| self.apply(records))
    }

    fn id(&self, name: &str) -> Option<TopicId> {
        Some(self.0.topic(&TopicName::new(name).unwrap())?.id)
    }

    fn owner(&self, name: &str) -> Ownership {
        let topic = self.0.topic_by_id(self.id(name).unwrap()).unwrap();
        self.0.owner_of(topic).into_owned()
    }

    /// Creates a topic as a release without roles does.
    fn topic(&mut self, name: &str, settings: &[(&str, &str)]) -> TopicId {
        let new = CreateTopic {
            name: name.to_owned(),
            config: map(settings),
            ..CreateTopic::default()
        };
        let mut records = decide(&self.0, Change::CreateTopic(new)).unwrap();
        records.retain(|it| !matches!(it, Record::TopicRoleChanged(_)));
        self.apply(records);
        self.id(name).unwrap()
    }

    /// Creates a queue as a release without roles does.
    fn old_queue(&mut self, name: &str, labels: &[(&str, &str)]) {
        let mut config = map(labels);
        config.insert(queue_setting(self.id(name).unwrap()), name.to_owned());
        let group = name.to_owned();
        let changed = GroupConfigChanged { group, config };
        self.apply(vec![Record::GroupConfigChanged(changed)]);
    }

    /// Returns the request for the AMQP queue `jobs`.
    fn jobs(&self, declaration: &str) -> ProvideTopic {
        let known = self.id("jobs");
        let id = known.unwrap_or_else(|| TopicId::new(uuid::Uuid::new_v4()));
        let membership = queue_setting(id);
        ProvideTopic {
            topic: Some(CreateTopic {
                name: "jobs".to_owned(),
                config: map(&AMQP),
                ..CreateTopic::default()
            }),
            topic_id: bytes(id),
            is_new: known.is_none(),
            role: Some(Ownership::new(Role::AmqpQueue, "jobs").into()),
            group: Some(AlterGroup {
                group: "jobs".to_owned(),
                set: map(&[
                    (&membership, "jobs"),
                    ("quipu.label.amqp.queue", declaration),
                ]),
                reset: Vec::new(),
            }),
            ..ProvideTopic::default()
        }
    }
}

#[test]
fn topics_of_an_older_release_get_their_roles() {
    let mut cluster = Cluster::new();
    cluster.topic("log", &[]);
    cluster.topic("orders_._new", &[STREAM]);
    let sqs = cluster.topic("sqs", &[]).to_string();
    cluster.old_queue("sqs", &[("quipu.label.sqs.topic", &sqs)]);
    cluster.topic("journal", &AMQP[..3]);
    cluster.topic("mirror", &AMQP[..3]);
    cluster.topic("left", &AMQP);
    cluster.topic("hashed", &AMQP);
    cluster.topic("both", &[&AMQP[..], &[STREAM]].concat());
    for name in ["hashed", "both"] {
        let dead = ("errors.deadletterqueue.topic.name", "{topic}.{group}.dead");
        let labels = [
            ("quipu.label.amqp.topic", name),
            ("quipu.label.amqp.queue", "1"),
            dead,
        ];
        cluster.old_queue(name, &labels);
    }
    cluster.topic("hashed.hashed.dead", &[("retention.ms", "604800000")]);
    let declared = [
        ("hashed", Ownership::new(Role::AmqpQueue, "shop/a:b")),
        ("both", Ownership::new(Role::AmqpQueue, "both")),
        ("journal", Ownership::new(Role::AmqpStream, "journal")),
    ];
    let declared = declared
        .map(|(name, owner)| (TopicName::new(name).unwrap(), owner))
        .into();
    cluster.apply(plan_roles(&cluster.0, &declared));
    assert_eq!(plan_roles(&cluster.0, &declared), []);
    let empty = MetadataImage::empty(&[NodeId::new(1)]);
    let mut cluster = Cluster(empty.with_snapshot(cluster.0.to_snapshot()).unwrap());
    for (topic, role, name) in [
        ("log", Role::Log, ""),
        ("orders_._new", Role::RedisStream, "orders:new"),
        ("sqs", Role::SqsQueue, "sqs"),
        ("journal", Role::AmqpStream, "journal"),
        ("mirror", Role::Log, ""),
        ("hashed", Role::AmqpQueue, "shop/a:b"),
        ("hashed.hashed.dead", Role::AmqpDeadLetters, "shop/a:b"),
        ("left", Role::Ambiguous, ""),
        ("both", Role::Ambiguous, ""),
    ] {
        assert_eq!(cluster.owner(topic), Ownership::new(role, name), "{topic}");
    }
    assert!(ambiguity_note(&cluster.0).unwrap().contains("(both, left)"));
    let name = "left".to_owned();
    cluster
        .change(Change::DeleteTopic(DeleteTopic { name }))
        .unwrap_err();

    // The remedies of the note end the ambiguity.
    let limits = map(&[("retention.ms", "-1"), ("retention.bytes", "-1")]);
    for (name, set, reset) in [
        ("left", limits, vec![]),
        ("both", map(&[]), vec![STREAM.0.to_owned()]),
    ] {
        let name = name.to_owned();
        cluster
            .change(Change::AlterTopic(AlterTopic { name, set, reset }))
            .unwrap();
    }
    assert_eq!(ambiguity_note(&cluster.0), None);
    assert_eq!(cluster.owner("both").role, Role::AmqpQueue);
}

#[test]
fn the_steps_of_a_paused_deletion_do_not_reach_the_next_queue() {
    let mut cluster = Cluster::new();
    cluster
        .change(Change::ProvideTopic(cluster.jobs("1")))
        .unwrap();
    let (id, group) = (cluster.id("jobs").unwrap(), GroupId::new("jobs").unwrap());
    let begin = |token, declaration| {
        Change::BeginDeletion(BeginDeletion {
            topic_id: bytes(id),
            group: "jobs".to_owned(),
            token,
            scope: DeletionScope::Owned.into(),
            expected: map(&[("quipu.label.amqp.queue", declaration)]),
        })
    };
    let end = |token, has_readers| {
        Change::EndDeletion(EndDeletion {
            topic_id: bytes(id),
            group: "jobs".to_owned(),
            token,
            ends: vec![7],
            has_readers,
        })
    };
    cluster.change(begin(1, "1")).unwrap();
    assert_eq!(cluster.owner("jobs").phase, Phase::Closed(1));
    let early = cluster.change(Change::ProvideTopic(cluster.jobs("2")));
    assert!(early.unwrap_err().reason.is_retryable());
    cluster.change(end(1, true)).unwrap();
    assert!(!cluster.0.group_configs.contains(&group));

    cluster
        .change(Change::ProvideTopic(cluster.jobs("2")))
        .unwrap();
    assert_eq!(cluster.owner("jobs").starts, [7]);
    assert_eq!(
        cluster.change(begin(1, "1")).unwrap_err().reason,
        Reason::UnknownGroup
    );
    let unmark = AlterGroup {
        group: "jobs".to_owned(),
        reset: vec![queue_setting(id)],
        ..AlterGroup::default()
    };
    cluster.change(Change::AlterGroup(unmark)).unwrap_err();
    assert!(cluster.0.group_configs.is_queue(id, &group));

    cluster.change(begin(2, "2")).unwrap();
    cluster.change(end(1, false)).unwrap();
    assert_eq!(cluster.owner("jobs").phase, Phase::Closed(2));
    cluster.change(end(2, false)).unwrap();
    assert_eq!(cluster.0.topics().count(), 1);
}

#[test]
fn only_a_topic_that_is_still_closed_is_replaced() {
    let mut cluster = Cluster::new();
    let mut replacement = cluster.jobs("1");
    let automatic = CreateTopic {
        name: "jobs".to_owned(),
        partitions: 6,
        is_automatic: true,
        ..CreateTopic::default()
    };
    cluster.change(Change::CreateTopic(automatic)).unwrap();
    let id = cluster.id("jobs").unwrap();
    (replacement.empty_topic_id, replacement.token) = (bytes(id), 1);
    for (token, reopens, is_replaced) in [
        (2, false, false),
        (1, true, false),
        (2, true, false),
        (1, false, true),
    ] {
        let topic_id = bytes(id);
        let close = CloseUnclaimed {
            topic_id,
            token,
            reopens,
        };
        cluster.change(Change::CloseUnclaimed(close)).unwrap();
        let result = cluster.change(Change::ProvideTopic(replacement.clone()));
        assert_eq!(
            (result.is_ok(), cluster.id("jobs") != Some(id)),
            (is_replaced, is_replaced)
        );
    }
    assert_eq!(cluster.owner("jobs").role, Role::AmqpQueue);
}
