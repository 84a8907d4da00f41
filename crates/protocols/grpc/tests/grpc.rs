//! Tests a broker in this process over its gRPC API.

mod admin;
mod cleanup;
mod complete_reads;
mod exactly_once;
mod groups;
mod keys;
mod listener;
mod long_polls;
mod plain;
mod queues;
mod quotas;
mod security;
mod support;
mod transactions;

use futures::{StreamExt, stream};
use quipu_proto::v1::{self, ErrorReason, list_offsets_request::At};
use support::{Node, batch, batch_request, error_of, fetch, records, records_request};
use tonic::Code;

#[tokio::test]
async fn produced_batches_are_fetched_unchanged() {
    let node = Node::start().await;
    node.create("orders", 2).await;
    let mut log = node.log().await;

    let sent = batch(&["a", "b", "c"]);
    let first = log
        .produce(batch_request("orders", 1, sent.clone()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first.base_offset, Some(0));
    let second = log
        .produce(records_request("orders", 1, &["d"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(second.base_offset, Some(3));

    let fetched = log.fetch(fetch("orders", 1, 0)).await.unwrap().into_inner();
    assert_eq!(fetched.high_watermark, 4);
    assert_eq!(fetched.log_start_offset, 0);
    // The broker changes only the first 16 bytes, which contain the base offset and the leader
    // epoch.
    assert_eq!(fetched.batches[16..sent.len()], sent[16..]);
    assert_eq!(
        records(fetched.batches),
        [(0, "a"), (1, "b"), (2, "c"), (3, "d")].map(owned)
    );

    let other = log.fetch(fetch("orders", 0, 0)).await.unwrap().into_inner();
    assert!(other.batches.is_empty());
    node.stop().await;
}

#[tokio::test]
async fn plain_records_round_trip() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let record = |value: &'static str| v1::PlainRecord {
        key: Some("ada".into()),
        value: Some(value.into()),
        headers: vec![v1::Header {
            key: "trace".to_owned(),
            value: None,
        }],
        timestamp_ms: Some(7),
    };
    let written = ["a", "b", "c"].map(record);
    let request = v1::ProduceRequest {
        payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
            records: written.to_vec(),
        })),
        ..records_request("orders", 0, &[])
    };
    log.produce(request).await.unwrap();
    let mut read = Vec::new();
    let mut next = 1;
    while next < 3 {
        // Each response contains one record, although all records are in one batch.
        let request = v1::FetchRequest {
            max_bytes: 1,
            ..fetch("orders", 0, next)
        };
        let fetched = log.fetch_records(request).await.unwrap().into_inner();
        assert_eq!(fetched.high_watermark, 3);
        assert_eq!(fetched.records.len(), 1);
        assert_eq!(fetched.records[0].offset, next);
        assert_eq!(fetched.next_offset, next + 1);
        read.extend(fetched.records.into_iter().filter_map(|it| it.record));
        next = fetched.next_offset;
    }
    assert_eq!(read, written[1..]);
    node.stop().await;
}

fn owned((offset, value): (u64, &str)) -> (u64, String) {
    (offset, value.to_owned())
}

