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
