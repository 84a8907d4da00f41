//! Move tasks: their queues, their counts and their interruptions.

use quipu_broker::{
    Reason,
    api::{GroupId, NewQueue, QueueAction, QueueName},
};
use quipu_model::{Offset, PartitionId};
use serde_json::{Value, json};

use super::running::{Running, bodies, eventually};

fn arn(queue: &str) -> String {
    format!("arn:aws:sqs:us-east-1:123456789012:{queue}")
}

/// Returns the newest task of a queue, or nothing while the node starts.
async fn task(node: &Running, source: &str) -> Value {
    let params = json!({"SourceArn": arn(source)});
    let listed = node
        .endpoint
        .call_on(source, "ListMessageMoveTasks", params);
    listed.await["Results"][0].clone()
}

async fn complete(node: &Running, source: &str) {
    eventually(async || task(node, source).await["Status"] == "COMPLETED").await;
    assert_eq!(node.counts(source).await, [0; 3]);
}

/// Receives and deletes all messages.
async fn drain(node: &Running, queue: &str) -> Vec<Value> {
    let mut all = Vec::new();
    while node.counts(queue).await != [0; 3] {
        for message in node.receive(queue, json!({})).await {
            node.ok(queue, "DeleteMessage", message.clone()).await;
            all.push(message);
        }
    }
    all
}

fn dead_letters_to(queue: &str) -> Value {
    let policy = json!({"deadLetterTargetArn": arn(queue), "maxReceiveCount": 1000});
    json!({"RedrivePolicy": policy.to_string()})
}

#[tokio::test]
async fn a_task_needs_a_dead_letter_queue_and_a_destination_that_skips_copies() {
    let node = Running::start().await;
    node.create("dead", json!({})).await;
    node.create("jobs", dead_letters_to("dead")).await;
    let native = QueueName::new("native", "").unwrap();
    let creating = node
        .session
        .queues()
        .create_queue(&native, NewQueue::default());
    creating.await.unwrap();
    for (source, destination, cause) in [
        ("jobs", "dead", "is not a dead-letter queue"),
        ("dead", "native", "not created through SQS"),
    ] {
        let params = json!({"SourceArn": arn(source), "DestinationArn": arn(destination)});
        let starting = node.endpoint.call("StartMessageMoveTask", params);
        let refusal = starting.await.to_string();
        assert!(
            refusal.contains("InvalidParameterValue") && refusal.contains(cause),
            "{refusal}"
        );
        assert_eq!(task(&node, source).await, Value::Null);
    }
    node.stop().await;
}

#[tokio::test]
async fn the_count_of_a_running_task_has_each_message_that_has_left() {
    let node = Running::start().await;
    node.create("dead", json!({})).await;
    node.create("jobs", dead_letters_to("dead")).await;
    for _ in 0..30 {
        node.send("dead", "job").await;
    }
    let params = json!({
        "SourceArn": arn("dead"),
        "DestinationArn": arn("jobs"),
        "MaxNumberOfMessagesPerSecond": 1,
    });
    node.ok("", "StartMessageMoveTask", params).await;
    let departed = async || 30 - node.counts("dead").await.iter().sum::<u64>();
    eventually(async || departed().await > 0).await;
    let (before, task) = (departed().await, task(&node, "dead").await);
    let moved = task["ApproximateNumberOfMessagesMoved"].as_u64().unwrap();
    assert!((before..=departed().await).contains(&moved), "{task}");
    node.stop().await;
}

#[tokio::test]
async fn a_task_continues_after_a_restart() {
    let node = Running::start().await;
    let sent = Vec::from_iter((0..30).map(|it| it.to_string()));
    node.create("from.fifo", json!({})).await;
    node.create("to.fifo", dead_letters_to("from.fifo")).await;
    for body in &sent {
        node.send("from.fifo", body).await;
    }
    let params = json!({
        "SourceArn": arn("from.fifo"),
        "DestinationArn": arn("to.fifo"),
        "MaxNumberOfMessagesPerSecond": 10,
    });
    node.ok("", "StartMessageMoveTask", params).await;
    eventually(async || node.counts("to.fifo").await[0] > 0).await;

    let node = node.restart().await;
    complete(&node, "from.fifo").await;
    let task = task(&node, "from.fifo").await;
    assert_eq!(task["ApproximateNumberOfMessagesMoved"], 30);
    assert_eq!(bodies(&drain(&node, "to.fifo").await), sent);
    node.stop().await;
}

/// A reset of the source leaves what a crash leaves between the copies and their settlement.
#[tokio::test]
async fn a_repeated_step_doubles_nothing_even_if_its_copies_are_deleted() {
    let node = Running::start().await;
    for (suffix, has_destination) in [("-a", false), ("-b", true), (".fifo", false)] {
        let [jobs, dead, other] = ["jobs", "dead", "other"].map(|it| format!("{it}{suffix}"));
        let policy = json!({"deadLetterTargetArn": arn(&dead), "maxReceiveCount": 1});
        node.create(&dead, json!({})).await;
        node.create(&other, json!({})).await;
        node.create(&jobs, json!({"RedrivePolicy": policy.to_string()}))
            .await;
        node.send(&jobs, "job").await;
        eventually(async || {
            node.receive(&jobs, json!({"VisibilityTimeout": 0})).await;
            node.counts(&dead).await[0] == 1
        })
        .await;

        let destination = has_destination.then(|| arn(&other));
        let params = json!({"SourceArn": arn(&dead), "DestinationArn": destination});
        let target = if has_destination { &other } else { &jobs };
        for expected in [vec!["job"], vec![]] {
            assert_eq!(node.counts(&dead).await, [1, 0, 0]);
            node.ok("", "StartMessageMoveTask", params.clone()).await;
            complete(&node, &dead).await;
            assert_eq!(bodies(&drain(&node, target).await), expected, "{suffix}");

            let (topic, _) = node.session.topics().describe_topic(&dead).unwrap();
            let reset = [(
                topic.key(PartitionId::new(0)),
                QueueAction::Reset(Offset::ZERO),
            )];
            let group = GroupId::new(&dead).unwrap();
            let results = node
                .session
                .share_groups()
                .manage_queues(&group, &reset)
                .await;
            assert!(results[0].is_ok(), "{results:?}");
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn no_client_changes_the_state_of_a_task() {
    let node = Running::start().await;
    node.create("q", json!({})).await;
    let group = GroupId::new("q").unwrap();
    let state = [("quipu.label.sqs.move.1".to_owned(), "{}".to_owned())];
    let altering = node
        .session
        .share_groups()
        .alter_group(&group, state, Vec::new(), false);
    assert_eq!(altering.await.unwrap_err().reason, Reason::InvalidConfig);
    node.stop().await;
}
