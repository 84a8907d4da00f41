//! Tests of the failover after the leader's process has exited.

use std::time::Duration;

use quipu_model::NodeId;

use super::{Cluster, wait_for_leadership};

/// Reports the exit of the leader to its followers until they have replaced it. Unlike an exited
/// process, this leader still sends heartbeats, and a heartbeat cancels a running pre-vote.
async fn report_exit(cluster: &Cluster, old: NodeId, followers: [NodeId; 2]) {
    /// Longer than the campaigns of both followers, and no multiple of the heartbeat interval.
    const REPORT_INTERVAL: Duration = Duration::from_millis(1130);
    let reporting = async {
        loop {
            for follower in followers {
                cluster.members[&follower].replicator.node_exited(old);
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };
    let replaced = wait_for_leadership(cluster.partition(followers[0]), |l| {
        l.leader.is_some_and(|leader| leader != old)
    });
    tokio::select! {
        () = reporting => {}
        _ = replaced => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exited_leader_is_replaced_without_timeout() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    let others = cluster.followers().await;
    // The old leader keeps sending heartbeats, so an election timeout would never replace it.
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_false_exit_report_keeps_leader() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (leading, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    let [mistaken, _] = cluster.followers().await;
    cluster.members[&mistaken].replicator.node_exited(leading);
    // Longer than the follower would wait before it campaigns.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.fill(20, 40).await;
    assert_eq!(*leader.leadership().borrow(), before);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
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
