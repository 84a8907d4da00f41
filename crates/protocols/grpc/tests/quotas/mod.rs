//! Tests quotas and the memory limit of responses over gRPC.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::time::Duration;

use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use quipu_proto::v1::{self, ErrorReason};
use tokio::time::{Instant, sleep};
use tonic::{Request, Streaming, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use crate::support::{Node, batch, batch_request, error_of, fetch, records, records_request};

/// Creates a request with a client id.
fn with_client_id<T>(client: &'static str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let name = client.parse().unwrap();
    request.metadata_mut().insert("quipu-client-id", name);
    request
}

fn quota(client: Option<&str>, produce: Option<u64>, fetch: Option<u64>) -> v1::AlterQuotaRequest {
    v1::AlterQuotaRequest {
        user: None,
        client_id: client.map(str::to_owned),
        produce_bytes_per_second: produce,
        fetch_bytes_per_second: fetch,
    }
}

async fn alter(node: &Node, quota: v1::AlterQuotaRequest) -> v1::Quota {
    let altered = node.admin().await.alter_quota(quota).await.unwrap();
    altered.into_inner().quota.unwrap()
}

async fn listed(node: &Node) -> Vec<v1::Quota> {
    let mut admin = node.admin().await;
    let listed = admin.list_quotas(v1::ListQuotasRequest {}).await;
    listed.unwrap().into_inner().quotas
}

#[tokio::test]
async fn over_quota_producer_is_throttled() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    alter(&node, quota(Some("slow"), Some(10_000), None)).await;
    let mut log = node.log().await;
    let request = records_request("orders", 0, &[&"x".repeat(15_000)]);

    let began = Instant::now();
    let answer = log
        .produce(with_client_id("slow", request.clone()))
        .await
        .unwrap();
    // The burst covers one second of the rate.
    let wait_ms = answer.into_inner().throttle_time_ms;
    assert!((500..600).contains(&wait_ms), "{wait_ms}");
    for other in [
        with_client_id("quick", request.clone()),
        Request::new(request.clone()),
    ] {
        let answer = log.produce(other).await.unwrap().into_inner();
        assert_eq!(answer.throttle_time_ms, 0);
    }
    let early = records_request("orders", 0, &["early"]);
    let answer = log
        .produce(with_client_id("slow", early))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(answer.base_offset, Some(3));
    assert!(began.elapsed() >= Duration::from_millis(wait_ms.into()));
    let (_, metrics) = node.http("/metrics").await;
    assert!(metrics.contains("quipu_throttled_bytes_total{traffic=\"produce\"} 15"));
    node.stop().await;
}

#[tokio::test]
async fn produce_stream_is_read_at_quota_rate() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    alter(&node, quota(None, Some(10_000), None)).await;
    let value = "x".repeat(5_000);
    let requests = (0..6).map(|number| v1::ProduceRequest {
        correlation_id: number,
        ..records_request("orders", 0, &[&value])
    });
    let requests: Vec<_> = requests.collect();
    let began = Instant::now();
    let mut log = node.log().await;
    let answers = log
        .produce_stream(with_client_id("any", stream::iter(requests)))
        .await;
    let answers: Vec<_> = answers.unwrap().into_inner().collect().await;
    let answers = answers.into_iter().map(Result::unwrap);
    let answers: Vec<_> = answers
        .map(|answer| (answer.correlation_id, answer.base_offset))
        .collect();
    let all: Vec<_> = (0..6).map(|number| (number, Some(number))).collect();
    assert_eq!(answers, all);
    // The client had to pay for 25 kB before the broker read the last request. The burst covers one
    // second of the rate.
    assert!(began.elapsed() >= Duration::from_millis(1500));
    node.stop().await;
}

