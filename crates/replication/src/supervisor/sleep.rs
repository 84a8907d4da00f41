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
    config::LEASE,
    instance::{lifecycle::RunState, raft_handle::RaftHandle, raft_view::RaftView},
    node::load::Level,
    partition::Inner,
    protocol::{phase::Phase, type_config::TypeConfig},
};

/// The longest interval at which an idle replica checks whether it can fall asleep.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest idle time before a sleep. No lease outlasts it.
const MIN_IDLE_TIME: Duration = LEASE.saturating_mul(2);
/// The shortest idle time of a replica without other members, which has granted no lease. It keeps
/// a burst over many partitions from having all their instances at once.
const MIN_SOLE_IDLE_TIME: Duration = Duration::from_millis(20);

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
    (is_idle && !replica.is_restoring() && !view.members().changing).then(|| Activity {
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
    idle_timeout: Duration,
    idle: Option<Activity>,
    /// The replica has been in that state since this time, or has started then.
    idle_since: Instant,
    /// `None` if the replica is awake, or has started asleep.
    asleep_since: Option<Instant>,
    /// The idle time before a sleep on a crowded node. It grows if sleeps are short, so that slow
    /// traffic does not start an instance for each record.
    patience: Duration,
    /// The duration of the last sleep.
    slept: Option<Duration>,
    /// The time until the next check. It grows while the replica stays awake.
    interval: Duration,
}

impl Drowsiness {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self {
            idle_timeout,
            idle: None,
            idle_since: Instant::now(),
            asleep_since: None,
            patience: Duration::ZERO,
            slept: None,
            interval: MIN_SOLE_IDLE_TIME / 2,
        }
    }

    /// Returns the time since which the replica has granted no lease.
    pub(crate) fn end_sleep(&mut self) -> Instant {
        let silent_since = self.idle_since;
        if let Some(since) = self.asleep_since {
            self.note_sleep(since.elapsed());
        }
        silent_since
    }

    fn note_sleep(&mut self, duration: Duration) {
        // The first sleep ends with the first use, which says nothing about the next one.
        let is_short = self.slept.is_some() && duration < self.idle_timeout;
        let doubled = self.patience.saturating_add(duration).saturating_mul(2);
        *self = Self {
            patience: match is_short {
                true => doubled.min(self.idle_timeout),
                false => Duration::ZERO,
            },
            slept: Some(duration),
            ..Self::new(self.idle_timeout)
        };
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
        let is_sole = view.leading().is_ok() && !view.leads_others();
        let mut level = inner.node_replicas.status().load.instances.level();
        let lacks_member = view.progress().iter().any(|it| it.matched != it.last);
        if lacks_member && inner.node_replicas.exceed_memory() {
            // Only a sleeping leader catches that member up without a wake of the whole group.
            level = level.max(Level::Crowded);
        }
        let follows = view.leading().is_err() && inner.handle.phase() == Phase::Quiesced;
        let timeout = match level == Level::Full && follows && self.slept.is_none() {
            // A returning node starts thousands of instances in a second, each for one message.
            true => MIN_SOLE_IDLE_TIME,
            false => self.timeout(level, is_sole),
        };
        idle_time >= timeout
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

    fn timeout(&self, instances: Level, is_sole: bool) -> Duration {
        let timeout = match (instances, is_sole) {
            (Level::Few, _) | (Level::Many, false) => self.idle_timeout,
            (Level::Many, true) | (Level::Crowded, _) => self.patience.min(self.idle_timeout),
            // Patience must not let a scan of all partitions keep all their instances.
            (Level::Full, _) => match self.slept.is_some_and(|it| it < MIN_IDLE_TIME) {
                true => self.patience.min(MIN_IDLE_TIME),
                false => Duration::ZERO,
            },
        };
        timeout.max(match is_sole {
            true => MIN_SOLE_IDLE_TIME,
            false => MIN_IDLE_TIME,
        })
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

    #[test]
    fn only_a_replica_without_other_members_sleeps_within_a_lease() {
        let drowsiness = Drowsiness::new(USUAL);
        assert_eq!(drowsiness.timeout(Level::Few, true), USUAL);
        assert_eq!(drowsiness.timeout(Level::Many, true), MIN_SOLE_IDLE_TIME);
        assert_eq!(drowsiness.timeout(Level::Many, false), USUAL);
        for instances in [Level::Crowded, Level::Full] {
            assert_eq!(drowsiness.timeout(instances, false), MIN_IDLE_TIME);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_state_has_no_idle_time_until_it_is_seen_again() {
        let mut drowsiness = Drowsiness::new(USUAL);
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

    #[test]
    fn many_short_sleeps_keep_an_instance_for_the_usual_time() {
        let mut drowsiness = Drowsiness::new(USUAL);
        (0..200).for_each(|_| drowsiness.note_sleep(Duration::from_secs(5)));
        assert_eq!(drowsiness.timeout(Level::Crowded, false), USUAL);
    }

    #[test]
    fn slow_traffic_keeps_its_instance_after_two_sleeps() {
        let (mut drowsiness, pause) = (Drowsiness::new(USUAL), Duration::from_secs(5));
        (0..2).for_each(|_| drowsiness.note_sleep(pause));
        assert!(drowsiness.timeout(Level::Crowded, true) > pause);
        // On a node with twice its instances, only traffic with shorter pauses does.
        assert_eq!(drowsiness.timeout(Level::Full, true), MIN_SOLE_IDLE_TIME);
        drowsiness.note_sleep(Duration::from_secs(1));
        assert_eq!(drowsiness.timeout(Level::Full, true), MIN_IDLE_TIME);
    }
}
