//! End-to-end tests of a group with one voter.

mod syncs;

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, poll, stream::FuturesOrdered};
use quipu_model::{
    CleanupPolicy, LogId, Offset, ProducerEpoch, RaftIndex, Sequence, TopicConfig,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_storage::{
    Control, ControlKind, LogEntry, Payload, RetentionPolicy,
    io::{Disk, FaultyDisk},
};
use tokio::time::Instant;

use super::{NODE, NOW, Node, TEST_TIMEOUT, at, idempotent_batch, key, open, plain_batch};
use crate::{Acks, AppendError, StartMode};

/// Returns a configuration in which a segment holds only a few batches.
fn small_segments() -> TopicConfig {
    TopicConfig {
        segment_bytes: 4096,
        ..TopicConfig::default()
    }
}

fn disk() -> Arc<FaultyDisk> {
    Arc::new(FaultyDisk::new(42))
}

async fn offsets_from(node: &Node, from: u64) -> Vec<u64> {
    let mut next = Offset::new(from);
    let mut bases = Vec::new();
    loop {
        let read = node.partition.read(next, 1 << 20).await.unwrap();
        if read.bytes.is_empty() {
            return bases;
        }
        for batch in split_batches(read.bytes) {
            bases.push(batch.unwrap().header().base_offset.get());
        }
        next = read.next_offset;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_are_readable_from_offset_zero() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let mut end = 0;
    for records in [1, 5, 2] {
        let appended = node
            .partition
            .append(plain_batch(records), Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(appended.base_offset, at(end));
        assert!(!appended.duplicate);
        end += u64::from(records);
        assert_eq!(*node.partition.high_watermark().borrow(), Offset::new(end));
    }
    assert_eq!(offsets_from(&node, 0).await, [0, 1, 6]);
    assert_eq!(node.partition.leader().0, Some(NODE));
    node.stop().await;
}

/// If a client reads no responses, the futures of its appends are no longer polled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_that_is_not_polled_blocks_no_other() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let partition = &node.partition;
    let guard = partition.inner().append_lock.lock().await;
    let mut suspended = Box::pin(partition.append(plain_batch(1), Acks::All, TEST_TIMEOUT));
    assert!(poll!(&mut suspended).is_pending());
    let mut next = Box::pin(partition.append(plain_batch(1), Acks::All, TEST_TIMEOUT));
    assert!(poll!(&mut next).is_pending());
    drop(guard);
    assert_eq!(next.await.unwrap().base_offset, at(1));
    assert_eq!(suspended.await.unwrap().base_offset, at(0));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_appends_keep_their_order() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let mut pipeline: FuturesOrdered<_> = (0..500)
        .map(|n| {
            let batch = idempotent_batch(1, 0, n * 2, 2);
            node.partition.append(batch, Acks::All, TEST_TIMEOUT)
        })
        .collect();
    let mut next = 0;
    while let Some(appended) = pipeline.next().await {
        assert_eq!(appended.unwrap().base_offset, at(next));
        next += 2;
    }
    assert_eq!(next, 1000);
    drop(pipeline);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_acks_levels_append_to_log() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let append = |acks| node.partition.append(plain_batch(1), acks, TEST_TIMEOUT);
    assert_eq!(append(Acks::None).await.unwrap().base_offset, None);
    assert_eq!(append(Acks::Leader).await.unwrap().base_offset, at(1));
    assert_eq!(append(Acks::All).await.unwrap().base_offset, at(2));
    assert_eq!(offsets_from(&node, 0).await, [0, 1, 2]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_returns_original_offset_after_restart() {
    let disk = disk();
    let node = Node::start(disk.clone(), TopicConfig::default()).await;
    for n in 0..6 {
        let batch = idempotent_batch(9, 1, n * 3, 3);
        let appended = node
            .partition
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(appended.base_offset, at(n as u64 * 3));
    }
    let again = async |node: &Node, n: i32| {
        let batch = idempotent_batch(9, 1, n * 3, 3);
        node.partition.append(batch, Acks::All, TEST_TIMEOUT).await
    };
    let check = async |node: &Node| {
        for n in 1..6 {
            let appended = again(node, n).await.unwrap();
            assert_eq!(appended.base_offset, at(n as u64 * 3));
            assert!(appended.duplicate);
        }
        let too_old = again(node, 0).await.unwrap_err();
        assert!(matches!(too_old, AppendError::DuplicateTooOld { .. }));
        let gap = again(node, 7).await.unwrap_err();
        let expected = Sequence::new(18);
        assert!(
            matches!(gap, AppendError::EarlierBatchMissing { expected: e, .. } if e == expected)
        );
        assert!(gap.is_definite() && gap.is_retryable(), "{gap}");
        let fenced = idempotent_batch(9, 0, 18, 3);
        let fenced = node.partition.append(fenced, Acks::All, TEST_TIMEOUT).await;
        let current = ProducerEpoch::new(1);
        assert!(matches!(fenced, Err(AppendError::Fenced { current: c, .. }) if c == current));
        for error in [too_old, fenced.unwrap_err()] {
            assert!(error.is_definite() && !error.is_retryable(), "{error}");
        }
    };
    check(&node).await;
    node.stop().await;

    let node = Node::start(disk, TopicConfig::default()).await;
    check(&node).await;
    assert_eq!(offsets_from(&node, 0).await, [0, 3, 6, 9, 12, 15]);
    assert_eq!(again(&node, 6).await.unwrap().base_offset, at(18));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_producer_fields_are_rejected() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    for (id, epoch, sequence) in [(5, -1, 0), (5, 0, -1)] {
        let batch = idempotent_batch(id, epoch, sequence, 1);
        let error = node.partition.append(batch, Acks::All, TEST_TIMEOUT).await;
        assert!(matches!(error, Err(AppendError::BadProducerFields)));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn epoch_and_sequence_ignored_without_producer_id() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    for base in 0..3 {
        let batch = idempotent_batch(-1, 0, 0, 1);
        let appended = node
            .partition
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(
            (appended.base_offset, appended.duplicate),
            (at(base), false)
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_survive_crash() {
    let disk = disk();
    let node = Node::start(disk.clone(), small_segments()).await;
    for n in 0..100 {
        let batch = idempotent_batch(4, 0, n * 5, 5);
        node.partition
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
    }
    // Simulate a power failure at this moment. The node continues on the original disk.
    let crashed = disk.fork(7);
    crashed.crash();
    node.stop().await;

    let node = Node::start(Arc::new(crashed), small_segments()).await;
    let expected: Vec<u64> = (0..100).map(|n| n * 5).collect();
    assert_eq!(offsets_from(&node, 0).await, expected);
    let again = idempotent_batch(4, 0, 495, 5);
    let again = node
        .partition
        .append(again, Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!((again.base_offset, again.duplicate), (at(495), true));
    let next = idempotent_batch(4, 0, 500, 1);
    let next = node
        .partition
        .append(next, Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(next.base_offset, at(500));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_trims_log_and_survives_restart() {
    let disk = disk();
    let node = Node::start(disk.clone(), small_segments()).await;
    let policy = RetentionPolicy {
        max_records: Some(300),
        ..RetentionPolicy::default()
    };
    for round in 0..3 {
        for n in 0..200 {
            let batch = idempotent_batch(4, 0, (round * 200 + n) * 5, 5);
            node.partition
                .append(batch, Acks::All, TEST_TIMEOUT)
                .await
                .unwrap();
        }
        let start = node.partition.enforce_retention(policy, NOW).await.unwrap();
        let end = (round as u64 + 1) * 1000;
        assert!(
            start.get() <= end - 300 && start.get() >= end - 500,
            "{start}"
        );
        assert_eq!(node.partition.start_offset(), start);
    }
    let kept_from = node.partition.start_offset().get();
    let log = node.store.partition(key()).unwrap();
    // The supervisor purges Raft's log after the trim.
    let mut waited = 0;
    while log.state().last_purged.is_none() && waited < 1000 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        waited += 1;
    }
    assert!(
        log.state().last_purged.is_some(),
        "Raft's log was not purged"
    );
    // The state of the disk after the process is killed.
    let killed = disk.fork(8);
    node.stop().await;

    for disk in [disk as Arc<dyn Disk>, Arc::new(killed)] {
        let node = Node::start(disk, small_segments()).await;
        assert_eq!(node.partition.start_offset().get(), kept_from);
        let bases = offsets_from(&node, kept_from).await;
        let expected: Vec<u64> = (kept_from / 5..600).map(|n| n * 5).collect();
        assert_eq!(bases, expected);
        let next = idempotent_batch(4, 0, 3000, 1);
        let next = node
            .partition
            .append(next, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(next.base_offset, at(3000));
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_trim_finishes_after_restart() {
    let disk = disk();
    let node = Node::start(disk.clone(), small_segments()).await;
    for n in 0..200 {
        let batch = idempotent_batch(4, 0, n * 5, 5);
        node.partition
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
    }
    node.stop().await;

    // The trim entry counts as applied, but nothing has been deleted yet.
    let store = open(disk.clone());
    let log = store.partition(key()).unwrap();
    let LogId { term, index } = log.state().last.unwrap();
    let index = RaftIndex::new(index.get() + 1);
    let id = LogId { term, index };
    let control = Control {
        kind: ControlKind::Trim,
        bytes: 700_u64.to_be_bytes().to_vec().into(),
    };
    let entry = LogEntry {
        id,
        payload: Payload::Control(control),
    };
    let (tx, rx) = std::sync::mpsc::channel();
    let done = Box::new(move |result| tx.send(result).unwrap());
    log.append(vec![entry], done).unwrap();
    rx.recv().unwrap().unwrap();
    log.set_applied(id, None);
    store.checkpoint().unwrap();
    store.close().unwrap();

    let node = Node::start(disk, small_segments()).await;
    let trimming = async {
        while node.partition.start_offset() < Offset::new(500) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, trimming).await.unwrap();
    assert!(node.partition.start_offset() <= Offset::new(700));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_keeps_newest_record_per_key() {
    let disk = disk();
    let config = TopicConfig {
        cleanup: CleanupPolicy {
            delete: false,
            compact: true,
        },
        ..small_segments()
    };
    let node = Node::start(disk.clone(), config.clone()).await;
    for n in 0..200 {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(NOW, Some(&[n % 7]), Some(&[n; 200]), &[]);
        let batch = builder.build().unwrap();
        node.partition
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
    }
    let log = node.store.partition(key()).unwrap();
    let deadline = Instant::now() + TEST_TIMEOUT;
    // The active segment is not compacted, and the one before it may not be either.
    while log.state().size_bytes > 12 << 10 {
        assert!(Instant::now() < deadline, "{:?}", log.state());
        node.partition.prepare_compaction(NOW).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let left = offsets_from(&node, 0).await;
    assert!(left.ends_with(&(193..200).collect::<Vec<_>>()));
    let killed = disk.fork(8);
    node.stop().await;

    for disk in [disk as Arc<dyn Disk>, Arc::new(killed)] {
        let node = Node::start(disk, config.clone()).await;
        assert!(
            offsets_from(&node, 0)
                .await
                .ends_with(&(193..200).collect::<Vec<_>>())
        );
        let next = node
            .partition
            .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(next.base_offset, at(200));
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_before_rejects_uncommitted_offsets() {
    let disk = disk();
    let node = Node::start(disk.clone(), small_segments()).await;
    for _ in 0..10 {
        let appending = node
            .partition
            .append(plain_batch(5), Acks::All, TEST_TIMEOUT);
        appending.await.unwrap();
    }
    let deleted = node.partition.delete_before(Offset::new(23)).await.unwrap();
    assert_eq!(deleted, Offset::new(23));
    let again = node.partition.delete_before(Offset::new(7)).await.unwrap();
    assert_eq!(again, Offset::new(23));
    let refused = node.partition.delete_before(Offset::new(51)).await;
    assert!(matches!(refused, Err(AppendError::Refused { .. })));
    let crashed = disk.fork(9);
    crashed.crash();
    node.stop().await;
    let node = Node::start(Arc::new(crashed), small_segments()).await;
    assert_eq!(node.partition.start_offset(), Offset::new(23));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_appends_until_space_is_free() {
    let disk = disk();
    let node = Node::start(disk.clone(), small_segments()).await;
    node.partition
        .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    disk.set_capacity(1);
    let error = loop {
        let append = node
            .partition
            .append(plain_batch(50), Acks::All, TEST_TIMEOUT);
        if let Err(error) = append.await {
            break error;
        }
    };
    assert!(matches!(error, AppendError::Reserve(_)), "{error:?}");
    assert!(error.is_definite() && error.is_retryable());
    disk.set_capacity(u64::MAX);
    node.partition
        .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_fail_after_shutdown() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    node.partition.shutdown().await;
    let error = node
        .partition
        .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
        .await;
    assert!(matches!(error, Err(AppendError::ShuttingDown)));
    assert!(!node.partition.is_leader());
    node.store.close().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_partitions_start_and_append() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let mut partitions = Vec::new();
    for n in 0..50 {
        let mut key = key();
        key.partition = quipu_model::PartitionId::new(100 + n);
        let config = TopicConfig::default();
        let partition = node
            .replicator
            .start(key, StartMode::Bootstrap(&[NODE]), config)
            .await
            .unwrap();
        partition.wait_leader(TEST_TIMEOUT).await.unwrap();
        partitions.push(partition);
    }
    for partition in &partitions {
        let appended = partition
            .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(appended.base_offset, at(0));
    }
    for partition in partitions {
        partition.shutdown().await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_replica_restarts_and_is_counted() {
    let node = Node::start(disk(), TopicConfig::default()).await;
    let append = async |sequence| {
        let batch = idempotent_batch(3, 0, sequence, 1);
        node.partition.append(batch, Acks::All, TEST_TIMEOUT).await
    };
    append(0).await.unwrap();
    let raft = node.partition.instance().await.unwrap().raft;
    raft.external_request(|_| panic!("a broken invariant"))
        .await
        .unwrap();
    let mut sequence = 1;
    while sequence < 4 {
        match append(sequence).await {
            Ok(appended) => {
                assert_eq!(appended.base_offset, at(sequence as u64));
                sequence += 1;
            }
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
    let mut registry = prometheus_client::registry::Registry::default();
    node.replicator.register_metrics(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("replica_restarts_total 1"), "{text}");
    node.stop().await;
}
