//! Tests of replicas that repair a damaged log with data from the others.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quipu_model::{NodeId, Offset};
use quipu_storage::{
    RetentionPolicy,
    io::{Disk, FaultyDisk},
};
use tokio::time::Instant;

use super::{
    super::{NOW, TEST_TIMEOUT, key, open_damaged, plain_batch},
    Cluster,
    catch_up::wait_until,
    node, wait_for_leadership,
};
use crate::{Acks, AppendError, Partition, StartMode};

/// Returns the path of a segment's file. The oldest segment has number 0.
pub(super) fn log(disk: &FaultyDisk, number: usize) -> PathBuf {
    let dir = PathBuf::from(format!("topics/{}/{}", key().topic, key().partition));
    let names = disk.list(&dir).unwrap();
    let mut logs = names
        .iter()
        .filter(|name| name.contains('-') && name.ends_with(".log"));
    dir.join(logs.nth(number).unwrap())
}

/// Reads at a corrupt offset, so that the corruption is detected.
pub(super) async fn detect_corruption(partition: &Partition, offset: u64) {
    let read = partition.read(Offset::new(offset), 1).await;
    assert!(read.is_err());
}

pub(super) async fn wait_until_repaired(partition: &Partition) {
    let sound = tokio::time::timeout(TEST_TIMEOUT, partition.wait_repaired()).await;
    sound.expect("the partition should be repaired");
}

impl Cluster {
    /// Seals the closed segments on all nodes.
    pub(super) fn checkpoint(&self) {
        for member in self.members.values() {
            member.store.checkpoint().unwrap();
        }
    }

    pub(super) fn disk(&self, node: NodeId) -> &FaultyDisk {
        &self.members[&node].disk
    }

