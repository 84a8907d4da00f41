//! Tests of isolated leaders and crashed replicas.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesOrdered};
use tokio::time::Instant;

use super::{
    super::{TEST_TIMEOUT, at, idempotent_batch, plain_batch},
    Cluster, wait_for_leadership,
};
use crate::{Acks, AppendError};

/// An upper limit for the time until an isolated leader is replaced, including several split votes.
const MAX_ELECTION_TIME: Duration = Duration::from_secs(15);

#[tokio::test(start_paused = true)]
async fn isolated_leader_is_replaced_and_becomes_follower() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 100).await;
    let [one, other] = cluster.followers().await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    cluster.cut_off(old);
    let cut_off = Instant::now();
    // This batch is not acknowledged, and must not cause a conflict later.
    let short = Duration::from_millis(200);
    let append = async || {
        let batch = idempotent_batch(6, 0, 0, 9);
        leader.append(batch, Acks::All, short).await.unwrap_err()
    };
    let error = append().await;
    assert!(matches!(error, AppendError::TimedOut(_)), "{error:?}");

    for follower in [one, other] {
        wait_for_leadership(cluster.partition(follower), |l| {
            l.epoch > before.epoch && l.leader.is_some()
        })
        .await;
    }
    assert!(
        cut_off.elapsed() < MAX_ELECTION_TIME,
        "{:?}",
        cut_off.elapsed()
    );
    // The quorum has not responded for so long that the leader rejects appends.
    let error = append().await;
    assert!(
        matches!(error, AppendError::NotLeader { leader: None, .. }),
        "{error:?}"
    );
    assert_eq!(leader.leadership().borrow().epoch, before.epoch);

    // The new leader recognizes duplicates of batches that the old leader appended.
    cluster.fill(98, 120).await;
    let (new, _) = cluster.leader().await;
    cluster.heal();
    wait_for_leadership(leader, |l| l.leader == Some(new) && !l.ready).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 120).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn acks_leader_needs_no_quorum() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (old, leader) = cluster.leader().await;
    wait_for_leadership(leader, |l| l.ready).await;
    cluster.cut_off(old);
    let led = leader.append(idempotent_batch(6, 0, 0, 9), Acks::Leader, TEST_TIMEOUT);
    assert_eq!(led.await.unwrap().base_offset, at(20));
    cluster.heal();
    cluster.stop().await;
}

/// If each append waited for a quorum in turn, the last one would be refused after seven minutes.
#[tokio::test(start_paused = true)]
async fn isolated_leader_refuses_waiting_appends_together() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (old, leader) = cluster.leader().await;
    cluster.cut_off(old);
    assert_ne!(cluster.leader().await.0, old);
    let hour = Duration::from_secs(3600);
    let append = |_| leader.append(plain_batch(1), Acks::All, hour);
    let appends = futures::future::join_all((0..1000).map(append));
    for refused in tokio::time::timeout(TEST_TIMEOUT, appends).await.unwrap() {
        let error = refused.unwrap_err();
        assert!(matches!(error, AppendError::NotLeader { .. }), "{error:?}");
    }
    cluster.heal();
    cluster.stop().await;
}

