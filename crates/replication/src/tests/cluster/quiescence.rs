//! Tests of groups that quiesce without traffic, and of their wake-ups.

use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::{NodeId, RaftIndex};

use super::{
    super::{TEST_TIMEOUT, key, plain_batch},
    Cluster, node, wait_for_leadership,
};
use crate::{Acks, AppendError, Leadership, Partition, QuiesceRequest, QuiesceResponse, StartMode};

const IDLE_TIMEOUT: Duration = Duration::from_millis(200);
const HOUR: Duration = Duration::from_secs(3600);

impl Cluster {
    async fn wait_until_quiesced(&self) {
        for member in self.members.values() {
            let mut quiesced = member.partition.inner().handle.watch();
            let is_quiesced = quiesced.wait_for(|it| it.is_quiet());
            tokio::time::timeout(TEST_TIMEOUT, is_quiesced)
                .await
                .unwrap()
                .unwrap();
        }
    }

    fn sent(&self) -> u64 {
        self.network.sent.load(Ordering::Relaxed)
    }
}

fn is_quiesced(partition: &Partition) -> bool {
    partition.is_quiesced()
}

async fn ready_leader(cluster: &Cluster) -> (NodeId, Leadership) {
    let (leading, leader) = cluster.leader().await;
    (leading, wait_for_leadership(leader, |l| l.ready).await)
}

#[tokio::test(start_paused = true)]
async fn quiesced_group_sends_nothing_until_append() {
    let mut cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    cluster.add(node(4), StartMode::Join(None)).await;
    let (_, leader) = cluster.leader().await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    let (leading, before) = ready_leader(&cluster).await;
    for (time, end) in [(HOUR / 720, 12), (HOUR / 300, 14), (HOUR, 16)] {
        cluster.wait_until_quiesced().await;
        let sent = cluster.sent();
        tokio::time::sleep(time).await;
        assert_eq!(cluster.sent(), sent, "a quiesced group sent messages");
        let append = cluster
            .partition(leading)
            .append(plain_batch(2), Acks::All, TEST_TIMEOUT);
        append.await.unwrap();
        cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, end).await;
        assert_eq!(ready_leader(&cluster).await, (leading, before));
    }
    cluster.stop().await;
}

/// Starts a group on nodes that count as having many awake replicas.
async fn start_among_many() -> Cluster {
    let cluster = Cluster::start().await;
    for member in cluster.members.values() {
        member.replicator.clone().many_awake_above(0);
    }
    cluster.fill(0, 10).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn followers_among_many_learn_of_the_last_commit_and_quiesce() {
    let cluster = start_among_many().await;
    cluster.wait_until_quiesced().await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 10).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn awake_leader_among_many_keeps_its_leadership_with_fewer_heartbeats() {
    let mut messages = Vec::new();
    for cluster in [Cluster::start().await, start_among_many().await] {
        // A follower that lacks an entry keeps the group awake.
        let [behind, follower] = cluster.followers().await;
        cluster.cut_off(behind);
        let (_, leader) = cluster.leader().await;
        let appending = leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT);
        appending.await.unwrap();
        let before = leader.leader();
        let count = || cluster.network.streams.lock()[&follower];
        let earlier = count();
        tokio::time::sleep(HOUR / 60).await;
        messages.push(count() - earlier);
        assert!(leader.has_quorum() && !leader.is_quiesced());
        assert_eq!(cluster.partition(follower).leader(), before);
        cluster.heal();
        cluster.stop().await;
    }
    assert!(messages[1] < messages[0], "{messages:?}");
}

#[tokio::test(start_paused = true)]
async fn woken_leader_waits_for_a_slow_quorum_but_not_for_a_silent_one() {
    for is_only_slow in [true, false] {
        let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
        cluster.fill(0, 10).await;
        let (leading, leader) = cluster.leader().await;
        cluster.wait_until_quiesced().await;
        tokio::time::sleep(HOUR).await;
        let network = &cluster.network;
        network.is_only_slow.store(is_only_slow, Ordering::Relaxed);
        cluster.cut_off(leading);
        let appended = leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT).await;
        match is_only_slow {
            true => assert!(appended.is_ok(), "{appended:?}"),
            false => assert!(matches!(appended, Err(AppendError::NotLeader { .. }))),
        }
        cluster.heal();
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_shuts_down_does_not_wait_for_a_slow_quorum() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (leading, leader) = cluster.leader().await;
    cluster.wait_until_quiesced().await;
    tokio::time::sleep(HOUR).await;
    cluster.network.is_only_slow.store(true, Ordering::Relaxed);
    cluster.cut_off(leading);
    let appending = leader.append(plain_batch(2), Acks::All, TEST_TIMEOUT);
    let (appended, ()) = futures::join!(appending, leader.shutdown());
    assert!(matches!(appended, Err(AppendError::NotLeader { .. })));
    cluster.stop().await;
}

