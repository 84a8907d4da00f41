//! What readers receive with each isolation level.

use futures::TryStreamExt;
use quipu_proto::v1::{
    self, ErrorReason,
    Isolation::{ReadCommitted, ReadUncommitted},
    list_offsets_request::{At, Latest},
};
use tokio::time::timeout;

use super::{
    producer::{PATIENCE, Producer},
    send_plain, start, values,
};
use crate::support::{Node, error_of, fetch};

fn follow(isolation: v1::Isolation, end_offset: Option<u64>) -> v1::FetchStreamRequest {
    v1::FetchStreamRequest {
        topic: "a".into(),
        isolation: isolation.into(),
        end_offset,
        ..Default::default()
    }
}

async fn messages(node: &Node, request: v1::FetchStreamRequest) -> Vec<v1::FetchResponse> {
    let stream = node.log().await.fetch_stream(request).await.unwrap();
    timeout(PATIENCE, stream.into_inner().try_collect())
        .await
        .unwrap()
        .unwrap()
}

/// Writes "yes", "no", two markers, "open" and "plain". The last stable offset is 4.
async fn start_with_mixed_log() -> (Node, Producer) {
    let (node, mut producer) = start().await;
    let mut other = Producer::start(&node, "other").await;
    producer.send("a", &["yes"]).await.unwrap();
    other.send("a", &["no"]).await.unwrap();
    producer.commit().await.unwrap();
    other.abort().await.unwrap();
    producer.send("a", &["open"]).await.unwrap();
    send_plain(&node, "a", "plain").await;
    (node, producer)
}

#[tokio::test]
async fn all_methods_honor_the_isolation_level_and_hide_markers() {
    let (node, _) = start_with_mixed_log().await;
    let mut log = node.log().await;
    for (isolation, expected, end, by_time) in [
        (ReadCommitted, vec!["yes"], 4, 4),
        (ReadUncommitted, vec!["yes", "no", "open", "plain"], 6, 5),
    ] {
        let request = v1::FetchRequest {
            isolation: isolation.into(),
            ..fetch("a", 0, 0)
        };
        let fetched = log.fetch(request.clone()).await.unwrap().into_inner();
        assert_eq!(values(&fetched), expected);
        assert_eq!(fetched.next_offset, Some(end));
        assert_eq!(
            (fetched.last_stable_offset, fetched.high_watermark),
            (Some(4), 6)
        );
        let decoded = log.fetch_records(request).await.unwrap().into_inner();
        assert_eq!(decoded.records.len(), expected.len());
        assert_eq!((decoded.next_offset, decoded.last_stable_offset), (end, 4));
        for max_bytes in [0, 1] {
            let streamed = messages(
                &node,
                v1::FetchStreamRequest {
                    max_bytes,
                    ..follow(isolation, Some(end))
                },
            )
            .await;
            assert_eq!(
                streamed.iter().flat_map(values).collect::<Vec<_>>(),
                expected
            );
            assert_eq!(streamed.last().unwrap().next_offset, Some(end));
        }
        // Only the markers and "plain" have a timestamp after 1.
        for (at, offset) in [(At::Latest(Latest {}), end), (At::TimestampMs(2), by_time)] {
            let request = v1::ListOffsetsRequest {
                topic: "a".into(),
                partition: 0,
                at: Some(at),
                isolation: isolation.into(),
                ..Default::default()
            };
            assert_eq!(
                log.list_offsets(request).await.unwrap().get_ref().offset,
                offset,
                "{at:?}"
            );
        }
    }
    let unknown = log
        .fetch(v1::FetchRequest {
            isolation: 2,
            ..fetch("a", 0, 0)
        })
        .await;
    assert_eq!(
        error_of(&unknown.unwrap_err()).reason(),
        ErrorReason::InvalidRequest
    );
}

#[tokio::test]
async fn readers_past_the_last_stable_offset_wait_for_it() {
    let (node, mut producer) = start_with_mixed_log().await;
    let mut log = node.log().await;
    for offset in 4..=6 {
        let fetched = log.fetch(fetch("a", 0, offset)).await.unwrap().into_inner();
        assert_eq!(
            (fetched.batches.len(), fetched.next_offset),
            (0, Some(offset))
        );
    }
    let past = log.fetch(fetch("a", 0, 7)).await.unwrap_err();
    assert_eq!(error_of(&past).reason(), ErrorReason::OffsetOutOfRange);

    let mut stream = log
        .fetch_stream(follow(ReadCommitted, None))
        .await
        .unwrap()
        .into_inner();
    let mut next = async || timeout(PATIENCE, stream.message()).await.unwrap().unwrap();
    assert_eq!(values(&next().await.unwrap()), ["yes"]);
    let polling = log.fetch(v1::FetchRequest {
        min_bytes: 1,
        max_wait_ms: 300_000,
        ..fetch("a", 0, 5)
    });
    let (polled, ()) = tokio::join!(timeout(PATIENCE, polling), async {
        producer.send("a", &["more"]).await.unwrap();
        producer.commit().await.unwrap();
    });
    assert_eq!(
        values(polled.unwrap().unwrap().get_ref()),
        ["plain", "more"]
    );
    assert_eq!(values(&next().await.unwrap()), ["open", "plain", "more"]);
}

#[tokio::test]
async fn many_small_transactions_arrive_in_one_message() {
    let (node, mut producer) = start().await;
    for (value, commit) in [("yes", true), ("no", false)].repeat(10) {
        producer.send("a", &[value]).await.unwrap();
        producer.end(commit).await.unwrap();
    }
    let streamed = messages(&node, follow(ReadCommitted, Some(40))).await;
    assert_eq!(
        streamed.iter().map(values).collect::<Vec<_>>(),
        [["yes"; 10]]
    );
}
