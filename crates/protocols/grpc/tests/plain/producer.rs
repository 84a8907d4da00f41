//! `OpenProducer` and `Append`.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quipu_model::{headers::MESSAGE_ID, partition_for_key};
use quipu_proto::{
    peer::v1::{ProducerToken, token::Kind},
    v1::{self, ErrorReason, Outcome},
};

use super::client::{
    Client, add_partitions, alter, create, decode_token, delete_before, encode_token, plain, reason,
};
use crate::{queues::client::Queue, support::Node};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// Starts a node with the topic "orders". "ada" belongs to its partition 5, and "bob" to 0.
async fn start(config: &[(&str, &str)]) -> (Node, Client, Bytes) {
    let node = Node::start().await;
    create(&node, "orders", 6, config).await;
    let client = Client::of(&node).await;
    let producer = client.producer("orders").await;
    (node, client, producer)
}

fn places(response: &v1::AppendResponse) -> Vec<(u32, u64, bool)> {
    let records = response.records.iter();
    Vec::from_iter(records.map(|it| (it.partition, it.offset, it.duplicate)))
}

fn changed(token: &Bytes, change: impl FnOnce(&mut ProducerToken)) -> Bytes {
    let Kind::Producer(mut token) = decode_token(token) else {
        panic!("the token belongs to a consumer");
    };
    change(&mut token);
    encode_token(Kind::Producer(token))
}

#[tokio::test]
async fn keys_and_message_ids_select_the_partitions_of_other_clients() {
    let (node, client, producer) = start(&[]).await;
    let mut records = plain(&["ada:1", "bob:2", "ada:3", "4"]);
    records[3].headers.push(v1::Header {
        key: MESSAGE_ID.to_owned(),
        value: Some("ada".into()),
    });
    let appended = client.append_records(&producer, records).await.unwrap();
    let expected = [(5, 0, false), (0, 0, false), (5, 1, false), (5, 2, false)];
    assert_eq!(places(&appended), expected);
    node.stop().await;
}

#[tokio::test]
async fn records_without_keys_take_turns_and_a_repetition_finds_them() {
    let (node, client, mut producer) = start(&[]).await;
    let mut used = BTreeSet::new();
    for _ in 0..6 {
        let first = client.append(&producer, &["same", "same"]).await.unwrap();
        let again = client.append(&producer, &["same", "same"]).await.unwrap();
        let partition = first.records[0].partition;
        assert_eq!(places(&again), [(partition, 0, true), (partition, 1, true)]);
        used.insert(partition);
        producer = again.producer;
    }
    assert_eq!((used.len(), client.stored("orders").await.len()), (6, 12));
    node.stop().await;
}

#[tokio::test]
async fn a_repetition_after_a_restart_stores_only_the_missing_records() {
    let (node, client, producer) = start(&[("compression.type", "zstd")]).await;
    // This is the state after an attempt that has reached one of two leaders.
    client.append(&producer, &["ada:1"]).await.unwrap();
    drop(client);
    let node = node.restart().await;
    let client = Client::of(&node).await;
    let appended = client.append(&producer, &["ada:1", "bob:2"]).await.unwrap();
    assert_eq!(places(&appended), [(5, 0, true), (0, 0, false)]);
    assert_eq!(client.stored("orders").await, ["1", "2"]);
    node.stop().await;
}

#[tokio::test]
async fn a_repetition_succeeds_after_its_records_were_deleted() {
    let (node, client, producer) = start(&[]).await;
    client.append(&producer, &["bob:1"]).await.unwrap();
    delete_before(&node, "orders", 1).await;
    let again = client.append(&producer, &["bob:1"]).await.unwrap();
    assert_eq!(places(&again), [(0, 0, true)]);
    node.stop().await;
}

