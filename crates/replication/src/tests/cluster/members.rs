//! Tests of membership changes and leadership transfers.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::NodeId;

use super::{
    super::{TEST_TIMEOUT, at, idempotent_batch, key, plain_batch},
    Cluster, node, wait_for_leadership,
};
use crate::{Acks, AppendError, Members, Partition, StartMode};

async fn wait_for_members(partition: &Partition, like: impl Fn(&Members) -> bool) {
    let mut members = partition.members();
    let changed = tokio::time::timeout(TEST_TIMEOUT, members.wait_for(like)).await;
    changed.unwrap().unwrap();
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(node).collect()
}

#[tokio::test(start_paused = true)]
async fn new_replica_becomes_learner_then_voter() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 40).await;
    let fourth = cluster.add(node(4), StartMode::Join(None)).await;
    let not_yet = fourth.wait_leader(Duration::from_millis(50)).await;
    assert!(matches!(
        not_yet,
        Err(AppendError::NotLeader { leader: None, .. })
    ));
    assert_eq!(*fourth.members().borrow(), Members::default());

    let (leading, leader) = cluster.leader().await;
    let refused = leader
        .change_voters(&[node(4)], TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        matches!(refused, AppendError::Refused { .. }),
        "{refused:?}"
    );
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 40).await;
    wait_for_members(&fourth, |m| m.learners == nodes(&[4])).await;
    assert_eq!(fourth.members().borrow().voters, nodes(&[1, 2, 3]));
    let known = wait_for_leadership(&fourth, |l| l.leader == Some(leading)).await;
    assert!(!known.ready && known.epoch == leader.leader().1);
    // The learner reports the entries a little after it has stored them.
    let matched = async {
        loop {
            let progress = leader.progress();
            assert_eq!(progress.len(), 3);
            let of_fourth = progress.iter().find(|p| p.node == node(4)).unwrap();
            if of_fourth.matched.is_some() {
                return of_fourth.matched <= of_fourth.last;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(TEST_TIMEOUT, matched).await.unwrap());
    assert!(fourth.progress().is_empty());

    let all = [1, 2, 3, 4].map(node);
    leader.change_voters(&all, TEST_TIMEOUT).await.unwrap();
    leader.change_voters(&all, TEST_TIMEOUT).await.unwrap();
    wait_for_members(&fourth, |m| {
        m.voters == nodes(&[1, 2, 3, 4]) && m.learners.is_empty() && !m.changing
    })
    .await;
    cluster.fill(40, 60).await;
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 60).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn removed_voter_leaves_and_learners_stay() {
    let mut cluster = Cluster::start().await;
    cluster.add(node(4), StartMode::Join(None)).await;
    cluster.fill(0, 10).await;
    let [gone, stays] = cluster.followers().await;
    let (leading, leader) = cluster.leader().await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    let all = nodes(&[1, 2, 3]);
    wait_for_members(leader, |m| m.learners == nodes(&[4])).await;
    let unsettled = leader.stable_membership(&all, TEST_TIMEOUT).await.unwrap();
    assert_eq!(unsettled, None, "the group still has a learner");
    let voters = [leading, stays];
    leader.change_voters(&voters, TEST_TIMEOUT).await.unwrap();
    let two = BTreeSet::from(voters);
    wait_for_members(leader, |m| m.voters == two && m.learners == nodes(&[4])).await;
    cluster.cut_off(gone);
    cluster.fill(10, 20).await;
    let both = voters.map(|v| v.get());
    cluster.assert_replicas_equal(&both, 0, 20).await;

    let refused = leader
        .remove_learner(stays, TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(
        matches!(refused, AppendError::Refused { .. }),
        "{refused:?}"
    );
    leader.remove_learner(node(4), TEST_TIMEOUT).await.unwrap();
    leader.remove_learner(node(4), TEST_TIMEOUT).await.unwrap();
    wait_for_members(leader, |m| m.learners.is_empty()).await;
    assert_eq!(
        leader.stable_membership(&all, TEST_TIMEOUT).await.unwrap(),
        None
    );
    assert!(
        leader
            .stable_membership(&two, TEST_TIMEOUT)
            .await
            .unwrap()
            .is_some()
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leader_can_remove_itself() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let others = cluster.followers().await;
    leader.change_voters(&others, TEST_TIMEOUT).await.unwrap();
    for other in others {
        let partition = cluster.partition(other);
        wait_for_leadership(partition, |l| l.leader.is_some_and(|l| l != old)).await;
    }
    wait_for_leadership(leader, |l| !l.ready && l.leader != Some(old)).await;
    cluster.fill(10, 20).await;
    let others = others.map(|other| other.get());
    cluster.assert_replicas_equal(&others, 0, 20).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn removed_leader_changes_no_members() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let others = cluster.followers().await;
    leader.change_voters(&others, TEST_TIMEOUT).await.unwrap();
    let error = leader.add_learner(old, TEST_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, AppendError::NotLeader { .. }), "{error}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn group_shrinks_to_one_voter_and_grows() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let [last, _] = cluster.followers().await;
    leader.change_voters(&[last], TEST_TIMEOUT).await.unwrap();
    let alone = cluster.partition(last);
    wait_for_leadership(alone, |l| l.ready && l.leader == Some(last)).await;
    cluster.fill(10, 20).await;
    alone.add_learner(old, TEST_TIMEOUT).await.unwrap();
    alone
        .change_voters(&[last, old], TEST_TIMEOUT)
        .await
        .unwrap();
    cluster.fill(20, 30).await;
    cluster
        .assert_replicas_equal(&[last.get(), old.get()], 0, 30)
        .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn append_in_old_epoch_fails_after_transfer() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    let [to, other] = cluster.followers().await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    assert_eq!(before.leader, Some(old));
    leader
        .append_in_epoch(before.epoch, plain_batch(2), TEST_TIMEOUT)
        .await
        .unwrap();
    leader.transfer_leader(to, TEST_TIMEOUT).await.unwrap();
    for partition in [leader, cluster.partition(other)] {
        let now = wait_for_leadership(partition, |l| l.leader == Some(to)).await;
        assert!(now.epoch > before.epoch && !now.ready);
    }
    let target = cluster.partition(to);
    let now = wait_for_leadership(target, |l| l.ready).await;
    let refused = leader
        .append_in_epoch(before.epoch, plain_batch(1), TEST_TIMEOUT)
        .await;
    let refused = refused.unwrap_err();
    assert!(
        matches!(refused, AppendError::NotLeader { leader, .. } if leader == Some(to)),
        "{refused:?}"
    );
    let refused = target
        .append_in_epoch(before.epoch, plain_batch(1), TEST_TIMEOUT)
        .await;
    let refused = refused.unwrap_err();
    assert!(refused.is_definite() && refused.is_retryable(), "{refused}");
    let appended = target
        .append_in_epoch(now.epoch, plain_batch(1), TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(appended.base_offset, at(12));

    // Transfer the leadership back, and then to the current leader, which has no effect.
    target.transfer_leader(old, TEST_TIMEOUT).await.unwrap();
    wait_for_leadership(leader, |l| l.ready).await;
    leader.transfer_leader(old, TEST_TIMEOUT).await.unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 13).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn gap_from_rejected_batch_closes_after_failover() {
    let cluster = Cluster::start().await;
    let [to, _] = cluster.followers().await;
    let (_, old) = cluster.leader().await;
    let new = cluster.partition(to);
    // The log contains a batch of producer 7, but none of producer 8.
    let first = idempotent_batch(7, 0, 0, 1);
    old.append(first, Acks::All, TEST_TIMEOUT).await.unwrap();
    for (producer, next) in [(7, 1), (8, 0)] {
        let batch = idempotent_batch(producer, 0, next, 1);
        let refused = new
            .append(batch, Acks::All, TEST_TIMEOUT)
            .await
            .unwrap_err();
        assert!(
            matches!(refused, AppendError::NotLeader { .. }),
            "{refused:?}"
        );
    }
    old.transfer_leader(to, TEST_TIMEOUT).await.unwrap();
    wait_for_leadership(new, |l| l.ready).await;
    for (producer, next) in [(7, 1), (8, 0)] {
        let behind = idempotent_batch(producer, 0, next + 1, 1);
        let early = new.append(behind.clone(), Acks::All, TEST_TIMEOUT).await;
        assert!(
            matches!(early, Err(AppendError::EarlierBatchMissing { .. })),
            "{early:?}"
        );
        for batch in [idempotent_batch(producer, 0, next, 1), behind] {
            let stored = new.append(batch, Acks::All, TEST_TIMEOUT).await.unwrap();
            assert!(!stored.duplicate);
        }
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn transfer_to_ineligible_replica_is_refused() {
    let mut cluster = Cluster::start().await;
    cluster.add(node(4), StartMode::Join(None)).await;
    cluster.fill(0, 10).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 10).await;
    let [dead, alive] = cluster.followers().await;
    let (_, leader) = cluster.leader().await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    cluster.cut_off(dead);
    for ineligible in [node(4), node(9), dead] {
        let refused = leader
            .transfer_leader(ineligible, TEST_TIMEOUT)
            .await
            .unwrap_err();
        assert!(
            matches!(refused, AppendError::Refused { .. }),
            "{refused:?}"
        );
    }
    assert!(leader.step_down(TEST_TIMEOUT).await.unwrap());
    wait_for_leadership(cluster.partition(alive), |l| l.ready).await;
    cluster.fill(10, 12).await;
    cluster.cut_off(alive);
    assert!(
        !cluster
            .partition(alive)
            .step_down(TEST_TIMEOUT)
            .await
            .unwrap()
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_replica_that_is_behind_delays_no_producer() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 10).await;
    let ((_, leader), [behind, _]) = (cluster.leader().await, cluster.followers().await);
    cluster.members[&behind].workers.hold_flushes();
    cluster.fill(10, 20).await;
    let producing = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        tokio::time::timeout(Duration::from_millis(300), cluster.fill(20, 22)).await
    };
    let (refused, produced) = tokio::join!(leader.transfer_leader(behind, TEST_TIMEOUT), producing);
    assert!(
        matches!(refused, Err(AppendError::Refused { .. })),
        "{refused:?}"
    );
    assert!(produced.is_ok(), "the append has waited for the transfer");
    cluster.members[&behind].workers.release_flushes();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn transfer_waits_for_the_first_acknowledgement_of_its_target() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 10).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 10).await;
    let [next, returning] = cluster.followers().await;
    let (_, first) = cluster.leader().await;
    cluster.cut_off(returning);
    first.transfer_leader(next, TEST_TIMEOUT).await.unwrap();
    let leader = cluster.partition(next);
    wait_for_leadership(leader, |l| l.ready).await;
    cluster.heal();
    let transferring = leader.transfer_leader(returning, TEST_TIMEOUT);
    transferring.await.unwrap();
    wait_for_leadership(cluster.partition(returning), |l| l.ready).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stopped_replica_reports_no_leader() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (old, leader) = cluster.leader().await;
    let [one, _] = cluster.followers().await;
    let epoch = leader.leadership().borrow().epoch;
    leader.shutdown().await;
    cluster.network.partitions.lock().remove(&(old, key()));
    let now = *leader.leadership().borrow();
    assert!(now.leader.is_none() && !now.ready && now.epoch >= epoch);
    wait_for_leadership(cluster.partition(one), |l| {
        l.epoch > epoch && l.leader.is_some_and(|l| l != old)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn uncommitted_membership_change_is_rolled_back() {
    let mut cluster = Cluster::start().await;
    cluster.add(node(4), StartMode::Join(None)).await;
    cluster.fill(0, 10).await;
    let (old, leader) = cluster.leader().await;
    let [stays, other] = cluster.followers().await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    cluster.cut_off(old);
    let short = Duration::from_millis(300);
    let error = leader.change_voters(&[old, stays], short).await;
    let error = error.unwrap_err();
    assert!(matches!(error, AppendError::TimedOut(_)), "{error:?}");
    wait_for_members(leader, |m| m.changing && m.voters == nodes(&[1, 2, 3])).await;

    cluster.fill(10, 20).await;
    let (_, next) = cluster.leader().await;
    cluster.heal();
    wait_for_members(leader, |m| !m.changing && m.learners == nodes(&[4])).await;
    let wanted = [node(4), stays, other];
    let (first, second) = tokio::join!(
        next.change_voters(&wanted, TEST_TIMEOUT),
        next.change_voters(&wanted, TEST_TIMEOUT)
    );
    first.unwrap();
    second.unwrap();
    let three = BTreeSet::from(wanted);
    wait_for_members(cluster.partition(node(4)), |m| {
        m.voters == three && !m.changing
    })
    .await;
    let kept = wanted.map(|voter| voter.get());
    cluster.assert_replicas_equal(&kept, 0, 20).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn membership_change_waits_without_busy_polling() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let others = cluster.followers().await;
    let (_, leader) = cluster.leader().await;
    for other in others {
        cluster.cut_off(other);
    }
    let soon = Duration::from_millis(300);
    leader.add_learner(node(4), soon).await.unwrap_err();
    let mut waiting = Box::pin(leader.add_learner(node(5), soon));
    let mut polls = 0;
    let waited = std::future::poll_fn(|context| {
        polls += 1;
        waiting.as_mut().poll(context)
    });
    waited.await.unwrap_err();
    drop(waiting);
    assert!(polls < 100, "{polls}");
    cluster.stop().await;
}
