//! Tests of groups whose tasks wait for longer than a lease, although their nodes answer.

use std::sync::atomic::Ordering::Relaxed;

use super::{
    super::{TEST_TIMEOUT, at, plain_batch},
    Cluster,
    sleep::until,
};
use crate::{Acks, config::LEASE};

/// Only a real clock runs while a task blocks its thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_outlasts_the_lease_in_the_queue_of_raft_is_stored() {
    let cluster = Cluster::start().await;
    cluster.network.is_only_slow.store(true, Relaxed);
    cluster.fill(0, 2).await;
    for follower in cluster.followers().await {
        cluster.members[&follower].replicator.drain();
    }
    let (_, leader) = cluster.leader().await;
    let raft = leader.instance().await.unwrap().raft;
    #[expect(clippy::disallowed_methods, reason = "the task of Raft must not run")]
    let stalling = raft.external_request(|_| std::thread::sleep(2 * LEASE));
    stalling.await.unwrap();
    let appended = leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT).await;
    assert_eq!(appended.unwrap().base_offset, at(2));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_node_answers_is_replaced_only_after_a_long_silence() {
    let cluster = Cluster::start().await;
    let network = &cluster.network;
    network.is_only_slow.store(true, Relaxed);
    cluster.fill(0, 2).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 2).await;
    let epoch = || {
        cluster
            .members
            .values()
            .map(|it| it.partition.leader().1)
            .max()
    };
    let before = epoch();

    network.drops_appends.store(true, Relaxed);
    until(|| network.challenges.load(Relaxed) >= 6 || epoch() > before).await;
    assert_eq!(epoch(), before);
    until(|| epoch() > before).await;
    network.drops_appends.store(false, Relaxed);
    cluster.fill(2, 4).await;
    cluster.stop().await;
}
