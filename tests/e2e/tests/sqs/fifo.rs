//! The promises of FIFO queues.

use serde_json::json;

use super::running::{Running, bodies};

#[tokio::test]
async fn a_shorter_delay_applies_to_delayed_messages_and_keeps_their_order() {
    let node = Running::start().await;
    node.create("q.fifo", json!({"DelaySeconds": "900"})).await;
    node.send("q.fifo", "scheduled").await;
    assert_eq!(node.counts("q.fifo").await, [0, 0, 1]);
    node.send("q.fifo", "not scanned").await;
    let no_delay = json!({"Attributes": {"DelaySeconds": "0"}});
    node.ok("q.fifo", "SetQueueAttributes", no_delay).await;
    node.send("q.fifo", "not delayed").await;
    let received = node.receive("q.fifo", json!({})).await;
    assert_eq!(
        bodies(&received),
        ["scheduled", "not scanned", "not delayed"]
    );
    node.stop().await;
}

#[tokio::test]
async fn a_repeated_attempt_gets_the_same_messages_and_handles_after_a_restart() {
    let node = Running::start().await;
    node.create("q.fifo", json!({"VisibilityTimeout": "3600"}))
        .await;
    for body in ["a", "b"] {
        node.send("q.fifo", body).await;
    }
    let attempt = |id| json!({"ReceiveRequestAttemptId": id, "WaitTimeSeconds": 20});
    let first = node.receive("q.fifo", attempt("1")).await;
    assert_eq!(bodies(&first), ["a", "b"]);
    assert_eq!(node.receive("q.fifo", attempt("1")).await, first);
    let other = json!({"ReceiveRequestAttemptId": "2"});
    assert!(node.receive("q.fifo", other).await.is_empty());

    let node = node.restart().await;
    node.send("q.fifo", "c").await;
    assert_eq!(node.receive("q.fifo", attempt("1")).await, first);
    for message in first {
        node.ok("q.fifo", "DeleteMessage", message).await;
    }
    assert_eq!(bodies(&node.receive("q.fifo", attempt("1")).await), ["c"]);
    node.stop().await;
}
