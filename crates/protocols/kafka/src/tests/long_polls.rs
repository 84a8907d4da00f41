//! Tests when a fetch with `min_bytes` waits.

use tokio::time::{Instant, timeout};

use super::{calls::add, *};

const BATCHES: i64 = 10;
const LARGE: i32 = 1 << 20;

/// Creates a topic with batches of about 1,070 bytes.
async fn fill(client: &mut Client, topic: &str, segment_bytes: i32) {
    client.create(topic).await;
    let mut request = IncrementalAlterConfigsRequest::default();
    let resource = add(&mut request.resources);
    (resource.resource_type, resource.resource_name) = (2, topic.into());
    let setting = add(&mut resource.configs);
    setting.name = "segment.bytes".into();
    setting.value = Some(segment_bytes.to_string().into());
    client.ask_until_ok(&request).await;
    for offset in 0..BATCHES {
        client.produce(1, -1, topic, batch(&"x".repeat(1000))).await;
        assert_eq!(error_and_offset(client.receive().await.1), (0, offset));
    }
}

/// Returns a fetch that waits for `max_bytes`, given each topic with its offset and its limit.
fn request(topics: &[(&str, i64, i32)], max_bytes: i32, max_wait_ms: i32) -> FetchRequest {
    let topics = topics.iter().map(|&(name, offset, limit)| FetchTopic {
        topic: name.into(),
        partitions: vec![FetchPartition {
            fetch_offset: offset,
            partition_max_bytes: limit,
            ..FetchPartition::default()
        }],
        ..FetchTopic::default()
    });
    FetchRequest {
        min_bytes: max_bytes,
        max_bytes,
        topics: topics.collect(),
        ..fetch_at(0, max_wait_ms)
    }
}

fn record_bytes(response: &FetchResponse) -> usize {
    let partitions = response.responses.iter().flat_map(|it| &it.partitions);
    let records = partitions.filter_map(|it| it.records.as_ref());
    records.map(Bytes::len).sum()
}

#[test]
fn fetch_waits_for_min_bytes_only_at_the_end_of_all_logs() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        fill(&mut client, "whole", LARGE).await;
        fill(&mut client, "split", 4096).await;
        let last = [("whole", BATCHES - 1, LARGE), ("split", BATCHES - 1, LARGE)];
        let cases: [(_, &[_], _); 4] = [
            ("the limit of a partition", &[("whole", 0, 2500)], LARGE),
            ("the limit of the response", &[("whole", 0, LARGE)], 2500),
            ("a segment", &[last[0], ("split", 0, LARGE)], LARGE),
            ("a last batch that does not fit", &last, 1500),
        ];
        for (end, topics, max_bytes) in cases {
            let request = request(topics, max_bytes, 300_000);
            let fetching = client.ask_in(&request, FETCH_VERSION);
            let response = timeout(Duration::from_secs(30), fetching).await.expect(end);
            let bytes = record_bytes(&response);
            assert!((1000..6000).contains(&bytes), "{end}: {bytes}");
        }

        let (began, request) = (Instant::now(), request(&last, LARGE, 100));
        let response = client.ask_in(&request, FETCH_VERSION).await;
        assert!(record_bytes(&response) > 2000);
        assert!(began.elapsed() >= Duration::from_millis(100));
    });
}