/// If a woken leader assumed that it had lost its quorum, it would wrongly report new appends as
/// lost, and clients would send them again. Group coordinators would reject their members.
#[tokio::test(start_paused = true)]
async fn woken_leader_still_has_quorum() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (leading, _) = ready_leader(&cluster).await;
    cluster.wait_until_quiesced().await;
    tokio::time::sleep(HOUR).await;
    let leader = cluster.partition(leading);
    assert!(leader.has_quorum());
    assert!(leader.inner().handle.wake());
    // No other task has run since, so there cannot be a response yet.
    assert!(leader.has_quorum());
    let quorum_lost = tokio::time::timeout(IDLE_TIMEOUT, leader.quorum_lost());
    assert!(quorum_lost.await.is_err());
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn quiesced_leader_is_replaced_after_node_loss() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (old, before) = ready_leader(&cluster).await;
    let others = cluster.followers().await;
    cluster.wait_until_quiesced().await;
    cluster.cut_off(old);
    tokio::time::sleep(HOUR).await;
    for other in others {
        assert!(is_quiesced(cluster.partition(other)));
        cluster.members[&other].replicator.node_lost(old);
    }
    for other in others {
        let now = wait_for_leadership(cluster.partition(other), |l| {
            l.leader.is_some_and(|leader| leader != old)
        })
        .await;
        assert!(now.epoch > before.epoch);
    }
    cluster.fill(10, 20).await;
    cluster.heal();
    for other in others {
        cluster.members[&other].replicator.node_found(old);
    }
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    cluster.wait_until_quiesced().await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn group_quiesces_without_lost_member_until_its_return() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (leading, _) = cluster.leader().await;
    let [lost, other] = cluster.followers().await;
    cluster.cut_off(lost);
    for id in [leading, other] {
        cluster.members[&id].replicator.node_lost(lost);
    }
    cluster.fill(10, 20).await;
    for id in [leading, other] {
        let mut quiesced = cluster.partition(id).inner().handle.watch();
        let is_quiesced = quiesced.wait_for(|it| it.is_quiet());
        let waited = tokio::time::timeout(TEST_TIMEOUT, is_quiesced).await;
        waited.unwrap().unwrap();
    }
    let awake = |id: NodeId| {
        cluster
            .partition(id)
            .inner()
            .node_replicas
            .status()
            .load
            .awake
            .count()
    };
    assert_eq!([leading, other, lost].map(awake), [0, 0, 1]);
    cluster.heal();
    for id in [leading, other] {
        cluster.members[&id].replicator.node_found(lost);
    }
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    cluster.wait_until_quiesced().await;
    assert_eq!([leading, other, lost].map(awake), [0, 0, 0]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn group_quiesces_until_a_returned_node_has_started_its_replica() {
    let mut cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 2).await;
    let [late, _] = cluster.followers().await;
    cluster.cut_off(late);
    let cut_off = cluster.members.remove(&late).unwrap();
    for member in cluster.members.values() {
        member.replicator.node_lost(late);
        member.replicator.node_found(late);
    }
    cluster.fill(2, 4).await;
    cluster.wait_until_quiesced().await;

    // Only the leader can find out that this replica is behind.
    cut_off.replicator.drain();
    cluster.members.insert(late, cut_off);
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 4).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn quiesced_leader_sends_a_lost_member_nothing() {
    let mut cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 2).await;
    let [lost, _] = cluster.followers().await;
    cluster.cut_off(lost);
    let stopped = cluster.members.remove(&lost).unwrap();
    stopped.partition.shutdown().await;
    stopped.store.close().unwrap();
    for member in cluster.members.values() {
        member.replicator.node_lost(lost);
    }
    cluster.fill(2, 4).await;
    cluster.wait_until_quiesced().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = cluster.sent();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.sent(), before);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leader_survives_false_node_loss_report() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (leading, before) = ready_leader(&cluster).await;
    let [mistaken, _] = cluster.followers().await;
    cluster.wait_until_quiesced().await;
    cluster.members[&mistaken].replicator.node_lost(leading);
    let mut quiesced = cluster.partition(leading).inner().handle.watch();
    let woken = quiesced.wait_for(|it| !it.is_quiet());
    tokio::time::timeout(TEST_TIMEOUT, woken)
        .await
        .unwrap()
        .unwrap();
    cluster.fill(10, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    assert_eq!(ready_leader(&cluster).await, (leading, before));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn restarted_members_rejoin_quiesced_group_without_election() {
    let mut cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    let learner = node(4);
    cluster.add(learner, StartMode::Join(None)).await;
    let (_, leader) = cluster.leader().await;
    leader.add_learner(learner, TEST_TIMEOUT).await.unwrap();
    cluster.fill(0, 10).await;
    let (leading, before) = ready_leader(&cluster).await;
    let [voter, _] = cluster.followers().await;
    for crashing in [learner, voter] {
        cluster.wait_until_quiesced().await;
        cluster.crash(crashing).await;
        cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 10).await;
        wait_for_leadership(cluster.partition(crashing), |l| l.leader == Some(leading)).await;
        cluster.wait_until_quiesced().await;
        assert_eq!(ready_leader(&cluster).await, (leading, before));
    }
    cluster.crash(leading).await;
    let (_, after) = ready_leader(&cluster).await;
    assert!(after.epoch > before.epoch);
    cluster.fill(10, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 20).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn quiesced_leader_wakes_followers_on_shutdown() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let [other, _] = cluster.followers().await;
    cluster.wait_until_quiesced().await;
    leader.shutdown().await;
    cluster.network.partitions.lock().remove(&(old, key()));
    wait_for_leadership(cluster.partition(other), |l| {
        l.leader.is_some_and(|leader| leader != old)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lagging_or_doubting_followers_refuse_to_quiesce() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let [away, other] = cluster.followers().await;
    let (leading, leader) = cluster.leader().await;
    cluster.cut_off(away);
    cluster.fill(10, 20).await;
    tokio::time::sleep(IDLE_TIMEOUT * 10).await;
    assert!(!is_quiesced(leader) && !is_quiesced(cluster.partition(other)));
    cluster.heal();
    cluster.wait_until_quiesced().await;

    let raft_handle = leader.instance().await.unwrap();
    let point = leader.inner().handle.quiesce_point(&raft_handle).unwrap();
    let request = QuiesceRequest {
        leader: point.leader,
        last: point.last,
    };
    let ask = |request| cluster.partition(other).receive_quiesce(request).unwrap();
    assert_eq!(ask(request), QuiesceResponse::Agreed);
    let mut earlier = request;
    earlier.last.index = RaftIndex::new(1);
    assert_eq!(ask(earlier), QuiesceResponse::Refused);
    let mut another = request;
    another.leader.node = away;
    assert_eq!(ask(another), QuiesceResponse::Refused);
    cluster.members[&other].replicator.node_lost(leading);
    assert_eq!(ask(request), QuiesceResponse::Refused);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn end_of_a_quiesced_group_needs_a_quorum_but_no_wake_up() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 2).await;
    cluster.wait_until_quiesced().await;
    // Until the lease has ended, the last heartbeat is a proof too.
    tokio::time::sleep(crate::config::LEASE).await;
    let (leader, [first, second]) = (cluster.leader().await.1, cluster.followers().await);
    assert!(
        cluster
            .partition(first)
            .confirmed_high_watermark()
            .await
            .is_err()
    );
    cluster.cut_off(first);
    assert_eq!(leader.confirmed_high_watermark().await.unwrap().get(), 2);
    assert!(
        cluster
            .members
            .values()
            .all(|it| it.partition.is_quiesced())
    );
    cluster.cut_off(second);
    assert!(leader.confirmed_high_watermark().await.is_err());
    cluster.stop().await;
}

/// A leader cannot cancel a transfer, so only an election lets the group accept appends again.
#[tokio::test(start_paused = true)]
async fn quiesced_followers_elect_a_leader_after_a_lost_transfer() {
    let cluster = Cluster::start_with_idle_timeout(IDLE_TIMEOUT).await;
    cluster.fill(0, 10).await;
    let [target, _] = cluster.followers().await;
    let (old, before) = ready_leader(&cluster).await;
    cluster.wait_until_quiesced().await;

    cluster.cut_off(old);
    let (raft, sent) = (
        cluster.partition(old).instance().await.unwrap().raft,
        cluster.sent(),
    );
    raft.trigger().transfer_leader(target.get()).await.unwrap();
    while cluster.sent() < sent + 2 {
        tokio::task::yield_now().await;
    }
    cluster.heal();

    let is_new = |it: &Leadership| it.epoch > before.epoch && it.leader.is_some();
    wait_for_leadership(cluster.partition(target), is_new).await;
    cluster.fill(10, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    cluster.stop().await;
}
