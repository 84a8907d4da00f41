//! `Read`, and the quotas of the service.

use std::time::Duration;

use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_proto::v1::{self, ErrorReason, list_offsets_request::Latest, read_request::Start};
use tokio::time::Instant;

use super::client::{Client, delete_before, plain, read_request, reason, values};
use crate::support::{Node, batch_request};

fn from(start: Start) -> v1::ReadRequest {
    v1::ReadRequest {
        start: Some(start),
        ..read_request("orders", 0)
    }
}

#[tokio::test]
async fn a_read_starts_at_the_oldest_record_an_offset_a_time_or_the_end() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let client = Client::of(&node).await;
    let mut records = plain(&["a", "b", "c", "key:d"]);
    for (record, time) in records.iter_mut().zip(10..) {
        record.timestamp_ms = Some(time);
    }
    let producer = client.producer("orders").await;
    client.append_records(&producer, records).await.unwrap();
    delete_before(&node, "orders", 1).await;
    for (request, expected) in [
        (read_request("orders", 0), "bcd"),
        (from(Start::Offset(2)), "cd"),
        (from(Start::TimestampMs(13)), "d"),
        (from(Start::Latest(Latest {})), ""),
    ] {
        let read = client.read(request).await.unwrap();
        assert_eq!(values(&read.records).concat(), expected);
        assert_eq!((read.next_offset, read.end_offset), (4, 4));
    }
    let small = v1::ReadRequest {
        max_bytes: 1,
        ..from(Start::Offset(1))
    };
    assert_eq!(client.read(small).await.unwrap().next_offset, 2);
    let last = &client.read(from(Start::Offset(3))).await.unwrap().records[0];
    assert_eq!(
        (last.offset, last.key(), last.timestamp_ms()),
        (3, &b"key"[..], 13)
    );
    for offset in [0, 5] {
        let read = client.read(from(Start::Offset(offset))).await;
        assert_eq!(reason(read), ErrorReason::OffsetOutOfRange);
    }
    let missing = client.read(read_request("orders", 1)).await;
    assert_eq!(reason(missing), ErrorReason::UnknownPartition);
    node.stop().await;
}

#[tokio::test]
async fn the_id_of_a_topic_keeps_a_read_from_its_successor() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let client = Client::of(&node).await;
    let with_id = |topic_id: &str| v1::ReadRequest {
        topic_id: topic_id.to_owned(),
        ..read_request("orders", 0)
    };
    let id = client.read(with_id("")).await.unwrap().topic_id;
    client.read(with_id(&id)).await.unwrap();
    node.delete("orders").await;
    node.create("orders", 1).await;
    assert_eq!(
        reason(client.read(with_id(&id)).await),
        ErrorReason::UnknownTopic
    );
    assert_eq!(
        reason(client.read(with_id("x")).await),
        ErrorReason::InvalidRequest
    );
    node.stop().await;
}

#[tokio::test]
async fn quotas_delay_the_next_append_read_and_poll() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let quota = v1::AlterQuotaRequest {
        produce_bytes_per_second: Some(10_000),
        fetch_bytes_per_second: Some(10_000),
        ..Default::default()
    };
    node.admin().await.alter_quota(quota).await.unwrap();
    let client = Client::of(&node).await;
    // The burst covers one second of the rate, so each transfer costs at least 300 ms.
    let (large, delay) = ("x".repeat(13_000), Duration::from_millis(300));
    let (producer, began) = (client.producer("orders").await, Instant::now());
    let appended = client.append(&producer, &[&large]).await.unwrap();
    client.append(&appended.producer, &["small"]).await.unwrap();
    assert!(began.elapsed() >= delay);

    let (mut consumer, began) = (client.consumer("orders", false).await, Instant::now());
    let polled = client.records(&mut consumer, 0).await.unwrap();
    assert!(
        polled.throttle_time_ms >= 300,
        "{}",
        polled.throttle_time_ms
    );
    let read = client.read(read_request("orders", 0)).await.unwrap();
    assert!(began.elapsed() >= delay);
    assert!(read.throttle_time_ms >= 300, "{}", read.throttle_time_ms);
    client.poll(&polled.consumer, 0).await.unwrap();
    // The first second is the burst.
    assert!(began.elapsed() >= Duration::from_millis(1500));
    node.stop().await;
}

#[tokio::test]
async fn a_compressed_record_is_read_if_a_response_has_the_memory() {
    // Responses may use 4 MiB, and the decompression 2 MiB.
    let node = Node::start_with(|config| config.memory_bytes = 8 << 20).await;
    node.create("orders", 1).await;
    let (mut builder, sizes) = (
        BatchBuilder::new(Compression::Zstd),
        [10, 3 << 20, 5 << 20, 20],
    );
    for size in sizes {
        builder.append(TimestampMs::new(1), None, Some(&vec![b'x'; size]), &[]);
    }
    let request = batch_request("orders", 0, builder.build().unwrap().into_bytes());
    node.log().await.produce(request).await.unwrap();
    let client = Client::of(&node).await;
    for (offset, size) in (0..).zip(sizes) {
        let request = v1::ReadRequest {
            max_bytes: 1000,
            ..from(Start::Offset(offset))
        };
        match client.read(request).await {
            Ok(read) => {
                let found = Vec::from_iter(read.records.iter().map(|it| it.value().len()));
                assert_eq!((found, read.next_offset), (vec![size], offset + 1));
                assert_ne!(offset, 2);
            }
            Err(error) => {
                assert_eq!((offset, error.reason()), (2, ErrorReason::BatchTooLarge));
                assert!(error.message.contains("the response needs"), "{error:?}");
            }
        }
    }
    node.stop().await;
}
