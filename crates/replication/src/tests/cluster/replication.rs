use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::{Offset, TimestampMs};
use quipu_storage::RetentionPolicy;

use super::{
    super::{NOW, TEST_TIMEOUT, key, plain_batch},
    Cluster,
    catch_up::wait_until,
};
use crate::Acks;

#[tokio::test(start_paused = true)]
async fn lagging_follower_resumes_at_trimmed_start_offset() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(2, 1000).await;
    let policy = RetentionPolicy {
        max_records: Some(100),
        ..RetentionPolicy::default()
    };
    let (leading, leader) = cluster.leader().await;
    let start = leader.enforce_retention(policy, NOW).await.unwrap();
    assert!(start > Offset::new(500), "{start}");
    let log = cluster.members[&leading].store.partition(key()).unwrap();
    while log.state().last_purged.is_none() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.heal();
    cluster.fill(1000, 1002).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 1000, 1002).await;
    for member in cluster.members.values() {
        let mut waited = 0;
        while member.partition.start_offset() != start && waited < 1000 {
            tokio::time::sleep(Duration::from_millis(5)).await;
            waited += 1;
        }
        assert_eq!(member.partition.start_offset(), start);
    }
    cluster
        .assert_replicas_equal(&[1, 2, 3], start.get(), 1002)
        .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn emptied_partition_accepts_appends_on_all_replicas() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(2, 20).await;
    let policy = RetentionPolicy {
        max_age_ms: Some(1000),
        ..RetentionPolicy::default()
    };
    let later = TimestampMs::new(i64::MAX);
    let (_, leader) = cluster.leader().await;
    let start = leader.enforce_retention(policy, later).await.unwrap();
    assert_eq!(start, Offset::new(20));
    cluster.heal();
    for member in cluster.members.values() {
        let log = member.store.partition(key()).unwrap();
        wait_until(|| log.state().segments == 0 && log.state().start_offset == start).await;
    }
    cluster.fill(20, 22).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 20, 22).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn follower_with_full_disk_catches_up_later() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let [full, _] = cluster.followers().await;
    let disk = &cluster.members[&full].disk;
    disk.set_capacity(1);
    cluster.fill(2, 600).await;
    assert!(cluster.members[&full].store.failure().is_none());
    let end = |node| cluster.members[&node].partition.high_watermark();
    assert!(end(full).borrow().get() < 600, "the disk was not full");
    disk.set_capacity(u64::MAX);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 600).await;
    // The follower now also accepts a single large batch.
    let (_, leader) = cluster.leader().await;
    leader
        .append(plain_batch(900), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1500).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn followers_learn_of_committed_batches_without_further_messages() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 2).await;
    let notices = || cluster.network.commit_notices.load(Ordering::Relaxed);
    let before = notices();
    cluster.fill(2, 200).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 200).await;
    // An election on a busy machine announces its blank entry. Each batch would cause two notices.
    assert!(notices() - before < 20, "{} notices", notices() - before);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn follower_that_falls_behind_has_no_readers_until_it_catches_up() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (leader, [behind, _]) = (cluster.leader().await.1, cluster.followers().await);
    let views = |offset| {
        let offset = Offset::new(offset);
        [
            leader.can_refer_to(behind, offset),
            cluster.partition(behind).can_serve_as_follower(offset),
        ]
    };
    wait_until(|| views(2) == [true; 2]).await;
    cluster.cut_off(behind);
    cluster.fill(2, 4).await;
    assert_eq!(views(3), [false; 2]);
    wait_until(|| views(0) == [false; 2]).await;
    cluster.heal();
    wait_until(|| views(4) == [true; 2]).await;
    cluster.stop().await;
}
