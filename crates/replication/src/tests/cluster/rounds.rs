//! Tests of batches that a busy leader holds until the turn of their group.

use std::sync::{Arc, atomic::Ordering};

use futures::{
    FutureExt,
    future::{BoxFuture, JoinAll, join_all},
    poll,
};
use quipu_model::{Offset, RecordBatch, TopicConfig};
use tokio::{sync::oneshot, time::timeout};

use super::{
    super::{TEST_TIMEOUT, at, idempotent_batch, plain_batch},
    Cluster,
    sleep::until,
};
use crate::{
    Acks, AppendError, Partition, append::turns::give_turns, instance::rounds::MAX_HELD_BYTES,
};

type Outcome = Result<Option<Offset>, AppendError>;

/// Keeps a node in the turn of other groups until the result is dropped.
fn occupy(partition: &Partition) -> oneshot::Sender<()> {
    let (rounds, (occupied, freed)) = (Arc::clone(&partition.inner().rounds), oneshot::channel());
    let line = rounds.line_up(partition.clone()).unwrap();
    tokio::spawn(freed.then(|_| give_turns(rounds, line)));
    occupied
}

fn append(leader: &Partition, batch: RecordBatch) -> BoxFuture<'_, Outcome> {
    let appending = leader.append(batch, Acks::All, TEST_TIMEOUT);
    appending.map(|it| Ok(it?.base_offset)).boxed()
}

/// Starts appends of two records each, and waits until all are held.
async fn hold<'a>(leader: &'a Partition, sequences: &[i32]) -> JoinAll<BoxFuture<'a, Outcome>> {
    let (end, batch) = (leader.end_offset(), |it| idempotent_batch(5, 0, it, 2));
    let mut appends = join_all(sequences.iter().map(|it| append(leader, batch(*it))));
    assert!(poll!(&mut appends).is_pending());
    // An append that had to wait has its own task.
    tokio::task::yield_now().await;
    assert!(leader.inner().append_lock.lock().await.holds_batches());
    assert_eq!(leader.end_offset(), end);
    appends
}

fn offsets(outcomes: Vec<Outcome>) -> Vec<Option<Offset>> {
    outcomes.into_iter().map(Result::unwrap).collect()
}

