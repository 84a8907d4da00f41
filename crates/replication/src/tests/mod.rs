//! Tests of replicas that use the real storage.

mod cluster;
mod disk;
mod gaps;
mod jobs;
mod mirrored;
mod raft_suite;
mod single_node;
mod snapshots;
mod start_asleep;
mod trims;

use std::{sync::Arc, time::Duration};

use quipu_model::{
    NodeId, Offset, PartitionId, PartitionKey, ProducerEpoch, ProducerId, RecordBatch, Sequence,
    TimestampMs, TopicConfig, TopicId,
    batch::{BatchBuilder, Compression},
};
use quipu_storage::{
    RecoveryReport, Store, StoreConfig, UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock, Threads, Workers},
};

use crate::{NoPeers, Partition, Replicator, StartMode};

/// Longer than any operation in these tests takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const NODE: NodeId = NodeId::new(1);
pub(crate) const NOW: TimestampMs = TimestampMs::new(1_700_000_000_000);

pub(crate) fn key() -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([7; 16]),
        partition: PartitionId::new(3),
    }
}

fn small_config() -> StoreConfig {
    StoreConfig {
        wal_file_bytes: 1 << 20,
        checkpoint_bytes: 4 << 20,
        wal_max_bytes: 16 << 20,
        ..StoreConfig::default()
    }
}

pub(crate) fn open(disk: Arc<dyn Disk>) -> Arc<Store> {
    let (store, report) = open_damaged(disk, Arc::new(Threads));
    assert!(report.damaged.is_empty(), "{:?}", report.damaged);
    store
}

/// Opens a store that may contain damaged partitions.
fn open_damaged(disk: Arc<dyn Disk>, workers: Arc<dyn Workers>) -> (Arc<Store>, RecoveryReport) {
    let clock = Arc::new(ManualClock::new(NOW));
    let unrecovered = UnrecoveredStore::open(disk, clock, small_config()).unwrap();
    let (store, report) = unrecovered.with_workers(workers).recover().unwrap();
    (Arc::new(store), report)
}

/// A single node with one partition.
struct Node {
    store: Arc<Store>,
    replicator: Replicator,
    partition: Partition,
}

impl Node {
    async fn start(disk: Arc<dyn Disk>, config: TopicConfig) -> Self {
        let store = open(disk);
        let replicator = Replicator::new(NODE, Arc::clone(&store), Arc::new(NoPeers));
        let partition = replicator
            .start(key(), StartMode::Bootstrap(&[NODE]), config)
            .await
            .unwrap();
        partition.wait_leader(TEST_TIMEOUT).await.unwrap();
        Self {
            store,
            replicator,
            partition,
        }
    }

    /// Shuts down the replica, and then the store.
    async fn stop(self) {
        self.partition.shutdown().await;
        self.store.close().unwrap();
    }
}

/// Returns a batch in which the value of each record is its position.
fn batch(records: u32) -> BatchBuilder {
    let mut builder = BatchBuilder::new(Compression::None);
    for n in 0..records {
        builder.append(NOW, None, Some(&n.to_be_bytes()), &[]);
    }
    builder
}

pub(crate) fn plain_batch(records: u32) -> RecordBatch {
    batch(records).build().unwrap()
}

fn idempotent_batch(producer: i64, epoch: i16, sequence: i32, records: u32) -> RecordBatch {
    let mut builder = batch(records);
    builder.set_producer(
        ProducerId::new(producer),
        ProducerEpoch::new(epoch),
        Sequence::new(sequence),
    );
    builder.build().unwrap()
}

fn at(offset: u64) -> Option<Offset> {
    Some(Offset::new(offset))
}

#[tokio::test]
async fn a_request_after_a_cancelled_shutdown_gets_an_error() {
    let node = Node::start(Arc::new(FaultyDisk::new(42)), TopicConfig::default()).await;
    let raft_handle = node.partition.instance().await.unwrap();
    assert!(futures::poll!(Box::pin(raft_handle.shut_down())).is_pending());
    while raft_handle.raft.with_raft_state(|_| ()).await.is_ok() {}
    node.stop().await;
}