#[tokio::test]
async fn over_quota_consumer_gets_smaller_responses() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    for _ in 0..3 {
        let request = records_request("orders", 0, &[&"x".repeat(5_000)]);
        log.produce(request).await.unwrap();
    }
    alter(&node, quota(Some("slow"), None, Some(4_000))).await;
    let began = Instant::now();
    let read = log
        .fetch(with_client_id("slow", fetch("orders", 0, 0)))
        .await
        .unwrap();
    assert_eq!(records(read.into_inner().batches).len(), 1);
    let read = log.fetch(fetch("orders", 0, 0)).await.unwrap().into_inner();
    assert_eq!((records(read.batches).len(), read.throttle_time_ms), (3, 0));

    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        end_offset: Some(3),
        ..v1::FetchStreamRequest::default()
    };
    let stream = log
        .fetch_stream(with_client_id("slow", request))
        .await
        .unwrap();
    let messages: Vec<_> = stream.into_inner().map(Result::unwrap).collect().await;
    let offsets = messages
        .iter()
        .flat_map(|message| records(message.batches.clone()));
    let offsets: Vec<_> = offsets.map(|(offset, _)| offset).collect();
    assert_eq!(offsets, [0, 1, 2]);
    // Each message exceeds one second of the rate.
    assert!(messages.iter().all(|it| it.throttle_time_ms >= 250));
    // The client had to pay for 15 kB before the last message. The burst covers one second of the
    // rate.
    assert!(began.elapsed() >= Duration::from_millis(2750));
    node.stop().await;
}

#[tokio::test]
async fn quotas_survive_restart_and_invalid_ones_are_rejected() {
    let node = Node::start().await;
    let default = alter(&node, quota(None, Some(100), None)).await;
    let own = alter(&node, quota(Some("a"), Some(7), Some(9))).await;
    let empty_name = alter(&node, quota(Some(""), None, Some(1))).await;
    let node = node.restart().await;
    assert_eq!(listed(&node).await, [default.clone(), empty_name, own]);
    for removed in ["a", "", "never there"] {
        alter(&node, quota(Some(removed), Some(0), Some(0))).await;
    }
    assert_eq!(listed(&node).await, [default]);

    let long = quota(Some(&"x".repeat(256)), Some(1), None);
    let refused = node.admin().await.alter_quota(long).await.unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::InvalidRequest);
    let mut log = node.log().await;
    let mut unnamed = Request::new(fetch("orders", 0, 0));
    let name = tonic::metadata::MetadataValue::try_from(b"\xc3\xa9".as_slice()).unwrap();
    unnamed.metadata_mut().insert("quipu-client-id", name);
    let refused = log.fetch(unnamed).await.unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::InvalidRequest);
    node.stop().await;
}

/// Starts a fetch and does not read the response.
async fn fetch_unread(node: &Node) -> Streaming<v1::FetchResponse> {
    let address = format!("http://{}", node.grpc_address());
    let channel = Channel::from_shared(address).unwrap();
    let channel = channel.initial_stream_window_size(65_535).connect().await;
    let mut grpc = Grpc::new(channel.unwrap());
    grpc.ready().await.unwrap();
    let codec = ProstCodec::<v1::FetchRequest, v1::FetchResponse>::default();
    let path = PathAndQuery::from_static("/quipu.v1.Log/Fetch");
    let request = Request::new(fetch("orders", 0, 0));
    let answer = grpc.server_streaming(request, path, codec).await;
    answer.unwrap().into_inner()
}

#[tokio::test]
async fn unread_responses_hold_fetch_memory() {
    // The responses of one address may use a quarter of the memory, which is enough for two.
    let node = Node::start_with(|config| config.memory_bytes = 6_400_000).await;
    node.create("orders", 1).await;
    let large = batch(&[&"x".repeat(700_000)]);
    let mut log = node.log().await;
    log.produce(batch_request("orders", 0, large))
        .await
        .unwrap();

    let unread = (fetch_unread(&node).await, fetch_unread(&node).await);
    let refused = log.fetch(fetch("orders", 0, 0)).await.unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::Overloaded);
    drop(unread);
    // The memory is released when the broker detects that the clients are gone.
    while log.fetch(fetch("orders", 0, 0)).await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
    node.stop().await;
}