#[tokio::test(start_paused = true)]
async fn held_batches_keep_their_order_and_a_repeated_one_is_stored_once() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (_, leader) = cluster.leader().await;
    let occupied = occupy(leader);
    let appends = hold(leader, &[2, 4, 2, 6]).await;
    drop(occupied);
    assert_eq!(offsets(appends.await), [2, 4, 2, 6].map(at));
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 8).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn held_batches_share_their_messages() {
    const BATCHES: u64 = 30;
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (_, leader) = cluster.leader().await;
    let occupied = occupy(leader);
    let mut appends = Vec::new();
    for number in 1..=BATCHES {
        appends.push(hold(leader, &[2 * number as i32]).await);
    }
    let before = cluster.network.with_entries.load(Ordering::Relaxed);
    drop(occupied);
    offsets(join_all(appends).await.into_iter().flatten().collect());
    let end = 2 + 2 * BATCHES;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, end).await;
    let messages = cluster.network.with_entries.load(Ordering::Relaxed) - before;
    // The batches span a few segments, and a follower may have lacked the first batch.
    assert!(messages <= BATCHES / 3, "{messages} messages");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn dependent_append_fails_unless_the_earlier_one_enters_the_log() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (_, leader) = cluster.leader().await;
    let epoch = leader.leader().1;
    let dependent = || leader.append_at((epoch, Offset::new(5)), plain_batch(1), TEST_TIMEOUT);
    let refused = dependent().await.unwrap_err();
    assert!(refused.is_definite(), "{refused}");
    assert_eq!(leader.end_offset(), Offset::new(2));

    let earlier = leader.append_in_epoch(epoch, plain_batch(3), TEST_TIMEOUT);
    let (earlier, later) = futures::join!(earlier, dependent());
    let bases = [earlier, later].map(|it| it.unwrap().base_offset);
    assert_eq!(bases, [at(2), at(5)]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn append_of_a_coordinator_needs_no_turn_and_overtakes_nothing() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (_, leader) = cluster.leader().await;
    let occupied = occupy(leader);
    let held = hold(leader, &[2]).await;
    let appending = leader.append_in_epoch(leader.leader().1, plain_batch(2), TEST_TIMEOUT);
    assert_eq!(appending.await.unwrap().base_offset, at(4));
    assert_eq!(offsets(held.await), [at(2)]);
    drop(occupied);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn partition_holds_at_most_a_segment_or_a_full_round() {
    for segment_bytes in [4096, 4 * MAX_HELD_BYTES as u64] {
        let cluster = Cluster::start().await;
        for member in cluster.members.values() {
            member.partition.set_config(TopicConfig {
                segment_bytes,
                ..TopicConfig::default()
            });
        }
        let (_, leader) = cluster.leader().await;
        let occupied = occupy(leader);
        let batch = plain_batch(100);
        let limit = MAX_HELD_BYTES.min(segment_bytes as usize);
        for _ in 0..=limit / batch.bytes().len() {
            let appending = leader.append(batch.clone(), Acks::None, TEST_TIMEOUT);
            appending.await.unwrap();
        }
        let mut committed = leader.high_watermark();
        let committing = committed.wait_for(|it| it.get() > 0);
        assert!(timeout(TEST_TIMEOUT, committing).await.is_ok());
        drop(occupied);
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_of_the_leadership_commits_held_batches_first() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let ((_, leader), [next, _]) = (cluster.leader().await, cluster.followers().await);
    let occupied = occupy(leader);
    let held = hold(leader, &[2, 4]).await;
    leader.transfer_leader(next, TEST_TIMEOUT).await.unwrap();
    assert_eq!(offsets(held.await), [2, 4].map(at));
    drop(occupied);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn batch_that_a_deposed_leader_has_held_is_not_stored_beside_its_retry() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (leading, leader) = cluster.leader().await;
    let occupied = occupy(leader);
    let held = hold(leader, &[2]).await;
    cluster.cut_off(leading);
    cluster.fill(2, 6).await;
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 6).await;
    let (_, successor) = cluster.leader().await;
    let returning = successor.transfer_leader(leading, TEST_TIMEOUT);
    returning.await.unwrap();
    drop(occupied);
    assert!(held.await[0].as_ref().is_err_and(AppendError::is_retryable));
    cluster.fill(6, 8).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 8).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn group_without_a_quorum_gives_up_its_turn() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (leading, leader) = cluster.leader().await;
    let occupied = occupy(leader);
    let rounds = &leader.inner().rounds;
    let others = vec![rounds.in_flight.add(); rounds.groups_per_turn];
    let mut held = hold(leader, &[2]).await;
    cluster.cut_off(leading);
    drop(occupied);
    until(|| leader.end_offset().get() != 2).await;
    drop(others);
    until(|| !rounds.must_hold()).await;
    assert!(poll!(&mut held).is_pending());
    drop(held);
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_node_holds_a_batch() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (_, leader) = cluster.leader().await;
    let (rounds, lock) = (&leader.inner().rounds, &leader.inner().append_lock);
    for others in [0, rounds.groups_per_turn] {
        let _others = vec![rounds.in_flight.add(); others];
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        let proposing = leader.propose_batch(None, None, plain_batch(2), Acks::All, deadline);
        let proposed = proposing.await.unwrap();
        assert_eq!(lock.try_lock().unwrap().holds_batches(), others > 0);
        let appended = leader.acknowledge(proposed, Acks::All, deadline).await;
        appended.unwrap().unwrap();
    }
    cluster.stop().await;
}