#[tokio::test]
async fn added_partitions_apply_from_the_next_token() {
    let (node, client, producer) = start(&[]).await;
    let texts = ["ada:1", "bob:2", "3"];
    client.append(&producer, &texts).await.unwrap();
    add_partitions(&node, "orders", 7).await;
    let again = client.append(&producer, &texts).await.unwrap();
    assert!(again.records.iter().all(|it| it.duplicate));
    let next = client.append(&again.producer, &["ada:4"]).await.unwrap();
    assert_ne!(partition_for_key(b"ada", 7), 5);
    assert_eq!(next.records[0].partition, partition_for_key(b"ada", 7));
    assert_eq!(client.stored("orders").await, ["1", "2", "3", "4"]);
    node.stop().await;
}

#[tokio::test]
async fn a_used_token_refuses_other_records() {
    let (node, client, producer) = start(&[]).await;
    let texts = ["ada:1", "ada:2"];
    let first = client.append(&producer, &texts).await.unwrap();
    let mut with_header = plain(&texts);
    with_header[1].headers.push(v1::Header::default());
    for records in [
        plain(&["ada:1", "ada:other"]),
        plain(&["ada:1"]),
        plain(&["ada:1", "ada:2", "ada:3"]),
        with_header,
    ] {
        let error = client.append_records(&producer, records).await.unwrap_err();
        let expected = (ErrorReason::ProducerFenced, Outcome::Definite);
        assert_eq!((error.reason(), error.outcome()), expected);
        assert!(error.message.contains("partition 5 of orders"), "{error:?}");
    }
    let partly = client.append(&producer, &["ada:x", "bob:3"]).await;
    assert_eq!(partly.unwrap_err().outcome(), Outcome::Indefinite);
    client.append(&first.producer, &["ada:4"]).await.unwrap();
    let late = client.append(&producer, &texts).await.unwrap_err();
    let expected = (ErrorReason::ProducerFenced, Outcome::Indefinite);
    assert_eq!((late.reason(), late.outcome()), expected);
    assert_eq!(client.stored("orders").await, ["1", "2", "3", "4"]);
    node.stop().await;
}

#[tokio::test]
async fn a_token_never_reaches_a_later_topic_with_the_same_name() {
    let (node, client, producer) = start(&[]).await;
    node.delete("orders").await;
    let unknown = client.try_producer("orders").await;
    assert_eq!(reason(unknown), ErrorReason::UnknownTopic);
    node.create("orders", 6).await;
    let appended = client.append(&producer, &["ada:1"]).await;
    assert_eq!(reason(appended), ErrorReason::UnknownTopic);
    assert!(client.stored("orders").await.is_empty());
    node.stop().await;
}

#[tokio::test]
async fn a_token_expires_before_the_partitions_forget_its_producer() {
    let (node, client, producer) = start(&[]).await;
    let aged = |days: i64| changed(&producer, |it| it.issued_at_ms -= days * DAY_MS + 1000);
    let expired = client.append(&aged(6), &["ada:1"]).await.unwrap_err();
    let expected = (ErrorReason::ProducerFenced, Outcome::Indefinite);
    assert_eq!((expired.reason(), expired.outcome()), expected);
    client.append(&aged(5), &["ada:2"]).await.unwrap();
    assert_eq!(client.stored("orders").await, ["2"]);
    node.stop().await;
}

#[tokio::test]
async fn a_token_is_refused_when_its_partition_has_forgotten_the_producer() {
    let (node, client, producer) = start(&[("segment.bytes", "65536")]).await;
    let expiry = Duration::from_secs(1);
    let setting = (
        "producer.id.expiration.ms".into(),
        expiry.as_millis().to_string(),
    );
    let alter = v1::AlterClusterConfigRequest {
        set: [setting].into(),
        ..Default::default()
    };
    let mut operations = v1::operations_client::OperationsClient::new(node.channel().await);
    operations.alter_cluster_config(alter).await.unwrap();
    client.append(&producer, &["ada:1"]).await.unwrap();
    tokio::time::sleep(2 * expiry).await;
    // A partition removes the expired producers when it closes a segment.
    let large = format!("ada:{}", "x".repeat(40_000));
    for _ in 0..3 {
        client.fill("orders", &[&large]).await;
    }
    let refused = client.append(&producer, &["ada:1"]).await.unwrap_err();
    let expected = (ErrorReason::ProducerFenced, Outcome::Indefinite);
    assert_eq!((refused.reason(), refused.outcome()), expected);
    let new = client.producer("orders").await;
    let appended = client.append(&new, &["ada:2"]).await.unwrap();
    assert_eq!(places(&appended), [(5, 4, false)]);
    node.stop().await;
}

