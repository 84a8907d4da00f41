//! The isolation levels of Fetch and ListOffsets.

use quipu_model::Decision::{Abort, Commit};

use super::{
    Producer, READ_COMMITTED, READ_UNCOMMITTED, V1, V2, add, build, connect, fetch_at, visible,
    with_producer,
};
use crate::wire::messages::{
    fetch_request::FetchRequest, list_offsets_request::ListOffsetsRequest,
};

#[test]
fn readers_get_exactly_the_committed_records_from_any_offset() {
    with_producer(&[V1, V2], async |mut p| {
        let mut other = Producer::start(p.address, "other", p.version).await;
        // Each value is the offset of its record.
        p.send("0").await;
        other.send("1").await;
        p.send("2").await;
        p.end(Abort).await;
        p.send("4").await;
        other.end(Commit).await;
        other.send("6").await;
        p.end(Commit).await;
        p.send("8").await;
        other.end(Abort).await;
        for offset in 0..=10 {
            let data = p.fetch(offset, READ_COMMITTED).await;
            assert_eq!((data.last_stable_offset, data.high_watermark), (8, 10));
            let expected = [1, 4].into_iter().filter(|it| *it >= offset);
            let expected: Vec<_> = expected.map(|it| it.to_string()).collect();
            assert_eq!(visible(&data), expected, "from {offset}");
        }
        let all = p.fetch(0, READ_UNCOMMITTED).await;
        assert_eq!(visible(&all), ["0", "1", "2", "4", "6", "8"]);
        assert_eq!(
            (all.last_stable_offset, all.aborted_transactions),
            (8, None)
        );
    });
}

#[test]
fn long_poll_in_a_session_ends_with_the_commit() {
    with_producer(&[V2], async |mut p| {
        p.send("a").await;
        let mut reader = connect(p.address).await;
        let mut request = fetch_at(0, 0);
        (request.isolation_level, request.session_epoch) = (READ_COMMITTED, 0);
        request.session_id = reader.ask_in(&request, 12).await.session_id;
        request.topics.clear();
        // The wait is longer than the time limit of the test.
        (request.session_epoch, request.max_wait_ms) = (1, 300_000);
        reader.post(&request, 12).await;
        p.send("b").await;
        p.end(Commit).await;
        let response = reader.response::<FetchRequest>(12).await;
        assert_eq!(visible(&response.responses[0].partitions[0]), ["a", "b"]);
    });
}

/// Returns the latest offset, the first one by time, and the one with the greatest timestamp.
async fn listed(p: &mut Producer, isolation_level: i8) -> Vec<i64> {
    let request = build(|r: &mut ListOffsetsRequest| {
        r.isolation_level = isolation_level;
        let topic = add(&mut r.topics);
        topic.name = "orders".into();
        for timestamp in [-1, 0, -3] {
            add(&mut topic.partitions).timestamp = timestamp;
        }
    });
    let topics = p.expect(&request, 7, &[]).await.topics;
    topics[0].partitions.iter().map(|it| it.offset).collect()
}

#[test]
fn listed_offsets_end_at_the_last_stable_offset() {
    with_producer(&[V2], async |mut p| {
        p.send("a").await;
        assert_eq!(listed(&mut p, READ_UNCOMMITTED).await, [1, 0, 0]);
        assert_eq!(listed(&mut p, READ_COMMITTED).await, [0, -1, -1]);
        p.end(Commit).await;
        assert_eq!(listed(&mut p, READ_COMMITTED).await, [2, 0, 0]);
    });
}
