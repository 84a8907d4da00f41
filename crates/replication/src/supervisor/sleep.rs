//! Sleep: an idle replica ends its Raft instance, which has most of its memory.
//!
//! Each replica decides alone. To Raft, its sleep is a restart without a loss:
//!
//! - No request uses the instance, and it has handled all earlier ones.
//! - The next instance keeps a lease, unless the replica has been quiesced for longer than one.
//! - The instance has ended and the log is flushed before the next instance starts.
//!
//! A sleeping replica reports the last state of its instance, and serves committed records. It
//! starts an instance before it votes, acknowledges or proposes anything. See `supervisor::wake`.

use std::time::Duration;

use openraft::{alias::VoteOf, async_runtime::watch::WatchReceiver as _};
use tokio::time::Instant;

use crate::{
    idle::rest::{History, MIN_SOLE_IDLE_TIME, Rest, Role, rest_after},
    instance::{lifecycle::RunState, raft_handle::RaftHandle, raft_view::RaftView},
    partition::Inner,
    protocol::{phase::Phase, type_config::TypeConfig},
};

/// The longest interval at which an idle replica checks whether it can fall asleep.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Changes with any activity of a replica.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Activity {
    vote: VoteOf<TypeConfig>,
    last_index: Option<u64>,
    woken_at: Option<Instant>,
}

/// Returns whether a replica can be idle. A leader without followers does not quiesce.
pub(crate) fn is_quiet(inner: &Inner, view: &RaftView) -> bool {
    inner.handle.is_quiesced() || view.leading().is_ok() && !view.leads_others()
}

/// Returns `None` if the replica needs its instance.
fn activity(inner: &Inner, view: &RaftView) -> Option<Activity> {
    let woken_at = inner.handle.woken_at();
    let (last, committed, applied) = {
        let data = view.data.borrow_watched();
        (data.last_log, data.local_committed, data.last_applied)
    };
    let is_settled = match view.leading() {
        // A transfer lets others campaign at once, and the next instance would not know that.
        Ok(term) => applied == last && !inner.network.has_offered(term),
        Err(_) => applied == committed,
    };
    let replica = &inner.replica;
    let is_idle = is_settled && is_quiet(inner, view) && replica.log.may_vote();
    (is_idle && !replica.is_incomplete() && !view.members().changing).then(|| Activity {
        vote: view.vote(),
        last_index: last.map(|it| it.index),
        woken_at,
    })
}

/// Flushes the log of a replica that falls asleep. No instance can start meanwhile, so a leader
/// that is needed while its disk hangs fails, and lets the others elect.
async fn flush_or_give_way(inner: &Inner) -> Result<(), String> {
    let (lifecycle, timing) = (&inner.lifecycle, &inner.network.timing);
    let (mut flushing, mut timed) = (std::pin::pin!(inner.replica.flush()), None);
    loop {
        if let Ok(flushed) = tokio::time::timeout(CHECK_INTERVAL, &mut flushing).await {
            return flushed;
        }
        timed = timed.or_else(|| timing.time_flush());
        let is_wanted = *lifecycle.wanted.borrow();
        if is_wanted
            && lifecycle.current_leadership().leader == Some(inner.replica.node)
            && timing.hangs_alone(|| lifecycle.members().clone())
            && lifecycle.record_failure("its disk hangs".to_owned())
        {
            lifecycle.notify_watchers();
            inner.handle.wake_voters();
        }
    }
}

/// Decides when a replica falls asleep.
#[derive(Debug)]
pub(crate) struct Drowsiness {
    usual: Rest,
    history: History,
    idle: Option<Activity>,
    /// The replica has been in that state since this time, or has started then.
    idle_since: Instant,
    /// `None` if the replica is awake, or has started asleep.
    asleep_since: Option<Instant>,
    /// The time until the next check. It grows while the replica stays awake.
    interval: Duration,
}

