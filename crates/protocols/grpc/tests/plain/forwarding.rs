//! Calls to nodes that do not lead the partition or the group. `tests/grpc/run` also kills nodes.

use quipu_broker::Membership;
use quipu_model::NodeId;
use quipu_proto::v1::{self, ErrorReason, read_request::Start};

use super::client::{Client, alter, read_request, reason, values};
use crate::{queues::client::eventually, support::Node};

#[tokio::test]
async fn any_node_continues_what_another_one_has_begun() {
    let first = Node::start().await;
    let second = Node::start_with(|config| {
        config.node_id = NodeId::new(2);
        config.membership = Membership::Join(vec![first.grpc_address().to_string()]);
    })
    .await;
    eventually(async || first.cluster().await.nodes.len() == 2).await;
    let topic = v1::CreateTopicRequest {
        name: "orders".to_owned(),
        partitions: 6,
        replication_factor: 1,
        ..Default::default()
    };
    first.admin().await.create_topic(topic).await.unwrap();
    // Each call goes to both nodes, so one of them has no replica of its partition.
    let clients = [Client::of(&first).await, Client::of(&second).await];

    let (producer, texts) = (clients[1].producer("orders").await, ["ada:a", "bob:b"]);
    clients[0].append(&producer, &texts).await.unwrap();
    let at = |offset| v1::ReadRequest {
        start: Some(Start::Offset(offset)),
        max_wait_ms: 10_000,
        ..read_request("orders", 5)
    };
    for client in &clients {
        let again = client.append(&producer, &texts).await.unwrap();
        assert!(
            again
                .records
                .iter()
                .all(|it| it.duplicate && it.offset == 0)
        );
        let other = client.append(&producer, &["ada:other"]).await;
        assert_eq!(reason(other), ErrorReason::ProducerFenced);
        assert_eq!(client.stored("orders").await, ["a", "b"]);
        assert_eq!(
            reason(client.read(at(9)).await),
            ErrorReason::OffsetOutOfRange
        );
    }
    let (here, there, ()) = tokio::join!(
        clients[0].read(at(1)),
        clients[1].read(at(1)),
        clients[0].fill("orders", &["ada:c"]),
    );
    for read in [here, there] {
        assert_eq!(values(&read.unwrap().records), ["c"]);
    }

    let (mut consumer, mut received) = (clients[0].consumer("orders", false).await, Vec::new());
    for client in clients.iter().cycle().take(3) {
        let polled = client.records(&mut consumer, 1).await.unwrap();
        received.extend(values(&polled.records));
        consumer = polled.consumer;
    }
    assert_eq!(received, ["b", "a", "c"]);
    for client in &clients {
        client.close(&consumer).await.unwrap();
    }
    for client in &clients {
        assert_eq!(
            reason(client.poll(&consumer, 1).await),
            ErrorReason::UnknownMember
        );
    }

    let (producer, text) = (clients[0].producer("orders").await, "x".repeat(3000));
    let large = [text.as_str()];
    clients[0].append(&producer, &large).await.unwrap();
    for node in [&first, &second] {
        alter(node, "orders", ("max.message.bytes", "2000")).await;
    }
    for client in &clients {
        let again = client.append(&producer, &large).await.unwrap();
        assert!(again.records[0].duplicate);
        let next = client.append(&again.producer, &large).await;
        assert_eq!(reason(next), ErrorReason::BatchTooLarge);
    }
    second.stop().await;
    first.stop().await;
}

#[tokio::test]
async fn new_groups_count_to_their_client_also_through_another_node() {
    // The members of a few dozen groups fill their memory.
    let first = Node::start_with(|config| config.memory_bytes = 1 << 20).await;
    first.create("orders", 1).await;
    let direct = Client::of(&first).await;
    direct.fill("orders", &["a"]).await;
    // The first node now coordinates all groups.
    let mut consumer = direct.consumer("orders", false).await;
    direct.records(&mut consumer, 1).await.unwrap();
    let second = Node::start_with(|config| {
        config.node_id = NodeId::new(2);
        config.membership = Membership::Join(vec![first.grpc_address().to_string()]);
    })
    .await;
    let mut client = Client::of(&second).await;
    client.stored("orders").await;
    for number in 0.. {
        let request = v1::OpenConsumerRequest {
            group: format!("group-{number}"),
            topic: "orders".to_owned(),
            session_timeout_ms: 300_000,
            ..Default::default()
        };
        let opened = client.0.open_consumer(request).await.unwrap().into_inner();
        if let Err(error) = client.poll(&opened.consumer, 1).await {
            assert_eq!(error.reason(), ErrorReason::GroupLimit, "{error:?}");
            break;
        }
    }
    let labels = r#"budget="groups",holder="the address 127.0.0.1""#;
    eventually(async || first.http("/metrics").await.1.contains(labels)).await;
    second.stop().await;
    first.stop().await;
}
