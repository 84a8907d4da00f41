//! Tests reflection, health checks and the limits of the gRPC listener.

#![allow(clippy::unwrap_used, reason = "a test's helper fails the test")]

use std::time::Duration;

use futures::{StreamExt, stream};
use prost::Message;
use prost_types::FileDescriptorProto;
use quipu_proto::{
    peer::v1 as peer,
    v1::{self, ErrorReason},
};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::{Code, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::support::{Node, batch, batch_request, error_of, fetch, records, records_request};

async fn reflect(node: &Node, question: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let mut answers = ServerReflectionClient::new(node.channel().await)
        .server_reflection_info(stream::iter([request]))
        .await
        .unwrap()
        .into_inner();
    let answer = answers.message().await.unwrap().unwrap();
    answer.message_response.unwrap()
}

#[tokio::test]
async fn reflection_lists_the_services() {
    let node = Node::start().await;
    let listed = reflect(&node, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(listed) = listed else {
        panic!("{listed:?}");
    };
    let names: Vec<_> = listed.service.into_iter().map(|s| s.name).collect();
    for service in ["quipu.v1.Log", "quipu.v1.Admin", "grpc.health.v1.Health"] {
        assert!(names.iter().any(|name| name == service), "{names:?}");
    }
    node.stop().await;
}

#[tokio::test]
async fn reflection_returns_the_api_descriptor() {
    let node = Node::start().await;
    for question in [
        MessageRequest::FileByFilename("quipu/v1/quipu.proto".to_owned()),
        MessageRequest::FileContainingSymbol("quipu.v1.Log".to_owned()),
        MessageRequest::FileContainingSymbol("quipu.v1.ProduceRequest".to_owned()),
    ] {
        let answer = reflect(&node, question).await;
        let MessageResponse::FileDescriptorResponse(answer) = answer else {
            panic!("{answer:?}");
        };
        let file = FileDescriptorProto::decode(&answer.file_descriptor_proto[0][..]).unwrap();
        assert_eq!(file.package(), "quipu.v1");
        let log = file.service.iter().find(|s| s.name() == "Log").unwrap();
        assert!(log.method.iter().any(|m| m.name() == "ProduceStream"));
        let request = |m: &&prost_types::DescriptorProto| m.name() == "ProduceRequest";
        let request = file.message_type.iter().find(request).unwrap();
        assert!(request.field.iter().any(|f| f.name() == "topic"));
    }
    node.stop().await;
}

#[tokio::test]
async fn grpc_health_service_reports_serving() {
    let node = Node::start().await;
    let mut health = HealthClient::new(node.channel().await);
    let mut ask = async |service: &str| {
        let service = service.to_owned();
        let answer = health.check(HealthCheckRequest { service }).await?;
        Ok::<_, tonic::Status>(answer.into_inner().status())
    };
    // The empty name means the whole server.
    for service in ["", "quipu.v1.Log", "quipu.v1.Admin"] {
        let status = ask(service).await.unwrap();
        assert_eq!(status, ServingStatus::Serving, "{service:?}");
    }
    let unknown = ask("quipu.v1.Nothing").await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    node.stop().await;
}

/// Opens a connection and waits for a response, so that the broker has accepted the connection.
async fn connected(node: &Node) -> Result<Channel, tonic::Status> {
    let channel = node.channel().await;
    let mut admin = v1::admin_client::AdminClient::new(channel.clone());
    admin
        .describe_cluster(v1::DescribeClusterRequest {})
        .await
        .map(|_| channel)
}

#[tokio::test]
async fn connection_limit_rejects_until_one_closes() {
    // One address may use half of the connections, rounded up.
    let node = Node::start_with(|config| config.max_connections = 3).await;
    let first = connected(&node).await.unwrap();
    let second = connected(&node).await.unwrap();

    // The connection beyond the limit receives a retryable error.
    let refused = connected(&node).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let error = error_of(&refused);
    assert_eq!(error.reason(), ErrorReason::Overloaded);
    assert!(error.retryable);
    assert_eq!(error.outcome(), v1::Outcome::Definite);
    assert!(error.message.contains("serves 3 connections"), "{error:?}");

    // The connections within the limit are not affected.
    let mut health = HealthClient::new(second);
    let request = HealthCheckRequest::default();
    health.check(request.clone()).await.unwrap();

    drop(first);
    let next = async {
        loop {
            match connected(&node).await {
                Ok(channel) => return channel,
                // The broker may not have noticed yet that the first connection is closed.
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let next = timeout(Duration::from_secs(10), next).await;
    let _third = next.expect("closing a connection should free its slot");
    assert!(connected(&node).await.is_err());
    node.stop().await;
}

/// Opens a link from node 2 to node 1 and waits for the hello of node 1.
async fn connect_as_peer(node: &Node) -> tonic::Streaming<peer::Answers> {
    let hello = peer::Hello {
        version: 1,
        node_id: 2,
        target_node_id: 1,
        directory_id: vec![2; 16].into(),
        cluster_id: None,
        revisions: None,
        ..peer::Hello::default()
    };
    let first = peer::Requests {
        hello: Some(hello),
        ..peer::Requests::default()
    };
    let mut client = peer::peer_client::PeerClient::new(node.channel().await);
    let requests = stream::iter([first]).chain(stream::pending());
    let mut answers = client.link(requests).await.unwrap().into_inner();
    let first = answers.message().await.unwrap().unwrap();
    assert!(first.hello.is_some());
    answers
}

#[tokio::test]
async fn peers_connect_despite_client_connection_limit() {
    let node = Node::start_with(|config| config.max_connections = 1).await;
    let _only = connected(&node).await.unwrap();
    assert!(connected(&node).await.is_err());
    let mut link = connect_as_peer(&node).await;
    // Longer than a rejected client connection stays open.
    let ended = timeout(Duration::from_millis(1500), link.message()).await;
    assert!(ended.is_err(), "{ended:?}");
    assert!(connected(&node).await.is_err());
    node.stop().await;
}

#[tokio::test]
async fn rejected_connections_are_closed() {
    let node = Node::start_with(|config| config.max_connections = 1).await;
    let _only = connected(&node).await.unwrap();
    // More idle connections than the broker keeps open beyond the limit.
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(TcpStream::connect(node.grpc_address()).await.unwrap());
    }
    for mut stream in idle {
        let ended = timeout(Duration::from_secs(10), stream.read_to_end(&mut Vec::new())).await;
        let _reset_or_closed = ended.expect("the broker closes it");
    }
    node.stop().await;
}

#[tokio::test]
async fn batch_larger_than_memory_budget_is_rejected() {
    // Produce requests may use three eighths of the memory, of which a sixteenth is the reserve for
    // tiny requests.
    let node = Node::start_with(|config| config.memory_bytes = 2843).await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let large = batch_request("orders", 0, batch(&[&"x".repeat(1000)]));

    let status = log.produce(large.clone()).await.unwrap_err();
    let refused = error_of(&status);
    let mut answers = log.produce_stream(stream::iter([large])).await.unwrap();
    let streamed = answers.get_mut().message().await.unwrap().unwrap();
    assert_eq!(streamed.base_offset, None);
    for error in [refused, streamed.error.unwrap()] {
        // The batch would never fit, so a retry cannot help.
        assert_eq!(error.reason(), ErrorReason::BatchTooLarge);
        assert!(!error.retryable);
        assert_eq!(error.outcome(), v1::Outcome::Definite);
        assert!(error.message.contains("hold 1000"), "{}", error.message);
    }

    // Smaller batches still succeed, because the rejected ones hold no memory.
    for offset in 0..5 {
        let fits = records_request("orders", 0, &[&"y".repeat(900)]);
        let stored = log.produce(fits).await.unwrap().into_inner();
        assert_eq!(stored.base_offset, Some(offset));
    }
    let mut stored = Vec::new();
    for offset in 0..5 {
        let fetched = log.fetch(fetch("orders", 0, offset)).await.unwrap();
        stored.extend(records(fetched.into_inner().batches));
    }
    assert_eq!(stored.len(), 5);
    assert!(stored.iter().all(|(_, value)| value.starts_with('y')));
    node.stop().await;
}

#[tokio::test]
async fn fetch_stream_is_limited_by_memory_budget() {
    let node = Node::start_with(|config| config.memory_bytes = 2843).await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    for _ in 0..2 {
        let request = records_request("orders", 0, &[&"y".repeat(900)]);
        log.produce(request).await.unwrap();
    }
    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        max_bytes: 1 << 20,
        end_offset: Some(2),
        ..v1::FetchStreamRequest::default()
    };
    let mut follower = log.fetch_stream(request).await.unwrap().into_inner();
    for _ in 0..2 {
        let message = follower.message().await.unwrap().unwrap();
        assert_eq!(message.error, None);
        assert_eq!(records(message.batches).len(), 1);
    }
    assert!(follower.message().await.unwrap().is_none());
    node.stop().await;
}
