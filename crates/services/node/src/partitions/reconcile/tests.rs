use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_metadata::MetadataImage;
use quipu_model::{NodeId, PartitionId, PartitionKey, TimestampMs, TopicConfig, TopicId};
use quipu_proto::internal::v1::{
    MetadataRecord, PartitionAssignment, ReassignmentBegun, TopicCreated, metadata_record::Record,
};
use quipu_replication::{NoPeers, Replicator};
use quipu_storage::{
    StoreConfig, UnrecoveredStore,
    io::{FaultyDisk, ManualClock},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Metadata, PartitionTable, Reconciler, ReplicaListener, RunningReplica};

const NODE: NodeId = NodeId::new(1);

#[derive(Debug)]
struct NoListener;

impl ReplicaListener for NoListener {
    fn started(&self, _: &RunningReplica) {}
}

/// Creates an image with two partitions, both on this node.
fn image() -> MetadataImage {
    let mut image = MetadataImage::empty(&[NODE]);
    let created = TopicCreated {
        name: "orders".to_owned(),
        topic_id: vec![7; 16].into(),
        partitions: vec![
            PartitionAssignment {
                pinned: false,
                replication_factor: 0,
                replicas: vec![1]
            };
            2
        ],
        config: HashMap::new(),
        as_given: HashMap::new(),
        is_automatic: false,
        replica_choice: 0,
        earlier_partition_counts: Vec::new(),
    };
    let record = Some(Record::TopicCreated(created));
    image.apply(MetadataRecord { record }).unwrap();
    image
}

fn key(partition: u32) -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([7; 16]),
        partition: PartitionId::new(partition),
    }
}

fn reconciler(image: MetadataImage) -> Reconciler {
    reconciler_on(FaultyDisk::new(1), image)
}

fn reconciler_on(disk: FaultyDisk, image: MetadataImage) -> Reconciler {
    let clock = Arc::new(ManualClock::new(TimestampMs::new(1)));
    let opened = UnrecoveredStore::open(Arc::new(disk), clock, StoreConfig::default()).unwrap();
    let store = Arc::new(opened.recover().unwrap().0);
    Reconciler {
        node: NODE,
        replicator: Replicator::new(NODE, Arc::clone(&store), Arc::new(NoPeers)),
        stores: store.into(),
        table: Arc::new(PartitionTable::new(NODE)),
        metadata: Arc::new(Metadata::from_image(image)),
        stop: CancellationToken::new(),
        reconciled: watch::Sender::default(),
        caught_up: watch::Sender::new(false),
        replica_listener: Arc::new(NoListener),
    }
}

#[tokio::test]
async fn new_replicas_wait_for_metadata_catch_up() {
    let reconciler = reconciler(image());
    let here = key(1);
    let made = reconciler
        .stores
        .create_partition(here, TopicConfig::default());
    drop(made.unwrap());
    let runs = |partition| reconciler.table.replica(key(partition)).is_some();
    reconciler.reconcile().await;
    assert_eq!([runs(0), runs(1)], [false, true]);
    reconciler.caught_up().await;
    reconciler.reconcile().await;
    assert_eq!([runs(0), runs(1)], [true, true]);
}

#[tokio::test]
async fn orphans_are_detected_after_metadata_catch_up() {
    let reconciler = reconciler(MetadataImage::empty(&[NODE]));
    let made = reconciler
        .stores
        .create_partition(key(0), TopicConfig::default());
    drop(made.unwrap());
    assert_eq!(reconciler.orphans(), []);
    reconciler.caught_up().await;
    assert_eq!(reconciler.orphans(), [key(0)]);
}

/// The original node must create the Raft group. No other node creates it, so the reassignment
/// could otherwise never finish.
#[tokio::test]
async fn partition_moved_before_first_start_starts_on_original_node() {
    let mut image = image();
    let begun = ReassignmentBegun {
        pinned: None,
        topic_id: vec![7; 16].into(),
        partition: 1,
        replicas: vec![2],
    };
    let record = Some(Record::ReassignmentBegun(begun));
    image.apply(MetadataRecord { record }).unwrap();
    let reconciler = reconciler(image);
    reconciler.caught_up().await;
    reconciler.reconcile().await;
    let partition = reconciler.table.replica(key(1)).unwrap();
    assert!(partition.is_leader());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partition_starts_once_disk_has_space() {
    let disk = FaultyDisk::new(1);
    let reconciler = Arc::new(reconciler_on(disk.clone(), image()));
    reconciler.caught_up().await;
    disk.set_capacity(0);
    reconciler.reconcile().await;
    let topic = reconciler
        .table
        .snapshot()
        .values()
        .next()
        .cloned()
        .unwrap();
    let refused = topic.find(PartitionId::new(0)).unwrap_err();
    assert!(refused.reason.is_retryable(), "{refused:?}");
    tokio::spawn(Arc::clone(&reconciler).follow());
    disk.set_capacity(u64::MAX);
    let started = async {
        while topic.unstarted().next().is_some() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), started)
        .await
        .unwrap();
    reconciler.stop.cancel();
}
