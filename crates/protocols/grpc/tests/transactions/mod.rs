//! Transactions, without the Rust client.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod offsets;
mod producer;
mod queues;
mod reading;

use futures::{TryStreamExt, stream};
use quipu_proto::v1::{self, ErrorReason, TransactionState};

use self::producer::{Producer, retried};
use crate::{
    plain,
    queues::client::eventually,
    support::{Node, batch, batch_request, error_of, fetch, records, records_request},
};

/// Starts a node with the topics "a" and "b", and a producer.
async fn start() -> (Node, Producer) {
    let node = Node::start().await;
    node.create("a", 1).await;
    node.create("b", 1).await;
    let producer = Producer::start(&node, "billing").await;
    (node, producer)
}

async fn send_plain(node: &Node, topic: &str, value: &str) {
    node.log()
        .await
        .produce(records_request(topic, 0, &[value]))
        .await
        .unwrap();
}

fn values(response: &v1::FetchResponse) -> Vec<String> {
    records(response.batches.clone())
        .into_iter()
        .map(|(_, value)| value)
        .collect()
}

/// Returns all values of a topic that a reader receives by default.
async fn committed(node: &Node, topic: &str) -> Vec<String> {
    let (mut log, mut all, mut offset) = (node.log().await, Vec::new(), 0);
    loop {
        let response = retried(async || log.fetch(fetch(topic, 0, offset)).await)
            .await
            .unwrap();
        all.extend(values(&response));
        if response.next_offset() == offset {
            return all;
        }
        offset = response.next_offset();
    }
}

#[tokio::test]
async fn records_of_all_partitions_appear_only_with_a_commit() {
    let (node, mut producer) = start().await;
    for (value, commit) in [("aborted", false), ("committed", true)] {
        for topic in ["a", "b"] {
            producer.send(topic, &[value]).await.unwrap();
            assert!(committed(&node, topic).await.is_empty());
        }
        producer.end(commit).await.unwrap();
    }
    assert_eq!(committed(&node, "a").await, ["committed"]);
    assert_eq!(committed(&node, "b").await, ["committed"]);
}

#[tokio::test]
async fn plain_reads_and_polls_omit_open_and_aborted_transactions() {
    let (node, mut producer) = start().await;
    let client = plain::client::Client::of(&node).await;
    for (value, commit) in [("aborted", false), ("committed", true)] {
        producer.send("a", &[value]).await.unwrap();
        assert!(client.stored("a").await.is_empty());
        producer.end(commit).await.unwrap();
    }
    let mut consumer = client.consumer("a", false).await;
    let polled = client.records(&mut consumer, 0).await.unwrap();
    assert_eq!(plain::client::values(&polled.records), ["committed"]);
}

#[tokio::test]
async fn late_requests_do_not_affect_the_next_transaction() {
    let (node, mut producer) = start().await;
    producer.send("a", &["first"]).await.unwrap();
    let (mut repeated, mut late) = (producer.clone(), producer.clone());
    producer.commit().await.unwrap();
    repeated.commit().await.unwrap();
    assert_eq!(repeated.identity, producer.identity);

    producer.send("a", &["second"]).await.unwrap();
    late.send("a", &["late"]).await.unwrap_err();
    late.send("b", &["late"]).await.unwrap_err();
    late.abort().await.unwrap_err();
    producer.commit().await.unwrap();
    send_plain(&node, "b", "plain").await;
    assert_eq!(committed(&node, "a").await, ["first", "second"]);
    assert_eq!(committed(&node, "b").await, ["plain"]);
}

#[tokio::test]
async fn a_successor_fences_the_producer_and_aborts_its_transaction() {
    let (node, mut old) = start().await;
    old.send("a", &["old"]).await.unwrap();
    let mut new = Producer::start(&node, "billing").await;
    new.send("a", &["new"]).await.unwrap();
    let results = [
        old.send("a", &["zombie"]).await,
        old.send("b", &["zombie"]).await,
        old.commit().await,
        old.abort().await,
    ];
    assert_eq!(results, [Err(ErrorReason::ProducerFenced); 4]);
    new.commit().await.unwrap();
    assert_eq!(committed(&node, "a").await, ["new"]);
}

#[tokio::test]
async fn a_timeout_aborts_the_transaction_and_releases_readers() {
    let (node, _) = start().await;
    let mut producer = Producer::init(&node, "slow", 1000).await.unwrap();
    // On a loaded machine, the transaction can time out before the batch is stored.
    let _ = producer.send("a", &["slow"]).await;
    send_plain(&node, "a", "plain").await;
    eventually(async || producer.describe().await.state() == TransactionState::Aborted).await;
    assert_eq!(committed(&node, "a").await, ["plain"]);
    assert_eq!(
        producer.commit().await,
        Err(ErrorReason::TransactionAborted)
    );
    producer.abort().await.unwrap();
}

#[tokio::test]
async fn an_administrator_finds_and_aborts_a_transaction_and_the_producer_continues() {
    let (node, mut producer) = start().await;
    Producer::start(&node, "idle").await;
    producer.send("a", &["aborted"]).await.unwrap();
    let described = producer.describe().await;
    assert_eq!(described.state(), TransactionState::Ongoing);
    assert!(described.partitions.iter().map(|it| &it.topic).eq(["a"]));
    let mut client = producer.client();
    for (open_for_ms, count) in [(None, 2), (Some(0), 1), (Some(u64::MAX), 0)] {
        let listed = retried(async || {
            client
                .list(v1::ListTransactionsRequest { open_for_ms })
                .await
        })
        .await;
        assert_eq!(listed.unwrap().transactions.len(), count, "{open_for_ms:?}");
    }
    client
        .abort(v1::AbortTransactionRequest {
            transactional_id: "billing".into(),
        })
        .await
        .unwrap();
    assert_eq!(
        producer.commit().await,
        Err(ErrorReason::TransactionAborted)
    );
    producer.abort().await.unwrap();
    producer.send("a", &["next"]).await.unwrap();
    producer.commit().await.unwrap();
    assert_eq!(committed(&node, "a").await, ["next"]);
}

