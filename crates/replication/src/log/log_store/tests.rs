//! The log store without a Raft instance.

use std::sync::Arc;

use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _, entry::RaftEntry as _, storage::IOFlushed};
use quipu_model::{Offset, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::LogStore;
use crate::{
    log::replica::Replica,
    protocol::{
        pending_append::{PendingAppend, ProposalFailure},
        type_config::{Membership, Proposal, RaftEntry, RaftLogId, RaftVote},
    },
    tests::{NODE, key, open, plain_batch},
};

fn new_store() -> (Arc<Replica>, LogStore) {
    let store = open(Arc::new(FaultyDisk::new(1)));
    let log = store.create_partition(key(), TopicConfig::default());
    let replica = Replica::load(NODE, store, log.unwrap()).unwrap();
    let log_store = LogStore::new(Arc::clone(&replica), &Membership::default());
    (replica, log_store)
}

fn id(index: u64) -> RaftLogId {
    RaftLogId::new(1.into(), index)
}

#[tokio::test]
async fn cancelled_batch_becomes_blank_entry_without_offset() {
    let (replica, mut log_store) = new_store();
    let log = &replica.log;
    let vote = RaftVote::new_committed(1, NODE.get());
    log_store.save_vote(&vote).await.unwrap();
    let first = RaftEntry::new_blank(RaftLogId::new(1.into(), 0));
    log_store.append([first], IOFlushed::noop()).await.unwrap();
    let pending_appends: Vec<_> = (0..3).map(|_| PendingAppend::new()).collect();
    pending_appends[1].cancel(ProposalFailure::Refused { leader: None });
    let entries: Vec<RaftEntry> = pending_appends
        .iter()
        .zip(1..)
        .map(|(pending_append, index)| {
            let batch = plain_batch(4);
            let reservation = log.reserve(batch.bytes().len() as u64).unwrap();
            let proposal = Proposal::Batch {
                batch,
                pending_append: Some(Arc::clone(pending_append)),
                reservation: Some(reservation),
            };
            RaftEntry::new_normal(RaftLogId::new(1.into(), index), proposal)
        })
        .collect();
    log_store.append(entries, IOFlushed::noop()).await.unwrap();

    let mut reader = log_store.get_log_reader().await;
    let kept = reader.try_get_log_entries(1..).await.unwrap();
    let blank = |entry: &RaftEntry| matches!(entry.payload, EntryPayload::Blank);
    assert_eq!(
        kept.iter().map(blank).collect::<Vec<_>>(),
        [false, true, false]
    );
    assert_eq!(log.state().end_offset, Offset::new(8));
    let outcomes = pending_appends
        .iter()
        .map(|pending_append| pending_append.settle(None).unwrap());
    assert_eq!(
        outcomes.collect::<Vec<_>>(),
        [
            Ok(Offset::ZERO),
            Err(ProposalFailure::Refused { leader: None }),
            Ok(Offset::new(4))
        ]
    );
}

#[tokio::test]
async fn reading_purged_entries_returns_nothing() {
    let (_, mut log_store) = new_store();
    let entry = |index| RaftEntry::new_blank(RaftLogId::new(1.into(), index));
    let entries: Vec<RaftEntry> = (0..9).map(entry).collect();
    log_store.append(entries, IOFlushed::noop()).await.unwrap();
    log_store.purge(RaftLogId::new(1.into(), 4)).await.unwrap();
    let mut reader = log_store.get_log_reader().await;
    let mut count = async |start| {
        reader
            .limited_get_log_entries(start, 9)
            .await
            .unwrap()
            .len()
    };
    assert_eq!([count(3).await, count(4).await, count(5).await], [0, 0, 4]);
}

#[tokio::test]
#[should_panic(expected = "without an election")]
async fn new_instance_cannot_lead_by_the_vote_of_an_earlier_one() {
    let (replica, mut earlier) = new_store();
    let vote = RaftVote::new_committed(1, NODE.get());
    earlier.save_vote(&vote).await.unwrap();
    let proposal = Proposal::Batch {
        batch: plain_batch(1),
        pending_append: Some(PendingAppend::new()),
        reservation: None,
    };
    let entries = [
        RaftEntry::new_blank(id(0)),
        RaftEntry::new_normal(id(1), proposal),
    ];
    let mut log_store = LogStore::new(replica, &Membership::default());
    let _ = log_store.append(entries, IOFlushed::noop()).await;
}

#[tokio::test]
#[should_panic(expected = "but has applied")]
async fn applied_entry_is_never_truncated() {
    let (replica, mut log_store) = new_store();
    let entries = [0, 1].map(|index| RaftEntry::new_blank(id(index)));
    log_store.append(entries, IOFlushed::noop()).await.unwrap();
    replica.applied.lock().last = Some(id(1));
    let _ = log_store.truncate_after(Some(id(0))).await;
}
