//! The end of a sleep.
//!
//! A new instance leads only after an election, so a leader that wakes holds one. Its followers
//! grant their votes at once, because the leader of their lease is the one that asks. Meanwhile,
//! the replica reports its leadership from before, and requests wait. If it wins and no other
//! leader has written in between, its leadership has had no break. See `Leadership::since`.

use std::time::Duration;

use tokio::time::Instant;

use super::{continue_with, restart, resume};
use crate::{
    config::LEASE,
    instance::{
        factory::ReplicaFactory,
        lifecycle::{RunState, Waking},
        raft_handle::RaftHandle,
        raft_view::RaftView,
    },
    log::replica::Replica,
    opaque::Opaque,
    partition::Inner,
};

/// The interval at which a leader that wakes checks whether its election can still succeed.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time for the election on healthy machines. It allows for a second attempt.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the instance of a sleeping replica, which has granted no lease after `silent_since`.
/// Returns `None` if the replica must not run.
pub(super) async fn end_sleep(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    silent_since: Instant,
) -> Option<RaftHandle> {
    let (replica, lifecycle) = (&inner.replica, &inner.lifecycle);
    let transition = lifecycle.transition.lock().await;
    let before = lifecycle.run_state().view()?.clone();
    let leads = before.leading().is_ok();
    assert_sleep_has_lost_nothing(replica, &before);
    if replica.log.damage().is_some() {
        lifecycle.record_damage(None);
        lifecycle.notify_watchers();
    } else if let Ok(started) = factory.start(replica).await {
        let raft_handle = started.raft_handle;
        // Until then, the instance reports neither its vote nor its members.
        raft_handle.settle().await;
        // openraft assumes that a restarted follower has just granted a lease.
        if silent_since.elapsed() >= LEASE {
            raft_handle.end_lease().await;
        }
        if raft_handle.members() != before.members() {
            return resume(inner, raft_handle).await;
        }
        if !leads {
            return continue_with(inner, RunState::Running(raft_handle)).await;
        }
        inner.handle.wake();
        // The only voter has begun its election with its start.
        if !raft_handle.is_sole_voter() {
            drop(raft_handle.raft.trigger().elect(false).await);
        }
        let waking = Box::new(Waking {
            raft_handle,
            before,
            began: Instant::now(),
        });
        return continue_with(inner, RunState::Waking(waking)).await;
    }
    if leads {
        // Quiesced followers would otherwise wait for this leader forever.
        inner.handle.wake_voters();
    }
    drop(transition);
    restart(inner, factory, None).await
}

/// Other replicas rely on what a sleeping one reports, and its next instance knows only the log.
fn assert_sleep_has_lost_nothing(replica: &Replica, reported: &RaftView) {
    let (log, key) = (&replica.log, replica.log.key());
    let stored_term = log.vote().map_or(0, |it| it.term.get());
    let stored_index = log.state().last.map(|it| it.index.get());
    if log.damage().is_some() {
        return;
    }
    assert!(
        reported.vote().leader_id().term <= stored_term,
        "{key} has slept with the vote {}, but has stored only term {stored_term}",
        reported.vote()
    );
    assert!(
        reported.last_index() <= stored_index,
        "{key} has slept with the last entry {:?}, but its log ends at {stored_index:?}",
        reported.last_index()
    );
}

/// Ends the wake of a leader if its election is decided or hopeless. Returns whether it goes on.
pub(super) fn goes_on(inner: &Inner, raft_handle: &mut RaftHandle) -> bool {
    let (before, began) = match &*inner.lifecycle.run_state() {
        RunState::Waking(waking) => (waking.before.clone(), waking.began),
        _ => return false,
    };
    let now = raft_handle.leadership(*inner.replica.applied_term.borrow());
    let own = raft_handle.node();
    if now.ready {
        assert!(
            raft_handle.vote().leader_id().term > before.vote().leader_id().term,
            "{} leads after its sleep without an election: its vote is {}",
            inner.replica.log.key(),
            raft_handle.vote()
        );
        // Any other leader would have left an entry before the first one of this term.
        let last = inner.replica.log.state().last.map(|it| it.index.get());
        if last == before.last_index().map(|it| it + 1) {
            raft_handle.continued = Some((*before.epochs().start(), now.epoch));
        }
    } else if raft_handle.vote().leader_id().voted_for == own.get() {
        if raft_handle.is_sole_voter() || can_win(inner, raft_handle, began) {
            return true;
        }
        inner.handle.wake_voters();
    }
    // The supervisor learns of a shutdown from the end of the instance.
    inner
        .lifecycle
        .resume(RunState::Running(raft_handle.clone()));
    false
}

fn can_win(inner: &Inner, raft_handle: &RaftHandle, began: Instant) -> bool {
    let (status, members) = (inner.node_replicas.status(), raft_handle.members());
    let mut others = Vec::from_iter(members.voters.iter().copied());
    others.retain(|it| !status.is_lost(*it));
    let timeout = ELECTION_TIMEOUT * status.timing.stretch(|| members).electing;
    raft_handle.is_quorum_with(&others)
        && began.elapsed() < timeout
        && !status.timing.is_disk_hanging()
}