#[tokio::test]
async fn a_producer_continues_after_its_last_epoch() {
    let (node, client, producer) = start(&[]).await;
    let mut producer = changed(&producer, |it| it.producer_epoch = i32::from(i16::MAX) - 2);
    for offset in 0..4 {
        let appended = client.append(&producer, &["ada:same"]).await.unwrap();
        assert_eq!(places(&appended), [(5, offset, false)]);
        producer = appended.producer;
    }
    node.stop().await;
}

#[tokio::test]
async fn an_invalid_record_keeps_the_whole_call_out_and_the_token_usable() {
    let config = [
        ("cleanup.policy", "compact"),
        ("max.message.bytes", "2000"),
        ("message.timestamp.before.max.ms", "3600000"),
    ];
    let (node, client, producer) = start(&config).await;
    let dated = |timestamp_ms| {
        let mut records = plain(&["bob:good", "ada:dated"]);
        records[1].timestamp_ms = Some(timestamp_ms);
        records
    };
    let half = format!("ada:{}", "x".repeat(1000));
    for (records, expected) in [
        (plain(&["bob:good", "no key"]), ErrorReason::InvalidBatch),
        (
            plain(&["bob:good", &half, &half]),
            ErrorReason::BatchTooLarge,
        ),
        (dated(5), ErrorReason::InvalidTimestamp),
        (dated(-2), ErrorReason::InvalidRequest),
        (Vec::new(), ErrorReason::InvalidRequest),
        (plain(&["bob:good"; 10_001]), ErrorReason::InvalidRequest),
    ] {
        let error = client.append_records(&producer, records).await.unwrap_err();
        assert_eq!(
            (error.reason(), error.outcome()),
            (expected, Outcome::Definite)
        );
    }
    assert!(client.stored("orders").await.is_empty());
    // The estimate of this batch exceeds the limit, but its size does not.
    client.append(&producer, &["bob:1"; 100]).await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn damaged_and_foreign_tokens_are_refused() {
    let (node, client, producer) = start(&[]).await;
    let mut tokens = vec![
        client.consumer("orders", false).await,
        changed(&producer, |it| it.partitions = 0),
        changed(&producer, |it| it.producer_epoch = -1),
        // A producer of another protocol can have this id.
        changed(&producer, |it| it.producer_id = 0),
    ];
    for at in 0..producer.len() {
        let mut flipped = producer.to_vec();
        flipped[at] ^= 1;
        tokens.extend([flipped.into(), producer.slice(..at)]);
    }
    for token in tokens {
        let appended = client.append(&token, &["ada:1"]).await;
        assert_eq!(reason(appended), ErrorReason::InvalidRequest);
    }
    let wide = changed(&producer, |it| it.partitions = u32::MAX);
    let appended = client.append(&wide, &["ada:1"]).await;
    assert_eq!(reason(appended), ErrorReason::UnknownPartition);
    let polled = client.poll(&producer, 0).await;
    assert_eq!(reason(polled), ErrorReason::InvalidRequest);
    node.stop().await;
}

#[tokio::test]
async fn internal_topics_take_no_records() {
    let (node, client, _) = start(&[]).await;
    // The first poll creates the topic.
    let consumer = client.consumer("orders", false).await;
    client.poll(&consumer, 0).await.unwrap();
    let opened = client.try_producer("__consumer_offsets").await;
    assert_eq!(reason(opened), ErrorReason::InternalTopic);
    node.stop().await;
}

#[tokio::test]
async fn a_full_queue_refuses_its_part_and_a_repetition_completes_the_call() {
    let (node, client, _) = start(&[]).await;
    let queue = Queue::create(&node, "orders", &[("quipu.share.max.length", "1")]).await;
    client.fill("orders", &["ada:0"]).await;
    let (producer, texts) = (client.producer("orders").await, ["ada:1", "bob:2"]);
    let error = client.append(&producer, &texts).await.unwrap_err();
    let expected = (ErrorReason::QueueFull, Outcome::Indefinite, true);
    assert_eq!((error.reason(), error.outcome(), error.retryable), expected);
    assert_eq!(client.stored("orders").await, ["0", "2"]);
    queue
        .client()
        .purge_queue(queue.name.clone())
        .await
        .unwrap();
    let appended = client.append(&producer, &texts).await.unwrap();
    assert_eq!(places(&appended), [(5, 1, false), (0, 0, true)]);
    node.stop().await;
}

#[tokio::test]
async fn a_repetition_finds_its_records_in_the_queue_that_they_have_filled() {
    let (node, client, producer) = start(&[]).await;
    Queue::create(&node, "orders", &[("quipu.share.max.length", "1")]).await;
    let first = client.append(&producer, &["ada:1"]).await.unwrap();
    let error = client
        .append(&first.producer, &["ada:2"])
        .await
        .unwrap_err();
    let expected = (ErrorReason::QueueFull, Outcome::Definite);
    assert_eq!((error.reason(), error.outcome()), expected);
    let again = client.append(&producer, &["ada:1"]).await.unwrap();
    assert_eq!(places(&again), [(5, 0, true)]);
    for texts in [&["ada:other"][..], &["ada:1", "ada:2"]] {
        let other = client.append(&producer, texts).await;
        assert_eq!(reason(other), ErrorReason::ProducerFenced);
    }
    assert_eq!(client.stored("orders").await, ["1"]);
    node.stop().await;
}

#[tokio::test]
async fn a_repetition_finds_its_records_under_a_setting_that_refuses_them() {
    let node = Node::start().await;
    let client = Client::of(&node).await;
    let mut records = plain(&[&"x".repeat(3000), "ada:1", "bob:2"]);
    records[0].timestamp_ms = Some(5);
    // The first record shares partition 5 with the second.
    records[0].headers.push(v1::Header {
        key: MESSAGE_ID.to_owned(),
        value: Some("ada".into()),
    });
    for (setting, expected) in [
        (("max.message.bytes", "2000"), ErrorReason::BatchTooLarge),
        (("cleanup.policy", "compact"), ErrorReason::InvalidBatch),
        (
            ("message.timestamp.before.max.ms", "3600000"),
            ErrorReason::InvalidTimestamp,
        ),
    ] {
        let topic = setting.0;
        create(&node, topic, 6, &[("retention.ms", "-1")]).await;
        let (whole, partial) = (client.producer(topic).await, client.producer(topic).await);
        let append = async |token: &Bytes, records: &[v1::PlainRecord]| {
            client.append_records(token, records.to_vec()).await
        };
        append(&whole, &records).await.unwrap();
        append(&partial, &records[2..]).await.unwrap();
        alter(&node, topic, setting).await;

        let again = append(&whole, &records).await.unwrap();
        assert_eq!(places(&again), [(5, 0, true), (5, 1, true), (0, 0, true)]);
        for (token, outcome) in [
            (&partial, Outcome::Indefinite),
            (&again.producer, Outcome::Definite),
        ] {
            let error = append(token, &records).await.unwrap_err();
            assert_eq!((error.reason(), error.outcome()), (expected, outcome));
        }
        assert_eq!(client.stored(topic).await.len(), 4);
    }
    node.stop().await;
}
