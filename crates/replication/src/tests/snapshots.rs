//! Tests of the conditions for installing and sending snapshots.

use std::sync::Arc;

use openraft::{
    alias::SnapshotMetaOf,
    storage::{RaftSnapshotBuilder as _, RaftStateMachine as _},
};
use quipu_model::{LogId, Offset, RaftIndex, Term, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::{NODE, Node, TEST_TIMEOUT, key, open, plain_batch};
use crate::{
    Acks,
    log::{
        replica::Replica,
        state_machine::{SnapshotContents, StateMachine},
    },
    protocol::type_config::{StoredMembership, TypeConfig, to_raft_id},
};

#[tokio::test]
async fn snapshot_without_copied_log_is_rejected() {
    let store = open(Arc::new(FaultyDisk::new(1)));
    let log = store.create_partition(key(), TopicConfig::default());
    let replica = Replica::load(NODE, Arc::clone(&store), log.unwrap()).unwrap();
    let last = LogId::new(2, 40);
    let next_offset = Offset::new(30);
    let elsewhere = quipu_storage::Manifest {
        last,
        start_offset: Offset::ZERO,
        end_offset: next_offset,
        terms: vec![(Term::new(2), RaftIndex::new(0))],
        segments: Vec::new(),
        producers: bytes::Bytes::new(),
        base_producer_snapshot: bytes::Bytes::new(),
        recollection: bytes::Bytes::new(),
        remote: Default::default(),
    };
    let snapshot = SnapshotContents {
        next_offset,
        log: Some(elsewhere),
    };
    let meta = SnapshotMetaOf::<TypeConfig> {
        last_log_id: Some(to_raft_id(last)),
        last_membership: StoredMembership::default(),
    };
    let mut machine = StateMachine::new(replica);
    assert!(machine.install_snapshot(&meta, snapshot).await.is_err());
    let current = machine.get_current_snapshot().await.unwrap();
    assert!(
        current.is_none(),
        "the incomplete copy would be installed at the next start"
    );
    assert_eq!(machine.applied_state().await.unwrap().0, None);
}

/// A replica that installed a snapshot without a manifest would lose the producer state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_before_log_start_is_replaced() {
    let node = Node::start(Arc::new(FaultyDisk::new(1)), TopicConfig::default()).await;
    let append = || {
        node.partition
            .append(plain_batch(5), Acks::All, TEST_TIMEOUT)
    };
    append().await.unwrap();
    let replica = Arc::clone(&node.partition.inner().replica);
    let mut machine = StateMachine::new(Arc::clone(&replica));
    while replica.applied_point().await.unwrap().is_none() {
        tokio::task::yield_now().await;
    }
    let mut builder = machine.get_snapshot_builder().await;
    builder.build_snapshot().await.unwrap();
    append().await.unwrap();
    // The applied state is updated a little after the acknowledgement.
    let applied = async || replica.applied_point().await.unwrap().unwrap().next_offset;
    while applied().await < Offset::new(10) {
        tokio::task::yield_now().await;
    }
    node.partition.log().trim(Offset::new(8)).unwrap();
    let sent = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(sent.snapshot.next_offset, Offset::new(10));
    let log = sent.snapshot.log.unwrap();
    assert_eq!(
        (log.start_offset, log.end_offset),
        (Offset::new(8), Offset::new(10))
    );
    assert_eq!(sent.meta.last_log_id, Some(to_raft_id(log.last)));
    node.stop().await;
}