impl Drowsiness {
    pub(crate) fn new(usual: Rest) -> Self {
        Self {
            usual,
            history: History::default(),
            idle: None,
            idle_since: Instant::now(),
            asleep_since: None,
            interval: MIN_SOLE_IDLE_TIME / 2,
        }
    }

    /// Returns the time since which the replica has granted no lease.
    pub(crate) fn end_sleep(&mut self) -> Instant {
        let silent_since = self.idle_since;
        if let Some(since) = self.asleep_since {
            self.history.note_sleep(since.elapsed(), self.usual);
            *self = Self {
                history: self.history,
                ..Self::new(self.usual)
            };
        }
        silent_since
    }

    /// Returns the time of the next call of [`Self::is_due`].
    pub(crate) fn next_check(&mut self) -> Instant {
        let next = CHECK_INTERVAL.min(self.interval * 2);
        Instant::now() + std::mem::replace(&mut self.interval, next)
    }

    /// Returns whether the replica has been idle for long enough.
    pub(crate) fn is_due(&mut self, inner: &Inner, view: &RaftView) -> bool {
        let Some(idle_time) = self.observe(activity(inner, view)) else {
            return false;
        };
        self.history.role = match view.leading() {
            Ok(_) if !view.leads_others() => Role::Sole,
            Err(_) if inner.handle.phase() == Phase::Quiesced => Role::QuiescedFollower,
            _ => Role::Other,
        };
        self.history.lacks_member = view.progress().iter().any(|it| it.matched != it.last);
        idle_time >= rest_after(self.usual, inner.node_replicas.crowding(), self.history).sleep
    }

    /// Returns the time since an earlier call has seen the same state. The supervisor reports a
    /// state between two calls, and nothing would report it during a sleep. So no pause of this
    /// thread may count as idle time within one call.
    fn observe(&mut self, seen: Option<Activity>) -> Option<Duration> {
        if std::mem::replace(&mut self.idle, seen) != seen {
            self.idle_since = Instant::now();
            return None;
        }
        seen.map(|_| self.idle_since.elapsed())
    }

    /// Ends the instance of a replica that is due, unless something happens meanwhile. Returns
    /// whether it has ended.
    pub(crate) async fn fall_asleep(&mut self, inner: &Inner, raft_handle: &RaftHandle) -> bool {
        let (lifecycle, expected) = (&inner.lifecycle, self.idle);
        let _transition = lifecycle.transition.lock().await;
        if !lifecycle.begin_sleep() {
            return false;
        }
        let is_undisturbed = raft_handle.settle().await == expected.map(|it| it.last_index)
            && activity(inner, raft_handle) == expected;
        if !is_undisturbed && lifecycle.resume(RunState::Running(raft_handle.clone())) {
            return false;
        }
        let replica = &inner.replica;
        // An instance reports its own end, so the copy comes first.
        lifecycle.keep_view(&raft_handle.compact(replica));
        raft_handle.shut_down().await;
        // The next instance takes the whole log for durable.
        if flush_or_give_way(inner).await.is_err() {
            // Its start finds the damage or the failure.
            lifecycle.request_instance();
        }
        replica.sequencer.lock().shrink();
        replica.log.shrink();
        let all = &inner.node_replicas;
        if all.exceed_memory() {
            all.checkpoints.plan(&replica.store, &all.tasks);
        }
        self.asleep_since = Some(Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_secs(50);

    #[tokio::test(start_paused = true)]
    async fn a_state_has_no_idle_time_until_it_is_seen_again() {
        let mut drowsiness = Drowsiness::new(Rest {
            quiesce: USUAL,
            sleep: USUAL,
        });
        for last_index in [Some(1), Some(2)] {
            let seen = Some(Activity {
                vote: VoteOf::<TypeConfig>::new(1, 1),
                last_index,
                woken_at: None,
            });
            assert_eq!(drowsiness.observe(seen), None);
            tokio::time::advance(USUAL).await;
            assert_eq!(drowsiness.observe(seen), Some(USUAL));
        }
    }
}
