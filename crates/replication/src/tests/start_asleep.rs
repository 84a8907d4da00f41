//! The start of a replica without a Raft instance.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;
use quipu_model::{LeaderEpoch, Offset, RecordBatch, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::{NODE, Node, TEST_TIMEOUT, at, idempotent_batch, key, open};
use crate::{Acks, NoPeers, Replicator, StartMode};

fn batch(sequence: i32) -> RecordBatch {
    idempotent_batch(1, 0, sequence, 2)
}

/// Returns a node that has started asleep with two records, and the epoch of these.
async fn restarted() -> (Node, LeaderEpoch) {
    let disk = Arc::new(FaultyDisk::new(42));
    let node = Node::start(Arc::clone(&disk) as _, TopicConfig::default()).await;
    node.partition
        .append(batch(0), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    let mut applied = node.partition.view().unwrap();
    while applied.data.borrow_watched().last_applied != applied.data.borrow_watched().last_log {
        applied.data.changed().await.unwrap();
    }
    let (_, epoch) = node.partition.leader();
    node.stop().await;

    let store = open(disk);
    let replicator = Replicator::new(NODE, Arc::clone(&store), Arc::new(NoPeers));
    let replicator = replicator.max_instances(0).start_asleep();
    let starting = replicator.start(key(), StartMode::Bootstrap(&[NODE]), TopicConfig::default());
    let partition = starting.await.unwrap();
    let node = Node {
        store,
        replicator,
        partition,
    };
    (node, epoch)
}

#[tokio::test]
async fn a_sole_member_that_starts_asleep_deletes_records_at_the_first_attempt() {
    let (node, _) = restarted().await;
    assert!(node.partition.is_asleep());
    let start = node.partition.delete_before(Offset::new(1)).await;
    assert_eq!(start.unwrap(), Offset::new(1));
    node.stop().await;
}

#[tokio::test]
async fn a_sole_member_starts_asleep_and_appends_in_a_later_epoch() {
    let (node, epoch) = restarted().await;
    node.partition.wait_leader(TEST_TIMEOUT).await.unwrap();
    let read = node.partition.read(Offset::ZERO, 1 << 20).await.unwrap();
    assert_eq!(read.next_offset, Offset::new(2));
    assert_eq!(node.partition.leader(), (Some(NODE), epoch));
    assert!(node.partition.is_asleep() && node.partition.is_verified());

    let append = |sequence| {
        node.partition
            .append(batch(sequence), Acks::All, TEST_TIMEOUT)
    };
    assert_eq!(append(2).await.unwrap().base_offset, at(2));
    assert!(append(0).await.unwrap().duplicate);
    assert!(node.partition.leader().1 > epoch);
    node.stop().await;
}