#[tokio::test]
async fn produce_stream_responds_in_partition_order() {
    let node = Node::start().await;
    node.create("orders", 3).await;
    let mut log = node.log().await;
    let requests = (0..300u64).map(|number| {
        let partition = (number % 3) as u32;
        let mut request = records_request("orders", partition, &["x"]);
        // Every tenth request is invalid. Its error must neither end the stream nor change the
        // order of the responses.
        if number % 10 == 9 {
            request = batch_request("orders", partition, vec![0; 70].into());
        }
        request.correlation_id = number;
        request
    });
    let answers = log
        .produce_stream(stream::iter(requests.collect::<Vec<_>>()))
        .await
        .unwrap();
    let answers: Vec<_> = answers.into_inner().map(Result::unwrap).collect().await;

    assert_eq!(answers.len(), 300);
    for partition in 0..3u64 {
        let own = answers.iter().filter(|a| a.correlation_id % 3 == partition);
        let offsets: Vec<_> = own.filter_map(|a| a.base_offset).collect();
        assert_eq!(
            offsets,
            (0..90).collect::<Vec<_>>(),
            "partition {partition}"
        );
    }
    for answer in answers {
        let refused = answer.correlation_id % 10 == 9;
        assert_eq!(answer.error.is_some(), refused, "{}", answer.correlation_id);
        if let Some(error) = answer.error {
            assert_eq!(error.reason(), ErrorReason::InvalidBatch);
            assert_eq!(error.outcome(), v1::Outcome::Definite);
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn acks_none_and_leader_append_records() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let with = |acks: v1::Acks| v1::ProduceRequest {
        acks: acks.into(),
        ..records_request("orders", 0, &["x"])
    };
    let none = log
        .produce(with(v1::Acks::None))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(none.base_offset, None);
    let leader = log
        .produce(with(v1::Acks::Leader))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(leader.base_offset, Some(1));
    let all = log.produce(with(v1::Acks::All)).await.unwrap().into_inner();
    assert_eq!(all.base_offset, Some(2));
    node.stop().await;
}

#[tokio::test]
async fn long_poll_waits_for_new_records() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let (mut reader, mut writer) = (node.log().await, node.log().await);
    let request = v1::FetchRequest {
        min_bytes: 1,
        max_wait_ms: 60_000,
        ..fetch("orders", 0, 0)
    };
    let (fetched, produced) = tokio::join!(
        reader.fetch(request.clone()),
        writer.produce(records_request("orders", 0, &["late"]))
    );
    produced.unwrap();
    let fetched = fetched.unwrap().into_inner();
    assert_eq!(records(fetched.batches), [owned((0, "late"))]);

    let at_the_end = v1::FetchRequest {
        offset: 1,
        max_wait_ms: 20,
        ..request
    };
    let nothing = reader.fetch(at_the_end).await.unwrap().into_inner();
    assert!(nothing.batches.is_empty());
    assert_eq!(nothing.high_watermark, 1);
    node.stop().await;
}

#[tokio::test]
async fn fetch_stream_stops_at_end_offset() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    for value in ["0", "1", "2"] {
        log.produce(records_request("orders", 0, &[value]))
            .await
            .unwrap();
    }
    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        offset: 1,
        end_offset: Some(5),
        ..v1::FetchStreamRequest::default()
    };
    let mut follower = log.fetch_stream(request).await.unwrap().into_inner();
    let first = follower.message().await.unwrap().unwrap();
    assert_eq!(records(first.batches), [owned((1, "1")), owned((2, "2"))]);
    for value in ["3", "4", "5", "6"] {
        log.produce(records_request("orders", 0, &[value]))
            .await
            .unwrap();
    }
    let mut rest = Vec::new();
    while let Some(message) = follower.message().await.unwrap() {
        assert_eq!(message.error, None);
        rest.extend(records(message.batches));
    }
    assert_eq!(rest, [owned((3, "3")), owned((4, "4"))]);
    node.stop().await;
}

#[tokio::test]
async fn fetch_stream_delivers_large_and_small_batches_in_order() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let values = [900_000, 1, 40_000, 900_000, 2].map(|len| "x".repeat(len));
    for value in &values {
        let request = records_request("orders", 0, &[value]);
        log.produce(request).await.unwrap();
    }
    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        max_bytes: 1,
        end_offset: Some(5),
        ..v1::FetchStreamRequest::default()
    };
    let single = v1::FetchStreamRequest {
        single_message: true,
        ..request.clone()
    };
    let mut single = log.fetch_stream(single).await.unwrap().into_inner();
    let only = single.message().await.unwrap().unwrap();
    assert_eq!(only.next_offset, Some(1));
    assert!(single.message().await.unwrap().is_none());
    let mut follower = log.fetch_stream(request).await.unwrap().into_inner();
    for expected in (0..).zip(values) {
        let message = follower.message().await.unwrap().unwrap();
        assert_eq!(message.next_offset, Some(expected.0 + 1));
        assert!(records(message.batches) == [expected]);
    }
    assert!(follower.message().await.unwrap().is_none());
    node.stop().await;
}

