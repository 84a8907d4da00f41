//! How long a queue keeps its messages.

use quipu_broker::api::{AlterClusterConfigRequest, NewTopic, OffsetRange, QueueName};
use quipu_model::{Offset, PartitionId, TimestampMs, batch::Record, headers};
use serde_json::json;

use super::running::{Running, bodies, eventually};

/// Returns a record as SQS or another protocol has sent it some seconds ago.
fn record(node: &Running, body: &str, age_seconds: i64, is_of_sqs: bool) -> Record {
    let id = headers::new(headers::SQS_ID, "00000000-0000-0000-0000-000000000001");
    Record {
        offset: Offset::ZERO,
        timestamp: TimestampMs::new(node.session.now().get() - 1000 * age_seconds),
        key: None,
        value: Some(body.to_owned().into()),
        headers: Vec::from_iter(is_of_sqs.then_some(id)),
    }
}

async fn append(node: &Running, queue: &str, body: &str, age_seconds: i64, is_of_sqs: bool) {
    let record = record(node, body, age_seconds, is_of_sqs);
    let sent = node.session.queues().send(queue, &[record]).await.unwrap();
    assert!(sent[0].is_ok(), "{sent:?}");
}

#[tokio::test]
async fn a_message_ends_with_its_retention_period() {
    let node = Running::start().await;
    for queue in ["received", "counted", "mixed"] {
        node.create(queue, json!({"MessageRetentionPeriod": "600"}))
            .await;
        append(&node, queue, "old", 700, true).await;
        append(&node, queue, "imported or old", 700, queue != "mixed").await;
        append(&node, queue, "fresh", 300, true).await;
    }
    assert_eq!(
        bodies(&node.receive("received", json!({})).await),
        ["fresh"]
    );
    assert_eq!(node.counts("counted").await, [1, 0, 0]);
    let mixed = node.receive("mixed", json!({})).await;
    assert_eq!(bodies(&mixed), ["imported or old", "fresh"]);

    let shorter = json!({"Attributes": {"MessageRetentionPeriod": "200"}});
    node.ok("counted", "SetQueueAttributes", shorter).await;
    assert!(node.receive("counted", json!({})).await.is_empty());
    node.stop().await;
}

/// No request meets the old messages before the change.
#[tokio::test]
async fn a_longer_period_brings_no_expired_message_back() {
    let node = Running::start().await;
    for queue in ["attribute", "setting", "unlimited"] {
        node.create(queue, json!({"MessageRetentionPeriod": "600"}))
            .await;
        append(&node, queue, "expired", 700, true).await;
        append(&node, queue, "fresh", 300, true).await;
    }
    for seconds in ["3600", "7200"] {
        let longer = json!({"Attributes": {"MessageRetentionPeriod": seconds}});
        node.ok("attribute", "SetQueueAttributes", longer).await;
    }
    for (queue, period_ms) in [("setting", "3600000"), ("unlimited", "-1")] {
        let set = [("retention.ms".to_owned(), period_ms.to_owned())].into();
        let altering = node.session.topics().alter_topic(queue, set, Vec::new());
        altering.await.unwrap();
    }
    for queue in ["attribute", "setting", "unlimited"] {
        let received = node.receive(queue, json!({})).await;
        assert_eq!(bodies(&received), ["fresh"], "{queue}");
    }
    node.stop().await;
}

#[tokio::test]
async fn a_longer_default_of_the_cluster_brings_no_expired_message_back() {
    let node = Running::start().await;
    let set_default = async |period_ms: &str| {
        let alter = AlterClusterConfigRequest {
            set: [("log.retention.ms".to_owned(), period_ms.to_owned())].into(),
            confirm_deletion: true,
            ..AlterClusterConfigRequest::default()
        };
        node.session.operations().alter_config(alter).await.unwrap();
    };
    set_default("600000").await;
    let topic = NewTopic {
        name: "q".to_owned(),
        partitions: Some(1),
        replication_factor: None,
        placement: Vec::new(),
        settings: [].into(),
    };
    node.session.topics().create_topic(topic).await.unwrap();
    node.create("q", json!({})).await;
    // One batch, so that retention cannot delete the first record alone.
    let records = [
        record(&node, "expired", 700, true),
        record(&node, "fresh", 300, true),
    ];
    node.session.queues().send("q", &records).await.unwrap();
    set_default("3600000").await;
    assert_eq!(bodies(&node.receive("q", json!({})).await), ["fresh"]);
    node.stop().await;
}

#[tokio::test]
async fn only_finished_messages_give_their_space_back() {
    let node = Running::start().await;
    node.create("q", json!({})).await;
    let body = "a".repeat(1_000_000);
    for _ in 0..140 {
        append(&node, "q", &body, 0, true).await;
    }
    let (queue, partition) = (QueueName::new("q", "").unwrap(), PartitionId::new(0));
    let start = || {
        let (_, partitions) = node.session.topics().describe_topic("q").unwrap();
        partitions[0].extent.as_ref().unwrap().log_start.get()
    };
    let first = [OffsetRange::new(Offset::ZERO, Offset::new(40))];
    let removing = node
        .session
        .queues()
        .remove_messages(&queue, partition, &first);
    assert_eq!(removing.await.unwrap(), 40);
    eventually(async || start() > 0).await;
    assert!(start() <= 40, "{}", start());
    assert_eq!(node.counts("q").await, [100, 0, 0]);

    node.ok("q", "PurgeQueue", json!({})).await;
    eventually(async || start() > 40).await;
    node.stop().await;
}
