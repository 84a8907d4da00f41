//! The start of a replica without a Raft instance.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;
use quipu_model::{Offset, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::{NODE, Node, TEST_TIMEOUT, at, idempotent_batch, key, open};
use crate::{Acks, NoPeers, Replicator, StartMode};

#[tokio::test]
async fn a_sole_member_starts_asleep_and_appends_in_a_later_epoch() {
    let disk = Arc::new(FaultyDisk::new(42));
    let node = Node::start(Arc::clone(&disk) as _, TopicConfig::default()).await;
    let batch = |sequence| idempotent_batch(1, 0, sequence, 2);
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
