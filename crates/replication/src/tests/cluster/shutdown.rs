//! Tests of shutdown: a node transfers its leaderships, and every pending append receives a
//! response.

use quipu_model::{LogId, Term, Vote};

use super::{
    super::{TEST_TIMEOUT, at, plain_batch},
    Cluster,
    sleep::until,
    wait_for_leadership,
};
use crate::{Acks, AppendError, VoteRequest};

#[tokio::test(start_paused = true)]
async fn transfer_is_refused_with_append_in_flight() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let [to, other] = cluster.followers().await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    // The next leader has the batch, but it is not synced on a quorum.
    cluster.cut_off(other);
    cluster.members[&old].workers.hold_flushes();
    let appending = {
        let leader = leader.clone();
        tokio::spawn(async move { leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT).await })
    };
    until(|| Some(leader.end_offset()) == at(12)).await;
    let refused = leader.transfer_leader(to, TEST_TIMEOUT).await.unwrap_err();
    assert!(
        matches!(refused, AppendError::Refused { .. }),
        "{refused:?}"
    );
    cluster.members[&old].workers.release_flushes();
    cluster.heal();
    let appended = appending.await.unwrap().unwrap();
    assert_eq!(appended.base_offset, at(10));
    assert_eq!(*leader.leadership().borrow(), before);
    leader.transfer_leader(to, TEST_TIMEOUT).await.unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 12).await;
    cluster.stop().await;
}

/// An append that kept waiting would delay its client and the shutdown of the node until the
/// client's timeout.
#[tokio::test(start_paused = true)]
async fn append_fails_after_leader_is_deposed() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let [next, _] = cluster.followers().await;
    cluster.cut_off(old);
    let appending = leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT);
    let deposing = async {
        until(|| Some(leader.end_offset()) == at(12)).await;
        let election = VoteRequest {
            candidate: Vote {
                term: Term::new(100),
                node: next,
                committed: false,
            },
            last: Some(LogId::new(100, 100)),
            transfer: true,
        };
        leader.receive_vote(election).await.unwrap();
    };
    let (appended, ()) = tokio::join!(appending, deposing);
    let error = appended.unwrap_err();
    assert!(
        matches!(error, AppendError::LeadershipLost { .. }),
        "{error:?}"
    );
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn draining_node_refuses_leadership() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    cluster.members[&old].replicator.drain();
    assert!(leader.step_down(TEST_TIMEOUT).await.unwrap());
    let (next, now) = cluster.leader().await;
    assert_ne!(next, old);
    // The old leader may be the preferred leader of the partition, so the others may try to
    // transfer the leadership back.
    let refused = now.transfer_leader(old, TEST_TIMEOUT).await.unwrap_err();
    assert!(
        matches!(refused, AppendError::Refused { .. }),
        "{refused:?}"
    );
    cluster.fill(10, 20).await;
    assert_eq!(cluster.leader().await.0, next);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    cluster.stop().await;
}
