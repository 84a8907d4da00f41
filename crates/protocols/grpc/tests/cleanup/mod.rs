//! Tests the deletion of records, compaction, and timestamps.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{collections::HashMap, time::Duration};

use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression, Record, split_batches},
};
use quipu_proto::v1::{self, ErrorReason, delete_records_request::Before};
use tokio::time::{Instant, sleep};

use crate::support::{Node, batch_request, error_of, fetch, records, records_request};

async fn create(node: &Node, name: &str, settings: &[(&str, &str)]) {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let request = v1::CreateTopicRequest {
        name: name.to_owned(),
        partitions: 1,
        config: settings.iter().map(owned).collect::<HashMap<_, _>>(),
        ..v1::CreateTopicRequest::default()
    };
    node.admin().await.create_topic(request).await.unwrap();
}

/// Creates a batch of records with keys.
fn keyed_batch(records: &[(&str, &str)], timestamp_ms: i64) -> bytes::Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    for (key, value) in records {
        let (key, value) = (Some(key.as_bytes()), Some(value.as_bytes()));
        builder.append(TimestampMs::new(timestamp_ms), key, value, &[]);
    }
    builder.build().unwrap().into_bytes()
}

async fn read_all(node: &Node, topic: &str, mut from: u64) -> Vec<Record> {
    let mut log = node.log().await;
    let mut read = Vec::new();
    loop {
        let fetched = log.fetch(fetch(topic, 0, from)).await.unwrap().into_inner();
        for batch in split_batches(fetched.batches) {
            let batch = batch.unwrap();
            from = batch.header().next_offset().get();
            read.extend(batch.records().unwrap().map(Result::unwrap));
        }
        if from >= fetched.high_watermark {
            return read;
        }
    }
}

async fn delete_before(node: &Node, before: Before) -> Result<u64, tonic::Status> {
    let request = v1::DeleteRecordsRequest {
        topic: "t".to_owned(),
        partition: 0,
        before: Some(before),
    };
    let deleted = node.admin().await.delete_records(request).await?;
    Ok(deleted.into_inner().log_start_offset)
}

#[tokio::test]
async fn delete_records_stops_at_high_watermark() {
    let node = Node::start().await;
    create(&node, "t", &[]).await;
    let mut log = node.log().await;
    log.produce(records_request("t", 0, &["a", "b", "c"]))
        .await
        .unwrap();
    log.produce(records_request("t", 0, &["d"])).await.unwrap();
    assert_eq!(delete_before(&node, Before::Offset(2)).await.unwrap(), 2);
    assert_eq!(delete_before(&node, Before::Offset(1)).await.unwrap(), 2);
    let refused = log.fetch(fetch("t", 0, 1)).await.unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::OffsetOutOfRange);
    let kept = log.fetch(fetch("t", 0, 2)).await.unwrap().into_inner();
    assert_eq!(kept.log_start_offset, 2);
    // A fetch returns the complete batch that contains the offset.
    assert_eq!(records(kept.batches).len(), 4);

    let refused = delete_before(&node, Before::Offset(5)).await.unwrap_err();
    assert_eq!(error_of(&refused).reason(), ErrorReason::OffsetOutOfRange);
    let all = Before::HighWatermark(v1::delete_records_request::HighWatermark {});
    assert_eq!(delete_before(&node, all).await.unwrap(), 4);

    let node = node.restart().await;
    let listed = node.log().await.fetch(fetch("t", 0, 4)).await.unwrap();
    assert_eq!(listed.into_inner().log_start_offset, 4);
    let next = node
        .log()
        .await
        .produce(records_request("t", 0, &["e"]))
        .await;
    assert_eq!(next.unwrap().into_inner().base_offset, Some(4));
    node.stop().await;
}

