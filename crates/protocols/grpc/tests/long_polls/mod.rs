//! Tests when a fetch with `min_bytes` waits.

#![allow(clippy::unwrap_used, reason = "a test's helper fails the test")]

use std::time::Duration;

use quipu_proto::v1;
use tokio::time::{Instant, timeout};

use crate::support::{Node, fetch, records_request};

const BATCHES: u64 = 10;

#[tokio::test]
async fn fetch_waits_for_min_bytes_only_at_the_end_of_the_log() {
    let node = Node::start().await;
    let mut log = node.log().await;
    let value = "x".repeat(1000);
    // A read ends at its limit in the first topic, and with its segment in the second.
    for (topic, segment_bytes, max_bytes) in [("limit", 1 << 20, 2500), ("segment", 4096, 1 << 20)]
    {
        let create = v1::CreateTopicRequest {
            name: topic.to_owned(),
            partitions: 1,
            config: [("segment.bytes".to_owned(), segment_bytes.to_string())].into(),
            ..v1::CreateTopicRequest::default()
        };
        node.admin().await.create_topic(create).await.unwrap();
        for _ in 0..BATCHES {
            let request = records_request(topic, 0, &[&value]);
            log.produce(request).await.unwrap();
        }
        let request = |offset, max_wait_ms| v1::FetchRequest {
            min_bytes: max_bytes,
            max_bytes,
            max_wait_ms,
            ..fetch(topic, 0, offset)
        };
        let backlog = timeout(Duration::from_secs(30), log.fetch(request(0, 300_000))).await;
        let backlog = backlog.expect(topic).unwrap().into_inner();
        assert!(
            (1..BATCHES).contains(&backlog.next_offset.unwrap()),
            "{topic}"
        );

        let began = Instant::now();
        let last = log.fetch(request(BATCHES - 1, 100)).await.unwrap();
        assert_eq!(last.into_inner().next_offset, Some(BATCHES));
        assert!(began.elapsed() >= Duration::from_millis(100), "{topic}");
    }
    node.stop().await;
}