#[tokio::test]
async fn a_transaction_can_be_aborted_without_its_coordinator() {
    let (node, mut producer) = start().await;
    send_plain(&node, "a", "before").await;
    producer.send("a", &["hanging"]).await.unwrap();
    send_plain(&node, "a", "after").await;
    let listed = producer.client().list_open(v1::ListOpenRequest {}).await;
    let [open] = listed
        .unwrap()
        .into_inner()
        .transactions
        .try_into()
        .unwrap();
    assert_eq!(open.first_offset, 1);
    let request = v1::AbortHangingRequest {
        partition: open.partition,
        producer_id: open.producer_id,
        producer_epoch: open.producer_epoch,
    };
    producer.client().abort_hanging(request).await.unwrap();
    assert_eq!(committed(&node, "a").await, ["before", "after"]);
}

#[tokio::test]
async fn decisions_and_open_transactions_survive_a_restart() {
    let (node, mut producer) = start().await;
    for (value, commit) in [("aborted", false), ("committed", true)] {
        producer.send("a", &[value]).await.unwrap();
        producer.end(commit).await.unwrap();
    }
    producer.send("a", &["open"]).await.unwrap();
    let node = node.restart().await;
    producer.channel = node.channel().await;
    producer.send("a", &["continued"]).await.unwrap();
    assert_eq!(committed(&node, "a").await, ["committed"]);
    producer.commit().await.unwrap();
    assert_eq!(
        committed(&node, "a").await,
        ["committed", "open", "continued"]
    );
}

#[tokio::test]
async fn a_transaction_commits_although_one_of_its_topics_was_deleted() {
    let (node, mut producer) = start().await;
    producer.send("a", &["kept"]).await.unwrap();
    producer.send("b", &["deleted"]).await.unwrap();
    node.delete("b").await;
    node.create("b", 1).await;
    producer.commit().await.unwrap();
    assert_eq!(
        producer.describe().await.state(),
        TransactionState::Committed
    );
    assert_eq!(committed(&node, "a").await, ["kept"]);
    let fetched = node.log().await.fetch(fetch("b", 0, 0)).await.unwrap();
    assert_eq!(fetched.get_ref().high_watermark, 0);
}

#[tokio::test]
async fn pipelined_batches_keep_their_order_while_the_first_one_registers() {
    let (node, mut producer) = start().await;
    let sent: Vec<_> = (0..150).map(|number| number.to_string()).collect();
    for values in sent.chunks(50) {
        let requests = values
            .iter()
            .flat_map(|value| ["a", "b"].map(|topic| producer.request(topic, &[value])));
        let requests = stream::iter(requests.collect::<Vec<_>>());
        let responses = node.log().await.produce_stream(requests).await.unwrap();
        let responses: Vec<_> = responses.into_inner().try_collect().await.unwrap();
        assert_eq!(responses.into_iter().find_map(|it| it.error), None);
        producer.commit().await.unwrap();
    }
    assert_eq!(committed(&node, "a").await, sent);
    assert_eq!(committed(&node, "b").await, sent);
}

#[tokio::test]
async fn the_coordinator_rejects_invalid_requests() {
    use ErrorReason::*;
    let (node, producer) = start().await;
    for (id, timeout_ms, reason) in [
        ("", 0, InvalidRequest),
        (&"x".repeat(1025), 0, InvalidRequest),
        ("billing", 900_001, InvalidTransactionTimeout),
    ] {
        assert_eq!(
            Producer::init(&node, id, timeout_ms).await.err(),
            Some(reason)
        );
    }
    let (own, epoch) = (
        producer.identity.producer_id,
        producer.identity.producer_epoch,
    );
    for (id, producer_id, producer_epoch, reason) in [
        ("billing", own, epoch, InvalidTransactionState),
        ("billing", own, epoch + 0x1_0000, InvalidRequest),
        ("billing", -1, epoch, InvalidRequest),
        ("billing", own + 1, epoch, UnknownTransactionalId),
        ("unknown", own, epoch, UnknownTransactionalId),
    ] {
        let mut wrong = producer.clone();
        wrong.identity = v1::TransactionalProducer {
            transactional_id: id.into(),
            producer_id,
            producer_epoch,
        };
        assert_eq!(wrong.commit().await, Err(reason), "{:?}", wrong.identity);
    }
}

#[tokio::test]
async fn batches_that_do_not_match_their_transactional_id_are_not_stored() {
    let (node, mut producer) = start().await;
    Producer::start(&node, "other").await;
    let (mut log, transactional) = (node.log().await, producer.request("a", &["x"]));
    for (id, mut request) in [
        ("", transactional.clone()),
        ("other", transactional),
        ("billing", batch_request("a", 0, batch(&["x"]))),
        ("billing", records_request("a", 0, &["x"])),
    ] {
        request.transactional_id = id.into();
        let error = error_of(&log.produce(request).await.unwrap_err());
        assert!(
            !error.retryable && error.message.contains("transaction"),
            "{error:?}"
        );
    }
    let fetched = log.fetch(fetch("a", 0, 0)).await.unwrap();
    assert_eq!(fetched.get_ref().high_watermark, 0);
}