    /// Shuts down all nodes, damages their disks, and starts them again.
    async fn restart_with_damage(&mut self, damage: impl Fn(NodeId, &FaultyDisk)) {
        let members = std::mem::take(&mut self.members);
        for member in members.values() {
            member.partition.shutdown().await;
        }
        for (node, member) in members {
            member.store.close().unwrap();
            let disk = Arc::new(member.disk.fork(node.get()));
            damage(node, &disk);
            self.run(
                node,
                disk,
                StartMode::Bootstrap(&[1, 2, 3].map(super::node)),
            )
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_follower_is_repaired_while_others_serve() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.checkpoint();
    let [follower, _] = cluster.followers().await;
    let (disk, partition) = (cluster.disk(follower), cluster.partition(follower));
    let path = log(disk, 1);
    let written = disk.file_bytes(&path).unwrap();
    disk.flip_bit(&path, 100, 3);
    let begins: u64 = path.file_name().unwrap().to_str().unwrap()[..20]
        .parse()
        .unwrap();
    detect_corruption(partition, begins).await;
    cluster.fill(300, 320).await;
    wait_until_repaired(partition).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    assert!(disk.file_bytes(&path).unwrap()[..100] == written[..100]);
    assert_eq!(cluster.members[&follower].replicator.repairs(), 1);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_leader_steps_down_immediately() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.checkpoint();
    let [other, _] = cluster.followers().await;
    let (leader, partition) = cluster.leader().await;
    cluster
        .disk(leader)
        .flip_bit(log(cluster.disk(leader), 0), 100, 3);
    detect_corruption(partition, 0).await;
    let found = Instant::now();
    wait_for_leadership(cluster.partition(other), |led| {
        led.leader.is_some_and(|now| now != leader)
    })
    .await;
    assert!(
        found.elapsed() < Duration::from_millis(1400),
        "{:?}",
        found.elapsed()
    );
    cluster.fill(300, 320).await;
    wait_until_repaired(partition).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn two_corrupt_replicas_are_repaired_after_restart() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.checkpoint();
    let newest = cluster.partition(node(1)).log().state().segments as usize - 1;
    cluster
        .restart_with_damage(|at, disk| match at.get() {
            1 => disk.flip_bit(log(disk, 0), 100, 1),
            2 => disk.flip_bit(log(disk, newest), 100, 1),
            _ => {}
        })
        .await;
    let unsealed = cluster.partition(node(2));
    wait_until_repaired(unsealed).await;
    // Startup does not read sealed segments. The scrubber or the first read detects the damage.
    let first = &cluster.members[&node(1)];
    while first.replicator.repairs() == 0 {
        drop(first.partition.read(Offset::ZERO, 1).await);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_until_repaired(&first.partition).await;
    cluster.fill(300, 320).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    assert_eq!(cluster.members[&node(1)].replicator.repairs(), 1);
    assert_eq!(cluster.members[&node(2)].replicator.repairs(), 1);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_active_segments_on_majority_lose_nothing() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.checkpoint();
    let newest = cluster.partition(node(1)).log().state().segments as usize - 1;
    // With two damaged replicas there is no leader, so no replica can recover the commit index.
    cluster
        .restart_with_damage(|at, disk| match at.get() {
            1 => disk.flip_bit(log(disk, newest), 100, 1),
            2 => disk.flip_bit(log(disk, newest), 300, 1),
            _ => {}
        })
        .await;
    for at in [1, 2] {
        wait_until_repaired(cluster.partition(node(at))).await;
    }
    cluster.fill(300, 320).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn repair_retries_until_another_replica_is_reachable() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.checkpoint();
    let [follower, _] = cluster.followers().await;
    let partition = cluster.partition(follower);
    cluster
        .disk(follower)
        .flip_bit(log(cluster.disk(follower), 0), 100, 3);
    cluster.cut_off(follower);
    detect_corruption(partition, 0).await;
    let failing = async {
        while !partition.repair_status().unwrap().contains("cut off") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, failing).await.unwrap();
    assert!(partition.repair_status().unwrap().starts_with("repairing"));
    assert!(partition.read(Offset::ZERO, 1).await.is_err());
    // An append that started just before the damage was detected is redirected to another replica.
    let refused = partition.reserve(100, Instant::now()).await.unwrap_err();
    assert!(
        matches!(refused, AppendError::NotLeader { .. }),
        "{refused}"
    );
    cluster.heal();
    wait_until_repaired(partition).await;
    cluster.fill(300, 320).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_replica_redirects_producers_after_restart() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 300).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    let [corrupt, _] = cluster.followers().await;
    cluster.cut_off(corrupt);
    let member = cluster.members.remove(&corrupt).unwrap();
    let disk = Arc::new(member.disk.fork(corrupt.get()));
    disk.crash();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    // Simulate a start that ended before Raft had reported the voters.
    let (store, _) = open_damaged(disk.clone(), super::PacedThreads::new());
    let newest = store.partition(key()).unwrap().state().segments as usize - 1;
    store.close().unwrap();
    let disk = Arc::new(disk.fork(corrupt.get()));
    disk.flip_bit(log(&disk, newest), 100, 1);
    let initial_voters = [1, 2, 3].map(node);
    let partition = cluster
        .run(corrupt, disk, StartMode::Bootstrap(&initial_voters))
        .await;
    assert!(partition.repair_status().is_some());
    let refused = partition.reserve(100, Instant::now()).await.unwrap_err();
    assert!(
        matches!(refused, AppendError::NotLeader { .. }),
        "{refused}"
    );
    cluster.heal();
    wait_until_repaired(&partition).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    cluster.stop().await;
}

/// The replica's last checkpoint contains only the replica itself as a member.
#[tokio::test(start_paused = true)]
async fn corrupt_replica_is_repaired_using_replica_hints() {
    let mut cluster = Cluster::with_voters(&[1]).await;
    cluster.fill(0, 300).await;
    cluster.checkpoint();
    for joins in [2, 3].map(node) {
        cluster.add(joins, StartMode::Join(None)).await;
        cluster
            .partition(node(1))
            .add_learner(joins, TEST_TIMEOUT)
            .await
            .unwrap();
    }
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 300).await;
    let all = [1, 2, 3].map(node);
    cluster
        .partition(node(1))
        .change_voters(&all, TEST_TIMEOUT)
        .await
        .unwrap();
    let member = cluster.members.remove(&node(1)).unwrap();
    let disk = Arc::new(member.disk.fork(1));
    disk.crash();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    // This damage is detected at startup, and cannot be repaired without the other replicas.
    disk.flip_bit(log(&disk, 0).with_extension("seal"), 20, 3);
    disk.flip_bit(log(&disk, 0), 100, 3);
    let partition = cluster.run(node(1), disk, StartMode::Join(None)).await;
    assert!(partition.damage().is_some());
    partition.set_replica_hints(&all);
    wait_until_repaired(&partition).await;
    cluster.fill(300, 320).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 320).await;
    cluster.stop().await;
}

