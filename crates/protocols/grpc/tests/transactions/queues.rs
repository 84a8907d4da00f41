//! Queues over topics with transactions.

use quipu_proto::v1::{
    self,
    SettleAction::{Accept, Reject},
};

use super::{send_plain, start};
use crate::queues::client::{Queue, eventually};

/// A queue scans its records only if it reads their headers.
const WITH_AND_WITHOUT_SCANS: [(&str, (&str, &str)); 2] = [
    ("a", ("quipu.share.headers", "true")),
    ("b", ("quipu.share.headers", "false")),
];

/// Receives and settles the next message. Returns its value.
async fn next(queue: &Queue, action: v1::SettleAction) -> bytes::Bytes {
    let message = queue.receive(1).await.remove(0);
    queue.settle(&message, action, None).await.unwrap();
    message.record.unwrap().value.unwrap()
}

#[tokio::test]
async fn a_queue_delivers_only_committed_records_and_becomes_empty() {
    let (node, mut producer) = start().await;
    for (topic, setting) in WITH_AND_WITHOUT_SCANS {
        let queue = Queue::create(&node, topic, &[setting]).await;
        // A queue that skipped these records one at a time would exceed the test's time limit.
        for _ in 0..10 {
            producer
                .send(topic, &vec!["aborted"; 20_000])
                .await
                .unwrap();
        }
        producer.abort().await.unwrap();
        producer.send(topic, &["committed"]).await.unwrap();
        send_plain(&node, topic, "plain").await;
        let (value, ended) = tokio::join!(next(&queue, Accept), producer.commit());
        assert_eq!((value, ended), ("committed".into(), Ok(())));
        assert_eq!(next(&queue, Accept).await, "plain");
        assert_eq!(queue.length().await, [0; 4]);

        producer.send(topic, &["aborted"]).await.unwrap();
        assert_eq!(queue.length().await, [0; 4]);
        producer.abort().await.unwrap();
        assert_eq!(queue.length().await, [0; 4]);
    }
}

#[tokio::test]
async fn read_uncommitted_delivers_open_and_aborted_records_but_no_markers() {
    let (node, mut producer) = start().await;
    for (topic, setting) in WITH_AND_WITHOUT_SCANS {
        let settings = [setting, ("share.isolation.level", "read_uncommitted")];
        let queue = Queue::create(&node, topic, &settings).await;
        let dead = Queue::create(&node, &format!("{topic}.{topic}.dead"), &[]).await;
        producer.send(topic, &["aborted"]).await.unwrap();
        producer.abort().await.unwrap();
        producer.send(topic, &["open"]).await.unwrap();
        for value in ["aborted", "open"] {
            assert_eq!(next(&queue, Reject).await, value);
            assert_eq!(next(&dead, Accept).await, value);
        }
        producer.commit().await.unwrap();
        eventually(async || queue.length().await == [0; 4]).await;

        // The decoded records in the cache must not reach a group with the other level.
        let other =
            Queue::with_group(&node, topic, &format!("{topic}-committed"), &[setting]).await;
        assert_eq!(next(&other, Accept).await, "open");
    }
}

#[tokio::test]
async fn a_queue_that_starts_at_the_end_receives_all_of_an_open_transaction() {
    let (node, mut producer) = start().await;
    send_plain(&node, "a", "old").await;
    producer.send("a", &["open"]).await.unwrap();
    let queue = Queue::create(&node, "a", &[("share.auto.offset.reset", "latest")]).await;
    producer.commit().await.unwrap();
    assert_eq!(next(&queue, Accept).await, "open");
}
