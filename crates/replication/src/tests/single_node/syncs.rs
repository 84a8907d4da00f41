//! Appends while a sync is delayed or fails.

use super::*;
use crate::tests::disk::{Gate, GatedDisk};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_invisible_until_synced() {
    let gate = Arc::new(Gate::default());
    let gated = GatedDisk {
        disk: disk(),
        gate: Arc::clone(&gate),
    };
    let node = Node::start(Arc::new(gated), TopicConfig::default()).await;
    gate.hold();
    let partition = node.partition.clone();
    let first = || partition.append(idempotent_batch(1, 0, 0, 4), Acks::All, TEST_TIMEOUT);
    let mut waiting = Box::pin(first());
    assert!(poll!(&mut waiting).is_pending());
    // There is no other replica, so `Acks::Leader` also waits for the sync.
    let led = partition.append(idempotent_batch(1, 0, 4, 1), Acks::Leader, TEST_TIMEOUT);
    let mut led = Box::pin(led);
    assert!(poll!(&mut led).is_pending());
    // A duplicate in flight is not acknowledged earlier than its original.
    let mut duplicate = Box::pin(first());
    for early in [&mut waiting, &mut led, &mut duplicate] {
        let early = tokio::time::timeout(Duration::from_millis(50), early).await;
        assert!(early.is_err(), "acknowledged before the flush");
    }
    assert_eq!(*node.partition.high_watermark().borrow(), Offset::ZERO);
    assert!(offsets_from(&node, 0).await.is_empty());

    gate.release();
    assert_eq!(waiting.await.unwrap().base_offset, at(0));
    assert_eq!(led.await.unwrap().base_offset, at(4));
    let duplicate = duplicate.await.unwrap();
    assert_eq!((duplicate.base_offset, duplicate.duplicate), (at(0), true));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_timeout_is_indefinite_error() {
    let gate = Arc::new(Gate::default());
    let gated = GatedDisk {
        disk: disk(),
        gate: Arc::clone(&gate),
    };
    let node = Node::start(Arc::new(gated), TopicConfig::default()).await;
    gate.hold();
    let short = Duration::from_millis(20);
    let batch = || idempotent_batch(1, 0, 0, 1);
    // A proposal continues after its timeout, and the retry could overtake it.
    let appending = async {
        while node.partition.end_offset() == Offset::ZERO {
            let error = node.partition.append(batch(), Acks::All, short).await;
            let error = error.unwrap_err();
            assert!(matches!(error, AppendError::TimedOut(_)));
            assert!(!error.is_definite() && error.is_retryable());
        }
    };
    let reached_log = tokio::time::timeout(TEST_TIMEOUT, appending).await;
    gate.release();
    reached_log.unwrap();
    let again = node
        .partition
        .append(batch(), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!((again.base_offset, again.duplicate), (at(0), true));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledgement_after_failed_sync() {
    for _ in 0..20 {
        let disk = disk();
        let node = Node::start(disk.clone(), TopicConfig::default()).await;
        let append = || {
            node.partition
                .append(plain_batch(1), Acks::All, TEST_TIMEOUT)
        };
        append().await.unwrap();
        disk.fail_sync_at(1);
        let first = append().await;
        let failing = async {
            loop {
                if let Err(error) = append().await {
                    break error;
                }
            }
        };
        let later = tokio::time::timeout(TEST_TIMEOUT, failing).await.unwrap();
        let end = *node.partition.high_watermark().borrow();
        node.partition.shutdown().await;
        assert!(matches!(later, AppendError::Failed(_)), "{later:?}");
        // The preparation of a spare file runs beside the appends, and can take the fault.
        if !format!("{later:?}").contains("prepare") {
            let error = first.unwrap_err();
            assert!(matches!(error, AppendError::Failed(_)), "{error:?}");
            assert!(!error.is_definite());
            return assert_eq!(end, Offset::new(1));
        }
    }
    panic!("the fault never reached the sync of an append");
}
