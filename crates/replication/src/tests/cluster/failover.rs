//! Tests of the failover after the leader's process has exited.

use std::time::Duration;

use quipu_model::{NodeId, Term, Vote};

use super::{Cluster, wait_for_leadership};
use crate::{
    Acks, AppendError, PeerReport, VoteRequest,
    tests::{TEST_TIMEOUT, plain_batch},
};

/// Ends the leader, reports its exit to its followers, and waits until they have replaced it.
async fn report_exit(cluster: &Cluster, old: NodeId, followers: [NodeId; 2]) {
    // With such round trips, a timeout would replace the leader after 41 s at the earliest.
    const ROUND_TRIP: Duration = Duration::from_secs(8);
    const SOONER: Duration = Duration::from_secs(30);
    for (follower, other) in followers.into_iter().zip(followers.into_iter().rev()) {
        let timing = cluster.members[&follower].replicator.timing();
        timing.record_ping(other, ROUND_TRIP, PeerReport::default());
    }
    cluster.cut_off(old);
    // A message that is on its way begins a new lease, so the report is repeated.
    let reporting = async {
        loop {
            for follower in followers {
                cluster.members[&follower].replicator.node_exited(old);
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    };
    let replaced = wait_for_leadership(cluster.partition(followers[0]), |l| {
        l.leader.is_some_and(|leader| leader != old)
    });
    tokio::select! {
        () = reporting => {}
        replaced = tokio::time::timeout(SOONER, replaced) => assert!(replaced.is_ok()),
    }
    cluster.heal();
}

#[tokio::test(start_paused = true)]
async fn exited_leader_is_replaced_without_timeout() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    let others = cluster.followers().await;
    report_exit(&cluster, old, others).await;
    for other in others {
        let now = wait_for_leadership(cluster.partition(other), |l| {
            l.leader.is_some_and(|leader| leader != old)
        })
        .await;
        assert!(now.epoch > before.epoch);
    }
    cluster.fill(20, 40).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn single_false_exit_report_keeps_leader() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (leading, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    let [mistaken, other] = cluster.followers().await;
    cluster.members[&mistaken].replicator.node_exited(leading);
    // Longer than the follower would wait before it campaigns.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.fill(20, 40).await;
    assert_eq!(*leader.leadership().borrow(), before);
    // The leader relies on the lease of this follower again.
    let (follower, timing) = (
        cluster.partition(mistaken),
        cluster.members[&mistaken].replicator.timing(),
    );
    timing.record_ping(leading, Duration::from_secs(8), PeerReport::default());
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    let candidate = Vote {
        term: Term::new(follower.last_term().get() + 1),
        node: other,
        committed: false,
    };
    let last = follower.log().state().last;
    let request = VoteRequest {
        candidate,
        last,
        transfer: false,
    };
    assert!(!follower.receive_vote(request).await.unwrap().granted);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn draining_node_does_not_replace_exited_leader() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (old, _) = cluster.leader().await;
    let others = cluster.followers().await;
    let campaigns_first = |node: &NodeId| {
        let inner = cluster.partition(*node).inner();
        inner.lifecycle.election_rank(old) == Some(0)
    };
    let draining = others.into_iter().find(campaigns_first).unwrap();
    cluster.members[&draining].replicator.drain();
    report_exit(&cluster, old, others).await;
    let now = wait_for_leadership(cluster.partition(draining), |l| {
        l.leader.is_some_and(|leader| leader != old)
    });
    assert_ne!(now.await.leader, Some(draining));
    cluster.fill(20, 40).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_refuses_batches_after_its_transfer() {
    let cluster = Cluster::start().await;
    let (old, leader) = cluster.leader().await;
    cluster.fill(0, 10).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 10).await;
    let [next, _] = cluster.followers().await;
    let workers = &cluster.members[&old].workers;
    workers.hold_flushes();
    // It cannot store its vote for the successor, and so never learns the result.
    let transferred = leader.transfer_leader(next, TEST_TIMEOUT).await;
    assert!(transferred.is_err());
    wait_for_leadership(cluster.partition(next), |it| it.ready).await;
    assert!(!leader.has_quorum());
    let appended = leader.append(plain_batch(1), Acks::All, TEST_TIMEOUT).await;
    assert!(matches!(appended, Err(AppendError::NotLeader { .. })));
    workers.release_flushes();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_without_outgoing_links_is_replaced() {
    let cluster = Cluster::start_with_idle_timeout(Duration::from_secs(1)).await;
    cluster.fill(0, 2).await;
    let ((mute, _), [one, other]) = (cluster.leader().await, cluster.followers().await);
    super::catch_up::wait_until(|| {
        cluster
            .members
            .values()
            .all(|it| it.partition.is_quiesced())
    })
    .await;
    cluster.cut_off(mute);
    for (own, peer) in [(one, other), (other, one), (one, mute), (other, mute)] {
        let report = crate::PeerReport {
            cannot_reach_back: peer == mute,
            disk: Duration::ZERO,
        };
        cluster.members[&own]
            .replicator
            .timing()
            .record_ping(peer, Duration::ZERO, report);
    }
    tokio::time::sleep(Duration::from_secs(6)).await;
    for own in [one, other] {
        let replicator = &cluster.members[&own].replicator;
        assert_eq!(replicator.timing().mute_peers(), [mute]);
        replicator.replace_idle_leaders(mute);
    }
    let replaced = tokio::time::timeout(Duration::from_secs(3), cluster.fill(2, 4)).await;
    replaced.unwrap();
    cluster.stop().await;
}