#[tokio::test]
async fn deleting_a_topic_ends_its_streams() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        ..v1::FetchStreamRequest::default()
    };
    let mut follower = log.fetch_stream(request).await.unwrap().into_inner();
    node.delete("orders").await;
    let last = follower.message().await.unwrap().unwrap();
    assert_eq!(last.error.unwrap().reason(), ErrorReason::UnknownTopic);
    assert!(follower.message().await.unwrap().is_none());

    // A new topic with the same name is empty.
    node.create("orders", 1).await;
    let again = log
        .produce(records_request("orders", 0, &["x"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(again.base_offset, Some(0));
    node.stop().await;
}

#[tokio::test]
async fn offsets_are_listed_by_position_and_timestamp() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    for time in [1000, 2000, 3000] {
        let mut request = records_request("orders", 0, &["x"]);
        support::set_timestamps(&mut request, time);
        log.produce(request).await.unwrap();
    }
    let mut ask = async |at: At| {
        let request = v1::ListOffsetsRequest {
            topic: "orders".to_owned(),
            partition: 0,
            at: Some(at),
            ..Default::default()
        };
        let listed = log.list_offsets(request).await.unwrap().into_inner();
        (listed.offset, listed.timestamp_ms)
    };
    assert_eq!(
        ask(At::Earliest(v1::list_offsets_request::Earliest {})).await,
        (0, None)
    );
    assert_eq!(
        ask(At::Latest(v1::list_offsets_request::Latest {})).await,
        (3, None)
    );
    assert_eq!(ask(At::TimestampMs(1500)).await, (1, Some(2000)));
    assert_eq!(ask(At::TimestampMs(3001)).await, (3, None));
    node.stop().await;
}

#[tokio::test]
async fn invalid_batches_are_rejected_and_not_stored() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let good = batch(&["a", "b"]);
    let mut flipped = good.to_vec();
    flipped[70] ^= 1;
    let truncated = good.slice(..good.len() - 1);
    let two = [&good[..], &good[..]].concat();
    for (request, reason) in [
        (
            batch_request("orders", 0, Vec::new().into()),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, vec![0xff; 200].into()),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, flipped.into()),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, truncated),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, two.into()),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, support::batch_with_wrong_record_count()),
            ErrorReason::InvalidBatch,
        ),
        (
            batch_request("orders", 0, vec![0; 2 << 20].into()),
            ErrorReason::BatchTooLarge,
        ),
        (
            batch_request("orders", 1, good.clone()),
            ErrorReason::UnknownPartition,
        ),
        (
            batch_request("orders", u32::MAX, good.clone()),
            ErrorReason::UnknownPartition,
        ),
        (
            batch_request("nobody", 0, good.clone()),
            ErrorReason::UnknownTopic,
        ),
        (
            batch_request(&"n".repeat(100_000), 0, good.clone()),
            ErrorReason::UnknownTopic,
        ),
        (
            batch_request("__cluster_metadata", 0, good.clone()),
            ErrorReason::UnknownTopic,
        ),
        (records_request("orders", 0, &[]), ErrorReason::InvalidBatch),
        (v1::ProduceRequest::default(), ErrorReason::InvalidRequest),
    ] {
        let status = log.produce(request).await.unwrap_err();
        let error = error_of(&status);
        assert_eq!(error.reason(), reason, "{status}");
        assert!(error.message.len() < 1000);
    }
    let oversized = batch_request("orders", 0, vec![0; 33 << 20].into());
    assert!(log.produce(oversized).await.is_err());

    let out_of_range = log.fetch(fetch("orders", 0, 1)).await.unwrap_err();
    assert_eq!(out_of_range.code(), Code::OutOfRange);
    // Error messages contain the name of a topic, not its id.
    let message = out_of_range.message();
    assert!(message.contains("partition 0 of orders"), "{message}");
    let far = log.fetch(fetch("orders", 0, u64::MAX)).await.unwrap_err();
    assert_eq!(error_of(&far).reason(), ErrorReason::OffsetOutOfRange);

    let kept = log
        .produce(batch_request("orders", 0, good))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(kept.base_offset, Some(0));
    node.stop().await;
}

