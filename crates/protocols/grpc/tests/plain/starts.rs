//! The start, the timeout and the lag of a polling consumer.

use bytes::Bytes;
use quipu_proto::v1::{self, ErrorReason, open_consumer_request::Start};

use super::client::{Client, add_partitions, read_request, reason, values};
use crate::support::{Node, records_request};

async fn start(texts: &[&str]) -> (Node, Client) {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let client = Client::of(&node).await;
    client.fill("orders", texts).await;
    (node, client)
}

async fn open(client: &Client, start: Start) -> Bytes {
    let options = v1::OpenConsumerRequest {
        start: Some(start),
        ..Default::default()
    };
    client.consumer_with("orders", options).await.unwrap()
}

fn at(consumer: &Bytes, next_offset: Option<u64>) -> v1::PollRequest {
    v1::PollRequest {
        consumer: consumer.clone(),
        max_records: 1,
        positions: vec![v1::PartitionPosition {
            partition: 0,
            next_offset,
        }],
    }
}

#[tokio::test]
async fn latest_is_the_end_when_the_consumer_opens_and_yields_to_the_offsets_of_the_group() {
    let (node, client) = start(&["old"]).await;
    let mut consumer = open(&client, Start::Latest(true)).await;
    client.fill("orders", &["a", "b", "c"]).await;
    let first = client.records(&mut consumer, 1).await.unwrap();
    assert_eq!(values(&first.records), ["a"]);
    assert_eq!(first.lag, [(0, 2)].into());
    let second = client.poll(&first.consumer, 1).await.unwrap();
    assert_eq!(second.lag, [(0, 1)].into());
    client.close(&second.consumer).await.unwrap();

    let mut next = open(&client, Start::Latest(true)).await;
    let rest = client.records(&mut next, 0).await.unwrap();
    assert_eq!(values(&rest.records), ["c"]);
    assert_eq!(rest.lag, [(0, 0)].into());
    node.stop().await;
}

#[tokio::test]
async fn latest_applies_only_to_the_first_start_of_the_group() {
    let (node, client) = start(&["old"]).await;
    // This consumer crashes before its first poll.
    open(&client, Start::Latest(true)).await;
    client.fill("orders", &["meanwhile"]).await;
    add_partitions(&node, "orders", 2).await;
    let added = records_request("orders", 1, &["added"]);
    // A read waits for the leader.
    client.read(read_request("orders", 1)).await.unwrap();
    node.log().await.produce(added).await.unwrap();

    let mut next = open(&client, Start::Latest(true)).await;
    let mut received = Vec::new();
    while received.len() < 2 {
        let polled = client.records(&mut next, 0).await.unwrap();
        received.extend(values(&polled.records));
        next = polled.consumer;
    }
    received.sort();
    assert_eq!(received, ["added", "meanwhile"]);
    node.stop().await;
}

#[tokio::test]
async fn a_time_selects_the_first_record_that_is_not_older() {
    let (node, client) = start(&["now"]).await;
    let mut consumer = open(&client, Start::TimestampMs(i64::MAX / 2)).await;
    client.fill("orders", &["later"]).await;
    let polled = client.records(&mut consumer, 0).await.unwrap();
    assert_eq!(values(&polled.records), ["later"]);
    node.stop().await;
}

#[tokio::test]
async fn own_offsets_count_even_if_the_group_has_later_ones() {
    let (node, client) = start(&["a", "b", "c"]).await;
    let mut usual = client.consumer("orders", false).await;
    let all = client.records(&mut usual, 0).await.unwrap();
    let unasked = client.poll_with(&at(&all.consumer, None)).await;
    assert_eq!(reason(unasked), ErrorReason::InvalidRequest);
    client.close(&all.consumer).await.unwrap();

    for (position, expected) in [(Some(1), ["b", "c"]), (None, ["a", "b"])] {
        let mut asking = v1::PollResponse {
            consumer: open(&client, Start::OwnOffsets(true)).await,
            ..Default::default()
        };
        while asking.partitions.is_empty() {
            asking = client.poll(&asking.consumer, 1).await.unwrap();
        }
        // Without an answer, the consumer reads nothing and asks again.
        let asking = client.poll(&asking.consumer, 1).await.unwrap();
        assert_eq!((asking.awaits_positions, asking.records), (vec![0], vec![]));
        let first = client
            .poll_with(&at(&asking.consumer, position))
            .await
            .unwrap();
        let repeated = client.poll_with(&at(&asking.consumer, position)).await;
        assert_eq!(repeated.as_ref(), Ok(&first));
        let second = client.poll(&first.consumer, 1).await.unwrap();
        assert_eq!(values(&[first.records, second.records].concat()), expected);
        assert!(second.awaits_positions.is_empty());
        client.close(&second.consumer).await.unwrap();
    }
    node.stop().await;
}

#[tokio::test]
async fn a_silent_consumer_loses_its_partitions_after_its_own_timeout() {
    let (node, client) = start(&["a"]).await;
    let with_timeout = |session_timeout_ms| v1::OpenConsumerRequest {
        session_timeout_ms,
        ..Default::default()
    };
    let in_seconds = client.consumer_with("orders", with_timeout(30)).await;
    assert_eq!(reason(in_seconds), ErrorReason::InvalidRequest);
    let mut silent = client
        .consumer_with("orders", with_timeout(5000))
        .await
        .unwrap();
    let began = tokio::time::Instant::now();
    client.records(&mut silent, 0).await.unwrap();
    let mut other = client.consumer("orders", false).await;
    let polled = client.records(&mut other, 0).await.unwrap();
    assert_eq!(values(&polled.records), ["a"]);
    assert!(began.elapsed().as_secs() < 45, "the default has applied");
    node.stop().await;
}
