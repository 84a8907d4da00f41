//! Tests of replicas that end their Raft instance while they are idle.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quipu_model::{NodeId, Offset};
use tokio::time::{Instant, sleep, timeout};

use super::{
    super::{NOW, TEST_TIMEOUT, at, idempotent_batch, plain_batch},
    Cluster, node, wait_for_leadership,
};
use crate::{Acks, AppendError, Leadership, Partition, StartMode, config::LEASE};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn until(holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

impl Cluster {
    /// Starts a group with ten records, whose replicas fall asleep as soon as they may.
    pub(super) async fn drowsy(voters: &[u64]) -> Self {
        let mut cluster = Self {
            network: Arc::default(),
            members: BTreeMap::new(),
            idle_timeout: Duration::from_millis(200),
            catch_up_threshold_bytes: u64::MAX,
            sleep_after: Duration::ZERO,
            max_instances: usize::MAX,
        };
        cluster.bootstrap(voters).await;
        cluster.fill(0, 10).await;
        cluster
    }

    /// Waits until all replicas are asleep, and returns the leader.
    async fn asleep(&self) -> (NodeId, Partition, Leadership) {
        until(|| self.members.values().all(|it| it.partition.is_asleep())).await;
        let (id, leader) = self.leader().await;
        (id, leader.clone(), *leader.leadership().borrow())
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_wakes_wins_an_epoch_without_a_break_for_its_clients() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let cluster = Cluster::drowsy(voters).await;
        let (id, leader, before) = cluster.asleep().await;
        let mut leadership = leader.leadership();
        let is_break = move |now: &Leadership| {
            (now.leader, now.since, now.ready) != (Some(id), before.since, true)
        };
        let interrupted = tokio::spawn(async move { leadership.wait_for(is_break).await });
        let append =
            |sequence| leader.append(idempotent_batch(5, 0, sequence, 2), Acks::All, TEST_TIMEOUT);
        assert_eq!(append(10).await.unwrap().base_offset, at(10));
        assert!(append(8).await.unwrap().duplicate);
        cluster.assert_replicas_equal(voters, 0, 12).await;
        assert!(leader.leader().1 > before.epoch);
        // A coordinator writes and reads with the epoch in which it has loaded its state.
        cluster.asleep().await;
        let appended = leader.append_in_epoch(before.since, plain_batch(1), TEST_TIMEOUT);
        assert_eq!(appended.await.unwrap().base_offset, at(12));
        leader
            .confirm_leadership(before.since, TEST_TIMEOUT)
            .await
            .unwrap();
        assert!(!interrupted.is_finished());
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leadership_that_another_replica_has_interrupted_begins_anew() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, leader, before) = cluster.asleep().await;
    let [next, _] = cluster.followers().await;
    leader.transfer_leader(next, TEST_TIMEOUT).await.unwrap();
    let (_, other, _) = cluster.asleep().await;
    other.transfer_leader(id, TEST_TIMEOUT).await.unwrap();
    cluster.asleep().await;
    let refused = leader
        .append_in_epoch(before.since, plain_batch(1), TEST_TIMEOUT)
        .await;
    assert!(
        matches!(refused, Err(AppendError::NotLeader { .. })),
        "{refused:?}"
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn followers_replace_a_sleeping_leader_whose_disk_hangs() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, leader, _) = cluster.asleep().await;
    let [follower, _] = cluster.followers().await;
    let workers = &cluster.members[&id].workers;
    workers.hold_flushes();
    let refused = leader.append(plain_batch(1), Acks::All, TEST_TIMEOUT).await;
    assert!(
        matches!(refused, Err(AppendError::NotLeader { .. })),
        "{refused:?}"
    );
    let is_replaced = |now: &Leadership| now.leader.is_some_and(|it| it != id);
    wait_for_leadership(cluster.partition(follower), is_replaced).await;
    workers.release_flushes();
    cluster.fill(10, 12).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn readers_and_monitors_wake_no_replica() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let cluster = Cluster::drowsy(voters).await;
        let (_, leader, _) = cluster.asleep().await;
        assert_eq!(
            leader.confirmed_high_watermark().await.unwrap(),
            Offset::new(10)
        );
        assert!(leader.has_quorum());
        assert!(leader.progress().iter().all(|it| it.matched == it.last));
        cluster.assert_replicas_equal(voters, 0, 10).await;
        for member in cluster.members.values() {
            assert!(member.partition.is_asleep());
            let status = member.partition.inner().node_replicas.status();
            until(|| status.load.instances.count() == 0).await;
        }
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_returns_to_the_agenda_when_it_has_woken() {
    let cluster = Cluster::drowsy(&[1]).await;
    let (id, leader, _) = cluster.asleep().await;
    let agenda = cluster.members[&id].replicator.agenda();
    assert_eq!(agenda.next_round(NOW), [leader.key()]);
    assert_eq!(agenda.next_round(NOW), []);
    let sleep_number = leader.sleep_number();

    cluster.fill(10, 12).await;
    cluster.asleep().await;
    assert_eq!(agenda.next_round(NOW), [leader.key()]);
    assert!(leader.sleep_number() > sleep_number);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_keeps_its_instance_while_its_lease_lasts() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let [follower, _] = cluster.followers().await;
    let follower = cluster.partition(follower);
    until(|| follower.is_quiesced()).await;
    let quiesced_at = Instant::now();
    until(|| follower.is_asleep()).await;
    assert!(quiesced_at.elapsed() > LEASE);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_does_not_fall_asleep_while_a_request_uses_its_instance() {
    let cluster = Cluster::drowsy(&[1]).await;
    let (_, leader) = cluster.leader().await;
    let instance = leader.instance().await.unwrap();
    assert!(!leader.inner().lifecycle.begin_sleep());
    drop(instance);
    cluster.asleep().await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_replaced_in_its_sleep_confirms_nothing() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (old, leader, before) = cluster.asleep().await;
    let others = cluster.followers().await;
    cluster.cut_off(old);
    for other in others {
        cluster.members[&other].replicator.node_lost(old);
    }
    cluster.fill(10, 14).await;

    assert!(leader.confirmed_high_watermark().await.is_err());
    let refused = leader.append(plain_batch(1), Acks::All, TEST_TIMEOUT).await;
    assert!(
        matches!(refused, Err(AppendError::NotLeader { .. })),
        "{refused:?}"
    );
    until(|| !leader.has_quorum()).await;

    cluster.heal();
    for other in others {
        cluster.members[&other].replicator.node_found(old);
    }
    wait_for_leadership(&leader, |it| it.epoch > before.epoch).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 14).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_short_break_of_a_link_wakes_no_replica() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (leader, _, _) = cluster.asleep().await;
    let sleeps = || {
        Vec::from_iter(
            cluster
                .members
                .values()
                .map(|it| it.partition.sleep_number()),
        )
    };
    let (before, [follower, _]) = (sleeps(), cluster.followers().await);
    let (follower, replica) = (&cluster.members[&follower], cluster.partition(follower));
    let agreements = replica.inner().handle.agreements();
    follower.replicator.node_lost(leader);
    follower.replicator.node_found(leader);
    until(|| replica.inner().handle.agreements() > agreements || !replica.is_asleep()).await;
    assert_eq!(sleeps(), before);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_crashes_in_its_sleep_needs_an_election() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (old, _, before) = cluster.asleep().await;
    cluster.crash(old).await;
    cluster.fill(10, 12).await;
    assert!(cluster.leader().await.1.leader().1 > before.epoch);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 12).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn voters_that_start_asleep_name_no_leader_until_they_have_elected_one() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (_, _, before) = cluster.asleep().await;
    cluster.max_instances = 0;
    let mut disks = Vec::new();
    for (id, member) in std::mem::take(&mut cluster.members) {
        member.partition.shutdown().await;
        member.store.close().unwrap();
        disks.push((id, member.disk));
    }
    let voters = [1, 2, 3].map(node);
    for (id, disk) in disks {
        let started = cluster.run(id, disk, StartMode::Bootstrap(&voters)).await;
        assert!(started.is_asleep() && !started.is_verified());
        assert_eq!(started.leader(), (None, before.epoch));
    }
    cluster.fill(10, 12).await;
    assert!(cluster.leader().await.1.leader().1 > before.epoch);
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 12).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_its_instance_after_it_has_offered_its_leadership() {
    let cluster = Cluster::drowsy(&[1]).await;
    let (_, leader) = cluster.leader().await;
    let offered = &leader.inner().network.transferred_term;
    offered.set(leader.leading().unwrap());
    sleep(Duration::from_secs(3600)).await;
    assert!(!leader.is_asleep());
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_resumes_only_when_its_own_log_is_flushed() {
    let cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (id, leader) = cluster.leader().await;
    let workers = &cluster.members[&id].workers;
    workers.hold_flushes();
    // The followers commit this batch without the leader's disk.
    leader
        .append(plain_batch(2), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    until(|| leader.is_asleep()).await;

    let sent = cluster.network.sent.load(Ordering::Relaxed);
    assert!(timeout(LEASE, leader.instance()).await.is_err());
    // A new instance would keep the client waiting too, because its election needs the disk.
    assert!(leader.is_asleep());
    assert_eq!(cluster.network.sent.load(Ordering::Relaxed), sent);
    workers.release_flushes();
    leader
        .append(plain_batch(2), Acks::All, TEST_TIMEOUT)
        .await
        .unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 14).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn trims_transfers_and_new_members_wake_a_group() {
    let mut cluster = Cluster::drowsy(&[1, 2, 3]).await;
    let (_, leader, _) = cluster.asleep().await;
    assert_eq!(
        leader.delete_before(Offset::new(4)).await.unwrap(),
        Offset::new(4)
    );

    let (_, leader, _) = cluster.asleep().await;
    let [next, _] = cluster.followers().await;
    leader.transfer_leader(next, TEST_TIMEOUT).await.unwrap();

    let (id, leader, _) = cluster.asleep().await;
    assert_eq!(id, next);
    cluster.add(node(4), StartMode::Join(None)).await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 4, 10).await;
    cluster.stop().await;
}