/// Deletes the records on the other replicas that the corrupt one needs for its repair. Returns the
/// new log start offset.
async fn trim_on_others(cluster: &Cluster) -> Offset {
    let policy = RetentionPolicy {
        max_records: Some(100),
        ..RetentionPolicy::default()
    };
    let (_, leader) = cluster.leader().await;
    let start = leader.enforce_retention(policy, NOW).await.unwrap();
    let cut = cluster.network.cut.lock().clone();
    for (at, member) in &cluster.members {
        if !cut.contains(at) {
            wait_until(|| member.partition.start_offset() == start).await;
        }
    }
    start
}

#[tokio::test(start_paused = true)]
async fn damaged_replica_copies_log_after_others_trimmed() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 400).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 400).await;
    cluster.checkpoint();
    let [corrupt, other] = cluster.followers().await;
    cluster.cut_off(corrupt);
    let flipped = cluster.disk(corrupt);
    flipped.flip_bit(log(flipped, 0), 100, 3);
    detect_corruption(cluster.partition(corrupt), 0).await;
    cluster.fill(400, 600).await;
    let start = trim_on_others(&cluster).await;
    assert!(start > Offset::new(400), "{start}");
    cluster.heal();
    wait_until_repaired(cluster.partition(corrupt)).await;
    cluster.fill(600, 620).await;
    cluster
        .assert_replicas_equal(&[1, 2, 3], start.get(), 620)
        .await;
    assert_eq!(cluster.partition(corrupt).start_offset(), start);
    assert_eq!(cluster.members[&corrupt].replicator.repairs(), 1);
    // The repaired replica is a full member: it completes the quorum when another replica is cut
    // off, even after a crash.
    cluster.crash(corrupt).await;
    cluster.cut_off(other);
    cluster.fill(620, 640).await;
    cluster.heal();
    cluster
        .assert_replicas_equal(&[1, 2, 3], start.get(), 640)
        .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_its_directory_takes_no_uncommitted_batches_of_an_old_leader() {
    let mut cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 2).await;
    let (old, partition) = cluster.leader().await;
    cluster.cut_off(old);
    // These batches have the offsets and the sizes of those that the next leader commits.
    let lost =
        (0..200).map(|_| partition.append(plain_batch(2), Acks::All, Duration::from_secs(5)));
    assert!(
        futures::future::join_all(lost)
            .await
            .iter()
            .all(Result::is_err)
    );
    assert_eq!(cluster.state(old).end_offset.get(), 402);
    cluster.fill(2, 400).await;
    cluster.purge_sealed_entries().await;
    cluster.checkpoint();

    let (damaged, _) = cluster.leader().await;
    let intact = [1, 2, 3]
        .map(node)
        .into_iter()
        .find(|it| ![old, damaged].contains(it));
    cluster.network.cut.lock().extend(intact);
    let member = cluster.members.remove(&damaged).unwrap();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    let disk = Arc::new(member.disk.fork(1));
    disk.remove_dir_all(log(&disk, 0).parent().unwrap())
        .unwrap();
    cluster.network.cut.lock().remove(&old);
    let partition = cluster
        .run(damaged, disk, StartMode::Bootstrap(&[1, 2, 3].map(node)))
        .await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.heal();
    wait_until_repaired(&partition).await;
    cluster.fill(400, 402).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 402).await;
    cluster.stop().await;
}
