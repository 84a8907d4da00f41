//! The rights that each public method needs, with a request for it.
//!
//! Many requests are invalid on purpose, because the node must authorize them first.

use bytes::Bytes;
use prost::Message;
use quipu_model::acl::Operation::*;
use quipu_proto::{
    peer::v1::{ConsumerToken, PollingMember, ProducerToken, token::Kind},
    v1,
};

use super::fixture::{
    GROUP, Right, TOPIC, TRANSACTIONAL_ID, cluster, group, subject, topic, transactional_id,
};
use crate::{
    plain::client::{encode_token, read_request},
    support::{batch, batch_request, fetch, records_request},
};

pub(super) struct Method {
    pub(super) name: &'static str,
    /// The caller needs all rights in one of these lists.
    pub(super) needs: Vec<Vec<Right>>,
    pub(super) request: Bytes,
}

impl Method {
    fn or(mut self, right: Right) -> Self {
        self.needs.push(vec![right]);
        self
    }

    pub(super) fn path(&self) -> String {
        format!("/quipu.v1.{}", self.name)
    }
}

fn method(name: &'static str, needs: &[Right], request: impl Message) -> Method {
    Method {
        name,
        needs: vec![needs.to_vec()],
        request: request.encode_to_vec().into(),
    }
}

pub(super) fn methods() -> Vec<Method> {
    [
        log_methods(),
        records_methods(),
        admin_methods(),
        schema_methods(),
        groups_methods(),
        queue_methods(),
        transactions_methods(),
        access_methods(),
        monitor_methods(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn log_methods() -> Vec<Method> {
    vec![
        method(
            "Log/ProduceStream",
            &[topic(Write)],
            records_request(TOPIC, 0, &["a"]),
        ),
        method(
            "Log/Produce",
            &[topic(Write)],
            v1::ProduceRequest {
                topic: TOPIC.into(),
                ..Default::default()
            },
        ),
        method(
            "Log/FetchStream",
            &[topic(Read)],
            v1::FetchStreamRequest {
                topic: TOPIC.into(),
                ..Default::default()
            },
        ),
        method("Log/Fetch", &[topic(Read)], fetch(TOPIC, 0, 0)),
        method("Log/FetchRecords", &[topic(Read)], fetch(TOPIC, 0, 0)),
        method(
            "Log/ListOffsets",
            &[topic(Describe)],
            v1::ListOffsetsRequest {
                topic: TOPIC.into(),
                ..Default::default()
            },
        ),
        // As in Kafka, Write on any topic resource is enough, and a subject is one.
        method("Log/InitProducerId", &[topic(Write)], ())
            .or(cluster(IdempotentWrite))
            .or(subject(Write)),
    ]
}

/// A client can make up a token, so the tokens here come from no broker.
fn records_methods() -> Vec<Method> {
    let topic_id = Bytes::from_static(&[7; 16]);
    let producer = encode_token(Kind::Producer(ProducerToken {
        topic: TOPIC.into(),
        topic_id: topic_id.clone(),
        partitions: 1,
        ..Default::default()
    }));
    let consumer = encode_token(Kind::Consumer(ConsumerToken {
        member: Some(PollingMember {
            group: GROUP.into(),
            id: "member".into(),
            topic: TOPIC.into(),
            topic_id,
            ..Default::default()
        }),
        ..Default::default()
    }));
    let member = [group(Read), topic(Read)];
    vec![
        method("Records/OpenProducer", &[topic(Write)], named(TOPIC)),
        method(
            "Records/Append",
            &[topic(Write)],
            v1::AppendRequest {
                producer,
                records: Vec::new(),
            },
        ),
        method("Records/Read", &[topic(Read)], read_request(TOPIC, 0)),
        method("Records/ReadKey", &[topic(Read)], named(TOPIC)),
        method(
            "Records/AppendToKey",
            &[topic(Write), topic(Read)],
            named(TOPIC),
        ),
        method(
            "Records/ReadKeys",
            &[topic(Read)],
            v1::ReadKeysRequest {
                calls: vec![v1::ReadKeyRequest {
                    topic: TOPIC.into(),
                    ..Default::default()
                }],
            },
        ),
        method(
            "Records/AppendToKeys",
            &[topic(Write), topic(Read)],
            v1::AppendToKeysRequest {
                calls: vec![v1::AppendToKeyRequest {
                    topic: TOPIC.into(),
                    ..Default::default()
                }],
            },
        ),
        method(
            "Records/OpenConsumer",
            &member,
            v1::OpenConsumerRequest {
                group: GROUP.into(),
                topic: TOPIC.into(),
                ..Default::default()
            },
        ),
        method(
            "Records/Poll",
            &member,
            v1::PollRequest {
                consumer: consumer.clone(),
                ..Default::default()
            },
        ),
        method(
            "Records/CloseConsumer",
            &member,
            v1::CloseConsumerRequest { consumer },
        ),
    ]
}

fn admin_methods() -> Vec<Method> {
    vec![
        method("Admin/CreateTopic", &[topic(Create)], named(TOPIC)).or(cluster(Create)),
        method("Admin/ListTopics", &[], ()),
        method("Admin/DescribeTopic", &[topic(Describe)], named(TOPIC)),
        method(
            "Admin/AlterTopicConfig",
            &[topic(AlterConfigs)],
            v1::AlterTopicConfigRequest {
                name: TOPIC.into(),
                reset: vec!["unknown".into()],
                ..Default::default()
            },
        ),
        method("Admin/AddPartitions", &[topic(Alter)], named(TOPIC)),
        method("Admin/DeleteRecords", &[topic(Delete)], named(TOPIC)),
        method("Admin/DeleteTopic", &[topic(Delete)], named(TOPIC)),
        method("Admin/DescribeCluster", &[], ()),
        method("Admin/CheckHealth", &[cluster(Describe)], ()),
        method("Admin/PlanRebalance", &[cluster(Describe)], ()),
        method("Admin/ReassignPartition", &[cluster(Alter)], named(TOPIC)),
        method("Admin/TransferLeader", &[cluster(Alter)], named(TOPIC)),
        method("Admin/DrainNode", &[cluster(Alter)], ()),
        method("Admin/RemoveNode", &[cluster(Alter)], ()),
        method("Admin/AlterQuota", &[cluster(AlterConfigs)], ()),
        method("Admin/ListQuotas", &[cluster(DescribeConfigs)], ()),
        method(
            "Operations/DescribeClusterConfig",
            &[cluster(DescribeConfigs)],
            (),
        ),
        method(
            "Operations/AlterClusterConfig",
            &[cluster(AlterConfigs)],
            (),
        ),
        method("Operations/CancelDrain", &[cluster(Alter)], ()),
        method("Operations/ReleasePlacement", &[cluster(Alter)], ()),
        method("Operations/SetReplicationFactor", &[cluster(Alter)], ()),
        method("Operations/DescribeResilience", &[cluster(Describe)], ()),
        method("Operations/SetMaintenance", &[cluster(Alter)], ()),
        method("Operations/DescribeBucket", &[cluster(Describe)], ()),
        method("Operations/CreateRestorePoint", &[cluster(Alter)], ()),
        method("Operations/VerifyBucket", &[cluster(Alter)], ()),
        method(
            "Operations/Restore",
            &[cluster(Alter), cluster(AlterConfigs)],
            (),
        ),
        method(
            "Operations/ForceRestore",
            &[cluster(Alter), cluster(AlterConfigs)],
            (),
        ),
        method(
            "Operations/ReclaimBucket",
            &[cluster(Alter), cluster(AlterConfigs)],
            (),
        ),
        method("Operations/AlterRequestQuota", &[cluster(AlterConfigs)], ()),
        method(
            "Operations/AlterConnectionQuota",
            &[cluster(AlterConfigs)],
            (),
        ),
        method(
            "Operations/ListUsageQuotas",
            &[cluster(DescribeConfigs)],
            (),
        ),
        method("Operations/DescribeActivity", &[cluster(Describe)], ()),
        method("Operations/ListCatchUps", &[cluster(Describe)], ()),
        method("Operations/RecoverPartitions", &[cluster(Alter)], ()),
        method(
            "Operations/ReviewTopic",
            &[topic(DescribeConfigs)],
            named(TOPIC),
        ),
        method("Operations/ListTopicOwners", &[], ()),
        method("Mirrors/CreateMirror", &[cluster(Alter)], ()),
        method("Mirrors/DescribeMirrors", &[cluster(Describe)], ()),
        method("Mirrors/ChangeMirror", &[cluster(Alter)], ()),
        method("Mirrors/ReconfigureMirror", &[cluster(Alter)], ()),
        method("Mirrors/ReviewPromotion", &[cluster(Alter)], ()),
        method("Mirrors/FetchLateRecords", &[cluster(Alter)], ()),
        method("Mirrors/VerifyMirror", &[cluster(Alter)], ()),
        method("Amqp/DescribeAmqp", &[], ()),
        method("Amqp/ImportAmqp", &[cluster(AlterConfigs)], ()),
    ]
}

fn schema_methods() -> Vec<Method> {
    // Each request begins with the subject, or with a schema that does.
    let named = || v1::SchemaVersion {
        subject: "orders-value".into(),
        ..Default::default()
    };
    let with_schema = || v1::CheckSchemaRequest {
        schema: Some(named()),
        version: None,
    };
    let change = v1::ConfigureSchemasRequest {
        subject: "orders-value".into(),
        changes: Some(v1::SchemaSettings {
            compatibility: Some("UNKNOWN".into()),
            ..Default::default()
        }),
        force: false,
    };
    vec![
        method("Schemas/ListSchemas", &[subject(Describe)], named()),
        method("Schemas/GetSchema", &[subject(Read)], named()),
        method("Schemas/RegisterSchema", &[subject(Write)], with_schema()),
        method("Schemas/CheckSchema", &[subject(Read)], with_schema()),
        method("Schemas/DeleteSchemas", &[subject(Delete)], named()),
        method("Schemas/ConfigureSchemas", &[subject(AlterConfigs)], change),
    ]
}

fn groups_methods() -> Vec<Method> {
    vec![
        method("Groups/FindCoordinator", &[group(Describe)], named(GROUP)),
        method(
            "Groups/CommitOffsets",
            &[group(Read), topic(Read)],
            commit(None),
        ),
        method(
            "Groups/FetchOffsets",
            &[group(Describe), topic(Describe)],
            v1::FetchOffsetsRequest {
                group: GROUP.into(),
                topics: partitions(),
                require_stable: true,
            },
        ),
        method(
            "Groups/DeleteOffsets",
            &[group(Delete), topic(Read)],
            v1::DeleteOffsetsRequest {
                group: GROUP.into(),
                topics: partitions(),
            },
        ),
        method("Groups/ListGroups", &[], ()),
        method("Groups/DescribeGroup", &[group(Describe)], named(GROUP)),
        method("Groups/DeleteGroup", &[group(Delete)], named(GROUP)),
        method("Groups/Session", &[group(Read), topic(Describe)], join()),
    ]
}

fn queue_methods() -> Vec<Method> {
    let deletion = v1::Change {
        kind: Some(v1::change::Kind::DeleteRecords(v1::RecordDeletion {
            topic: TOPIC.to_owned(),
            partition: Some(999),
            before: None,
        })),
        ..Default::default()
    };
    vec![
        method(
            "Queue/CreateQueue",
            &[group(AlterConfigs), topic(Read)],
            v1::CreateQueueRequest {
                queue: Some(queue()),
                settings: [("unknown".into(), "1".into())].into(),
                ..Default::default()
            },
        ),
        method("Queue/ListQueues", &[], ()),
        method(
            "Queue/DescribeQueue",
            &[group(Describe), topic(Describe)],
            queue(),
        ),
        method(
            "Queue/ListPending",
            &[group(Describe), topic(Describe)],
            v1::ListPendingRequest {
                queue: Some(queue()),
                ..Default::default()
            },
        ),
        method(
            "Queue/Receive",
            &[group(Read), topic(Read)],
            v1::ReceiveRequest {
                member: Some(member()),
                credit: 100,
                ..Default::default()
            },
        ),
        method(
            "Queue/Settle",
            &[group(Read), topic(Read)],
            v1::SettleRequest {
                queue: Some(queue()),
                member_id: "m".into(),
                ..Default::default()
            },
        ),
        method(
            "Queue/Claim",
            &[group(Read), topic(Read)],
            v1::ClaimRequest {
                member: Some(member()),
                ..Default::default()
            },
        ),
        method(
            "Queue/ListFinished",
            &[group(Describe), topic(Describe)],
            v1::ListFinishedRequest {
                queue: Some(queue()),
                partition: 0,
            },
        ),
        method(
            "Queue/RemoveMessages",
            &[group(Read), topic(Read)],
            v1::RemoveMessagesRequest {
                queue: Some(queue()),
                ..Default::default()
            },
        ),
        method("Queue/PurgeQueue", &[group(Read), topic(Read)], queue()),
        method("Queue/DeleteQueue", &[group(Delete), topic(Read)], queue()),
        method(
            "DeadLetters/Redrive",
            &[topic(Write)],
            v1::RedriveRequest {
                queue: Some(queue()),
                ..Default::default()
            },
        ),
        method("Plans/Prepare", &[topic(Delete)], deletion.clone()),
        method(
            "Plans/Apply",
            &[topic(Delete)],
            v1::Plan {
                change: Some(deletion),
                ..Default::default()
            },
        ),
        method("Repairs/PlanSalvage", &[cluster(Alter)], ()),
        method("Repairs/Salvage", &[cluster(Alter)], ()),
        method("Queue/CreateSchedule", &[topic(Write)], named(TOPIC)),
        method("Queue/ListSchedules", &[topic(Describe)], named(TOPIC)),
        method(
            "Queue/ListOneTimeSchedules",
            &[topic(Describe)],
            named(TOPIC),
        ),
        method("Queue/DeleteSchedule", &[topic(Write)], named(TOPIC)),
        method(
            "Queue/CreateSubscription",
            &[cluster(Alter), group(AlterConfigs), topic(Read)],
            v1::CreateSubscriptionRequest {
                queue: Some(v1::CreateQueueRequest {
                    queue: Some(queue()),
                    ..Default::default()
                }),
                ..Default::default()
            },
        ),
        method("Queue/ListSubscriptions", &[], ()),
        method(
            "Queue/DeleteSubscription",
            &[group(Delete), topic(Read)],
            queue(),
        ),
    ]
}

fn transactions_methods() -> Vec<Method> {
    let (write, id) = ([transactional_id(Write)], || named(TRANSACTIONAL_ID));
    let end = v1::EndTransactionRequest {
        producer: Some(producer()),
        commit: true,
    };
    vec![
        method("Transactions/Init", &write, id()),
        method("Transactions/End", &write, end),
        method("Transactions/Describe", &[transactional_id(Describe)], id()),
        method("Transactions/List", &[], ()),
        method("Transactions/Abort", &write, id()),
        method("Transactions/ListOpen", &[], ()),
        method("Transactions/AbortHanging", &[cluster(Alter)], ()),
    ]
}

/// Returns the methods that need another right if their request belongs to a transaction.
pub(super) fn methods_in_transaction() -> Vec<Method> {
    let write = transactional_id(Write);
    let produce = v1::ProduceRequest {
        transactional_id: TRANSACTIONAL_ID.into(),
        ..batch_request(TOPIC, 0, batch(&["a"]))
    };
    vec![
        method("Log/ProduceStream", &[topic(Write), write], produce.clone()),
        method("Log/Produce", &[topic(Write), write], produce),
        method(
            "Groups/CommitOffsets",
            &[group(Read), topic(Read), write],
            commit(Some(producer())),
        ),
    ]
}

fn access_methods() -> Vec<Method> {
    vec![
        method("Access/AlterUser", &[cluster(Alter)], named("nobody")),
        method("Access/DeleteUser", &[cluster(Alter)], named("nobody")),
        method("Access/CreateAcls", &[cluster(Alter)], invalid_acls()),
        method("Access/DeleteAcls", &[cluster(Alter)], invalid_acls()),
        method("Access/ListUsers", &[cluster(Describe)], ()),
        method("Access/ListAcls", &[cluster(Describe)], ()),
        method("Access/ReviewAcls", &[cluster(Describe)], ()),
        method("Access/CheckAccess", &[cluster(Describe)], ()),
        method("Access/ListHistory", &[cluster(Describe)], ()),
    ]
}

fn monitor_methods() -> Vec<Method> {
    vec![
        method("Monitor/ReadStatistics", &[], ()),
        method("Monitor/ReadGroupHistory", &[], ()),
        method("Monitor/ReadHistory", &[], ()),
        method("Monitor/ReadQueueConsumers", &[], ()),
        method("Monitor/ReadEvents", &[], ()),
    ]
}

/// Returns a message whose field 1 is `name`.
fn named(name: &str) -> String {
    name.to_owned()
}

fn producer() -> v1::TransactionalProducer {
    v1::TransactionalProducer {
        transactional_id: TRANSACTIONAL_ID.into(),
        producer_id: i64::MAX,
        producer_epoch: 0,
    }
}

fn commit(transaction: Option<v1::TransactionalProducer>) -> v1::CommitOffsetsRequest {
    v1::CommitOffsetsRequest {
        transaction,
        ..crate::groups::commit(GROUP, TOPIC, &[(0, 0)])
    }
}

fn partitions() -> Vec<v1::TopicPartitions> {
    vec![v1::TopicPartitions {
        topic: TOPIC.into(),
        partitions: vec![0],
    }]
}

fn join() -> v1::SessionRequest {
    let join = v1::JoinGroup {
        group: GROUP.into(),
        member_id: "m".into(),
        topics: vec![TOPIC.into()],
        ..Default::default()
    };
    v1::SessionRequest {
        request: Some(v1::session_request::Request::Join(join)),
    }
}

fn queue() -> v1::QueueName {
    v1::QueueName {
        topic: TOPIC.into(),
        group: GROUP.into(),
    }
}

fn member() -> v1::QueueMember {
    v1::QueueMember {
        queue: Some(queue()),
        member_id: "m".into(),
        ..Default::default()
    }
}

fn invalid_acls() -> v1::AclList {
    v1::AclList {
        acls: vec![v1::Acl::default()],
    }
}