#[tokio::test]
async fn compacted_topic_rejects_records_without_key() {
    let node = Node::start().await;
    create(&node, "t", &[("cleanup.policy", "compact")]).await;
    let mut log = node.log().await;
    for request in [
        records_request("t", 0, &["a"]),
        batch_request("t", 0, crate::support::batch(&["a"])),
    ] {
        let refused = log.produce(request).await.unwrap_err();
        let error = error_of(&refused);
        assert_eq!(error.reason(), ErrorReason::InvalidBatch);
        assert!(
            !error.retryable && error.message.contains("key"),
            "{error:?}"
        );
    }
    let sent = batch_request("t", 0, keyed_batch(&[("k", "a")], 1));
    log.produce(sent).await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn consumers_read_across_compaction_gaps() {
    let node = Node::start_with(|config| {
        config.retention_interval = Duration::from_millis(100);
        config.store.compaction_bytes_per_second = u64::MAX;
    })
    .await;
    create(
        &node,
        "t",
        &[
            ("segment.bytes", "4096"),
            // Without the `delete` policy, the age of records has no effect.
            ("retention.ms", "1"),
        ],
    )
    .await;
    let alter = v1::AlterTopicConfigRequest {
        name: "t".to_owned(),
        set: [("cleanup.policy".to_owned(), "compact".to_owned())].into(),
        reset: Vec::new(),
    };
    node.admin().await.alter_topic_config(alter).await.unwrap();
    let mut log = node.log().await;
    let value = "v".repeat(500);
    for _ in 0..40 {
        let sent = keyed_batch(&[("a", &value), ("b", &value)], 1);
        log.produce(batch_request("t", 0, sent)).await.unwrap();
    }
    let last = keyed_batch(&[("c", "last")], 1);
    log.produce(batch_request("t", 0, last)).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    // The newest segments are not compacted until another segment is closed.
    while read_all(&node, "t", 0).await.len() > 15 {
        assert!(Instant::now() < deadline, "the partition was not compacted");
        sleep(Duration::from_millis(50)).await;
    }
    // Another pass would change the log between the reads. The restart ends one that has begun.
    let keep = [("cleanup.policy", "delete"), ("retention.ms", "-1")];
    let alter = v1::AlterTopicConfigRequest {
        name: "t".to_owned(),
        set: keep.map(|(name, value)| (name.into(), value.into())).into(),
        reset: Vec::new(),
    };
    node.admin().await.alter_topic_config(alter).await.unwrap();
    let node = node.restart().await;
    let read = read_all(&node, "t", 0).await;
    let newest = |key: &str| {
        let of_key = read
            .iter()
            .filter(|r| r.key.as_deref() == Some(key.as_bytes()));
        of_key.map(|record| record.offset.get()).max()
    };
    assert_eq!(
        (newest("a"), newest("b"), newest("c")),
        (Some(78), Some(79), Some(80))
    );
    for from in 0..80 {
        let first = read_all(&node, "t", from).await;
        let first = first
            .iter()
            .find(|record| record.offset.get() >= from)
            .unwrap();
        let expected = read.iter().find(|record| record.offset.get() >= from);
        assert_eq!(Some(first), expected);
        // librdkafka reports an error after some responses that have only empty batches.
        let fetched = node.log().await.fetch(fetch("t", 0, from)).await.unwrap();
        assert!(!records(fetched.into_inner().batches).is_empty(), "{from}");
    }
    node.stop().await;
}

#[tokio::test]
async fn timestamp_lookup_works_without_max_timestamp() {
    let node = Node::start().await;
    create(&node, "t", &[]).await;
    let mut log = node.log().await;
    for timestamp in [1000, 2000, 3000] {
        let mut sent = keyed_batch(&[("k", "a")], timestamp).to_vec();
        sent[35..43].copy_from_slice(&(-1i64).to_be_bytes());
        let crc = crc32c::crc32c(&sent[21..]);
        sent[17..21].copy_from_slice(&crc.to_be_bytes());
        log.produce(batch_request("t", 0, sent.into()))
            .await
            .unwrap();
    }
    for (wanted, offset) in [(1000, 0), (1001, 1), (3000, 2), (3001, 3)] {
        let request = v1::ListOffsetsRequest {
            topic: "t".to_owned(),
            partition: 0,
            at: Some(v1::list_offsets_request::At::TimestampMs(wanted)),
            ..Default::default()
        };
        let listed = log.list_offsets(request).await.unwrap().into_inner();
        assert_eq!(listed.offset, offset, "{wanted}");
    }
    node.stop().await;
}

#[tokio::test]
async fn log_append_time_replaces_record_timestamps() {
    let node = Node::start().await;
    create(&node, "t", &[("message.timestamp.type", "LogAppendTime")]).await;
    let now = || {
        let since = std::time::UNIX_EPOCH.elapsed().unwrap();
        since.as_millis() as i64
    };
    let (before, sent) = (
        now(),
        batch_request("t", 0, keyed_batch(&[("k", "a"), ("k", "b")], 77)),
    );
    node.log().await.produce(sent).await.unwrap();
    let read = read_all(&node, "t", 0).await;
    assert_eq!(read.len(), 2);
    for record in read {
        assert!(
            (before..=now()).contains(&record.timestamp.get()),
            "{record:?}"
        );
    }
    node.stop().await;
}

#[tokio::test]
async fn timestamps_outside_topic_bounds_are_rejected() {
    let node = Node::start().await;
    create(
        &node,
        "t",
        &[
            ("message.timestamp.before.max.ms", "60000"),
            ("message.timestamp.after.max.ms", "60000"),
        ],
    )
    .await;
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let mut log = node.log().await;
    for (timestamp, is_taken) in [
        (now, true),
        (now - 30_000, true),
        (now + 30_000, true),
        (now - 90_000, false),
        (now + 90_000, false),
        // A record without a timestamp.
        (-1, true),
        (i64::MAX, false),
    ] {
        let produced = log
            .produce(batch_request("t", 0, keyed_batch(&[("k", "a")], timestamp)))
            .await;
        assert_eq!(produced.is_ok(), is_taken, "{timestamp}");
        if let Err(refused) = produced {
            let error = error_of(&refused);
            assert_eq!(error.reason(), ErrorReason::InvalidTimestamp);
            assert!(error.message.contains("clock"), "{}", error.message);
        }
    }
    node.stop().await;
}