/// A group coordinator must detect a lost quorum, because its responses must not be older than the
/// state that another coordinator has stored.
#[tokio::test(start_paused = true)]
async fn isolated_leader_reports_lost_quorum() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (old, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    leader
        .confirm_leadership(before.epoch, TEST_TIMEOUT)
        .await
        .unwrap();
    cluster.cut_off(old);
    let (new, _) = cluster.leader().await;
    assert_ne!(new, old);
    assert!(leader.is_leader());
    assert!(!leader.has_quorum());
    let soon = Duration::from_millis(100);
    let error = leader
        .confirm_leadership(before.epoch, soon)
        .await
        .unwrap_err();
    assert!(matches!(error, AppendError::NotLeader { .. }), "{error:?}");
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_misses_its_successor_after_a_transfer_is_not_confirmed() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 20).await;
    let [new, _] = cluster.followers().await;
    let (old, leader) = cluster.leader().await;
    let (_, epoch) = leader.leader();
    // The old leader can still send requests, but it receives none.
    cluster
        .network
        .partitions
        .lock()
        .remove(&(old, leader.key()));
    let raft = leader.instance().await.unwrap().raft;
    raft.trigger().transfer_leader(new.get()).await.unwrap();
    wait_for_leadership(cluster.partition(new), |l| {
        l.epoch > epoch && l.leader.is_some()
    })
    .await;
    let confirmed = leader.confirm_leadership(epoch, Duration::from_millis(100));
    assert!(matches!(
        confirmed.await,
        Err(AppendError::NotLeader { .. })
    ));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn appends_to_isolated_leader_fail_early() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (old, leader) = cluster.leader().await;
    assert!(leader.has_quorum());
    cluster.cut_off(old);
    let began = Instant::now();
    let append = |batch| leader.append(batch, Acks::All, TEST_TIMEOUT);
    let first = idempotent_batch(6, 0, 0, 9);
    // The second append finds the first one in flight, like a retry.
    let (one, same) = tokio::join!(append(first.clone()), append(first));
    for error in [one.unwrap_err(), same.unwrap_err()] {
        let lost = matches!(error, AppendError::LeadershipLost { .. });
        assert!(lost && error.is_retryable(), "{error:?}");
    }
    assert!(began.elapsed() < TEST_TIMEOUT / 2, "{:?}", began.elapsed());
    assert!(!leader.has_quorum());
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_fails_pending_append_with_retryable_error() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (old, leader) = cluster.leader().await;
    cluster.cut_off(old);
    let append = leader.append(idempotent_batch(6, 0, 0, 9), Acks::All, TEST_TIMEOUT);
    let (appended, ()) = tokio::join!(append, leader.shutdown());
    let error = appended.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pipelined_retries_after_failover_are_stored_once() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 2).await;
    let (old, leader) = cluster.leader().await;
    let timeout = Duration::from_secs(3);
    let pipeline = async |from: i32, to: i32| {
        let append =
            |sequence| leader.append(idempotent_batch(8, 0, sequence, 3), Acks::All, timeout);
        let appends: FuturesOrdered<_> = (from..to).step_by(3).map(append).collect();
        appends.collect::<Vec<_>>().await
    };
    let taken = pipeline(0, 150).await;
    cluster.cut_off(old);
    let lost = pipeline(150, 300).await;
    assert!(taken.iter().all(Result::is_ok));
    for failed in &lost {
        let error = failed.as_ref().unwrap_err();
        assert!(!error.is_definite() && error.is_retryable(), "{error}");
    }
    let answers = taken.into_iter().chain(lost);
    let acknowledged = answers.map(|answer| answer.ok().and_then(|appended| appended.base_offset));

    let mut next = 2;
    for (n, before) in acknowledged.enumerate() {
        let base = loop {
            let (_, leader) = cluster.leader().await;
            let batch = idempotent_batch(8, 0, n as i32 * 3, 3);
            match leader.append(batch, Acks::All, timeout).await {
                Ok(appended) => break appended.base_offset,
                // The batch is older than the last five, so it is stored. Its offset is known from
                // the first acknowledgement.
                Err(AppendError::DuplicateTooOld { .. }) => break before,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        };
        assert!(before.is_none() || before == base, "{before:?} {base:?}");
        assert_eq!(base, at(next));
        next += 3;
    }
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 302).await;
    for member in cluster.members.values() {
        assert_eq!(member.partition.high_watermark().borrow().get(), 302);
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn crashed_leader_restarts_as_follower() {
    let cluster = Cluster::start().await;
    cluster.fill(0, 20).await;
    let (_, leader) = cluster.leader().await;
    let before = wait_for_leadership(leader, |l| l.ready).await;
    let raft = leader.instance().await.unwrap().raft;
    raft.external_request(|_| panic!("a broken invariant"))
        .await
        .unwrap();
    wait_for_leadership(leader, |l| l.leader.is_none()).await;
    let after = wait_for_leadership(leader, |l| l.leader.is_some()).await;
    assert!(after.epoch > before.epoch);
    cluster.fill(20, 40).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_records_survive_majority_crash() {
    let mut cluster = Cluster::start().await;
    cluster.fill(0, 40).await;
    let crashing = cluster.followers().await;
    for node in crashing {
        cluster.crash(node).await;
    }
    cluster.fill(40, 60).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 60).await;
    let (_, leader) = cluster.leader().await;
    let again = leader
        .append(idempotent_batch(5, 0, 58, 2), Acks::All, TEST_TIMEOUT)
        .await;
    assert!(again.unwrap().duplicate);
    cluster.stop().await;
}