#[tokio::test]
async fn records_and_metadata_survive_restart() {
    let node = Node::start().await;
    node.create("orders", 2).await;
    node.create("gone", 1).await;
    node.delete("gone").await;
    let mut log = node.log().await;
    log.produce(records_request("orders", 1, &["a", "b"]))
        .await
        .unwrap();
    let cluster = node.cluster().await;
    let id = log
        .init_producer_id(v1::InitProducerIdRequest {})
        .await
        .unwrap()
        .into_inner();

    let node = node.restart().await;
    let mut log = node.log().await;
    let fetched = log.fetch(fetch("orders", 1, 0)).await.unwrap().into_inner();
    assert_eq!(records(fetched.batches), [owned((0, "a")), owned((1, "b"))]);
    let next = log
        .produce(records_request("orders", 1, &["c"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(next.base_offset, Some(2));
    let gone = log.fetch(fetch("gone", 0, 0)).await.unwrap_err();
    assert_eq!(error_of(&gone).reason(), ErrorReason::UnknownTopic);
    assert_eq!(node.cluster().await.cluster_id, cluster.cluster_id);
    let later = log
        .init_producer_id(v1::InitProducerIdRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(later.producer_id > id.producer_id);
    node.stop().await;
}

#[tokio::test]
async fn duplicate_batch_returns_original_offset() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let id = log
        .init_producer_id(v1::InitProducerIdRequest {})
        .await
        .unwrap()
        .into_inner();
    let first = support::idempotent_batch(&id, 0, &["a", "b"]);
    let gap = support::idempotent_batch(&id, 7, &["c"]);
    log.produce(records_request("orders", 0, &["before"]))
        .await
        .unwrap();

    let once = log
        .produce(batch_request("orders", 0, first.clone()))
        .await
        .unwrap()
        .into_inner();
    let twice = log
        .produce(batch_request("orders", 0, first))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((once.base_offset, once.duplicate), (Some(1), false));
    assert_eq!((twice.base_offset, twice.duplicate), (Some(1), true));
    let refused = log
        .produce(batch_request("orders", 0, gap))
        .await
        .unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::OutOfOrderSequence);
    node.stop().await;
}

#[tokio::test]
async fn request_for_another_cluster_is_rejected() {
    const CLUSTER_ID: &str = "quipu-cluster-id";
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let answer = log
        .produce(records_request("orders", 0, &["a"]))
        .await
        .unwrap();
    let own = answer.metadata().get(CLUSTER_ID).unwrap().clone();
    assert_eq!(own.to_str().unwrap(), node.cluster().await.cluster_id);

    let other = "d9b2d63d-a233-4123-847a-7c1f3c3d5e6f".parse().unwrap();
    let mut answers = Vec::new();
    for meant in [own, other] {
        let mut request = tonic::Request::new(records_request("orders", 0, &["b"]));
        request.metadata_mut().insert(CLUSTER_ID, meant);
        answers.push(log.produce(request).await.map(tonic::Response::into_inner));
    }
    assert_eq!(answers[0].as_ref().unwrap().base_offset, Some(1));
    let refused = answers[1].as_ref().unwrap_err();
    let error = error_of(refused);
    assert_eq!(error.reason(), ErrorReason::OtherCluster);
    assert!(!error.retryable && error.message.contains("restart the client"));
    let fetched = log.fetch(fetch("orders", 0, 0)).await.unwrap().into_inner();
    assert_eq!(fetched.high_watermark, 2);
    node.stop().await;
}

#[tokio::test]
async fn shutting_down_ends_open_streams() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    let mut log = node.log().await;
    let request = v1::FetchStreamRequest {
        topic: "orders".to_owned(),
        ..v1::FetchStreamRequest::default()
    };
    let mut follower = log.fetch_stream(request).await.unwrap().into_inner();
    let (requests, receiver) = futures::channel::mpsc::unbounded();
    let answers = log.produce_stream(receiver).await.unwrap().into_inner();
    requests
        .unbounded_send(records_request("orders", 0, &["x"]))
        .unwrap();
    let first = follower.message().await.unwrap().unwrap();
    assert_eq!(records(first.batches), [owned((0, "x"))]);

    let (_, last) = tokio::join!(node.stop(), follower.message());
    let error = last.unwrap().unwrap().error.unwrap();
    assert_eq!(error.reason(), ErrorReason::ShuttingDown);
    assert!(error.retryable);
    let answers: Vec<_> = answers.collect().await;
    assert_eq!(answers[0].as_ref().unwrap().base_offset, Some(0));
    assert_eq!(answers[1].as_ref().unwrap_err().code(), Code::Unavailable);
    drop(requests);
}

#[tokio::test]
async fn http_serves_health_and_metrics() {
    let node = Node::start().await;
    node.create("orders", 1).await;
    node.log()
        .await
        .produce(records_request("orders", 0, &["x"]))
        .await
        .unwrap();
    assert_eq!(node.http("/healthz").await.0, 200);
    assert_eq!(node.http("/readyz").await.0, 200);
    assert_eq!(node.http("/nothing").await.0, 404);
    let (status, metrics) = node.http("/metrics").await;
    assert_eq!(status, 200);
    for line in [
        "quipu_produced_records_total 1",
        "quipu_replicas 2",
        "quipu_produce_latency_seconds_count{acks=\"all\"} 1",
    ] {
        assert!(metrics.contains(line), "{line} in\n{metrics}");
    }
    node.stop().await;
}

#[tokio::test]
async fn data_directory_is_locked() {
    let node = Node::start().await;
    let second = quipu_broker::Broker::start(node.config(), quipu_grpc::serve)
        .await
        .unwrap_err();
    assert!(second.to_string().contains("in use"), "{second}");
    node.stop().await;
}

#[tokio::test]
async fn topic_with_hundreds_of_partitions_accepts_writes() {
    let node = Node::start().await;
    node.create("wide", 300).await;
    let requests: Vec<_> = (0..300)
        .map(|p| records_request("wide", p, &["x"]))
        .collect();
    let answers = node
        .log()
        .await
        .produce_stream(stream::iter(requests))
        .await
        .unwrap();
    let answers: Vec<_> = answers.into_inner().map(Result::unwrap).collect().await;
    assert_eq!(answers.len(), 300);
    assert!(answers.iter().all(|answer| answer.base_offset == Some(0)));
    node.stop().await;
}
