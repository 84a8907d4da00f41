//! Tests of a replica that returns with less than it has acknowledged.

use std::{sync::Arc, time::Duration};

use quipu_model::{NodeId, Term, Vote};

use super::{super::TEST_TIMEOUT, Cluster};
use crate::{StartMode, VoteRequest};

/// Lets a follower acknowledge `end` records, and restarts it with only the first 20.
async fn roll_back(cluster: &mut Cluster, end: u64) -> NodeId {
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let [follower, _] = cluster.followers().await;
    let copy = Arc::new(cluster.members[&follower].disk.fork(1));
    copy.crash();
    cluster.fill(20, end).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, end).await;
    cluster.cut_off(follower);
    let member = cluster.members.remove(&follower).unwrap();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    cluster.run(follower, copy, StartMode::Join(None)).await;
    assert!(!cluster.partition(follower).is_verified());
    follower
}

async fn wait_until(holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn old_copy_is_repaired_without_a_further_write() {
    let mut cluster = Cluster::start().await;
    let follower = roll_back(&mut cluster, 40).await;
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    wait_until(|| cluster.partition(follower).is_verified()).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn old_copy_does_not_vote_during_its_repair() {
    let mut cluster = Cluster::start_with_segment_copies().await;
    let follower = roll_back(&mut cluster, 600).await;
    cluster.fill(600, 1600).await;
    let (other, leader) = cluster.leader().await;
    let last = cluster.partition(follower).log().state().last;
    cluster.purge_sealed_entries().await;
    wait_until(|| leader.log().state().last_purged > last).await;
    *cluster.network.copies_left.lock() = Some(0);
    cluster.heal();

    let replica = cluster.partition(follower);
    wait_until(|| replica.abstains_among().is_some()).await;
    let candidate = Vote {
        term: Term::new(1000),
        node: other,
        committed: false,
    };
    let request = VoteRequest {
        candidate,
        last,
        transfer: true,
    };
    assert!(!replica.receive_vote(request).await.unwrap().granted);
    assert!(!replica.is_verified());

    *cluster.network.copies_left.lock() = None;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1600).await;
    wait_until(|| replica.is_verified()).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn old_copy_supports_only_the_longest_log() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let (leader, _) = cluster.leader().await;
    let [behind, _] = cluster.followers().await;
    let copy = Arc::new(cluster.members[&leader].disk.fork(1));
    copy.crash();
    cluster.cut_off(behind);
    cluster.fill(20, 40).await;
    cluster.cut_off(leader);
    let member = cluster.members.remove(&leader).unwrap();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    cluster.run(leader, copy, StartMode::Join(None)).await;
    cluster.network.cut.lock().remove(&leader);

    let candidate = Vote {
        term: Term::new(1000),
        node: behind,
        committed: false,
    };
    let last = cluster.partition(behind).log().state().last;
    let request = VoteRequest {
        candidate,
        last,
        transfer: true,
    };
    let answer = cluster.partition(leader).receive_pre_vote(request).await;
    assert!(!answer.unwrap().granted);

    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    cluster.stop().await;
}

/// The copy is older than the partition, and the third voter has not started its replica before.
#[tokio::test(start_paused = true)]
async fn two_empty_replicas_do_not_form_a_group_again() {
    let voters = [1, 2, 3].map(super::node);
    let [complete, copy, laggard] = voters;
    let mode = crate::StartMode::Bootstrap(&voters);
    for is_known_copy in [false, true] {
        let mut cluster = Cluster::with_voters(&[]).await;
        cluster.add(complete, mode).await;
        cluster.add(copy, mode).await;
        cluster.fill(0, 10).await;
        let replaced = cluster.members.remove(&copy).unwrap();
        replaced.partition.shutdown().await;
        replaced.store.close().unwrap();
        cluster.crash(complete).await;
        cluster.members[&complete].replicator.drain();

        cluster.add(copy, mode).await;
        cluster.add(laggard, mode).await;
        if is_known_copy {
            cluster.members[&copy].replicator.started_on_copy();
            cluster.cut_off(complete);
        }
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        for empty in [copy, laggard] {
            assert!(!cluster.partition(empty).is_leader(), "{is_known_copy}");
        }

        cluster.crash(complete).await;
        cluster.fill(10, 12).await;
        cluster.assert_replicas_equal(&[1, 2, 3], 0, 12).await;
        cluster.stop().await;
    }
}
