//! Sleep: an idle replica ends its Raft instance, which has most of its memory.
//!
//! Each replica decides alone. To Raft, its sleep is a restart without a loss:
//!
//! - No request uses the instance, and it has handled all earlier ones.
//! - The replica has been quiesced for longer than a lease, so the next instance forgets none.
//! - The instance has ended and the log is flushed before the next instance starts.
//!
//! A sleeping replica reports the last state of its instance, and serves committed records. It
//! starts an instance before it votes, acknowledges or proposes anything. A leader then continues
//! in its term, so its clients keep their epoch. It has no lease until a quorum has answered.

use std::time::Duration;

use openraft::{alias::VoteOf, async_runtime::watch::WatchReceiver as _};
use tokio::time::Instant;

use crate::{
    config::LEASE, partition::Inner, raft_handle::RaftHandle, raft_view::RaftView,
    sleeper::Sleeper, type_config::TypeConfig,
};

/// The interval at which an idle replica checks whether it can fall asleep.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest idle time before a sleep. No lease outlasts it.
const MIN_IDLE_TIME: Duration = LEASE.saturating_mul(2);
/// Up to this number of instances, a replica whose sleeps are short may stay awake for longer.
const MIN_CROWD: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SleepOptions {
    pub(crate) idle_timeout: Duration,
    /// If the node has more instances than this, replicas fall asleep sooner.
    pub(crate) max_instances: usize,
}

/// Changes with any activity of a replica.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Activity {
    vote: VoteOf<TypeConfig>,
    last_index: Option<u64>,
    woken_at: Option<Instant>,
}

/// Returns whether a replica can be idle. A leader without followers does not quiesce.
pub(crate) fn is_quiet(inner: &Inner, view: &RaftView) -> bool {
    inner.quiescence.is_quiesced() || view.leading().is_ok() && !view.leads_others()
}

/// Returns `None` if the replica needs its instance.
fn activity(inner: &Inner, view: &RaftView) -> Option<Activity> {
    let woken_at = inner.quiescence.woken_at();
    let (last, committed, applied) = {
        let data = view.data.borrow_watched();
        (data.last_log, data.local_committed, data.last_applied)
    };
    let is_settled = match view.leading() {
        // A transfer lets others campaign at once, and the next instance would not know that.
        Ok(term) => applied == last && *inner.network.transferred_term.borrow() < term,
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

/// Decides when a replica falls asleep.
#[derive(Debug)]
pub(crate) struct Drowsiness {
    options: SleepOptions,
    idle: Option<(Activity, Instant)>,
    /// The idle time before a sleep on a crowded node. It grows if sleeps are short, so that slow
    /// traffic does not start an instance for each record.
    patience: Duration,
}

impl Drowsiness {
    pub(crate) fn new(options: SleepOptions) -> Self {
        Self {
            options,
            idle: None,
            patience: MIN_IDLE_TIME,
        }
    }

    pub(crate) fn note_sleep(&mut self, duration: Duration) {
        self.idle = None;
        self.patience = match duration < self.options.idle_timeout {
            true => (self.patience + duration).saturating_mul(2),
            false => MIN_IDLE_TIME,
        };
    }

    /// Returns whether the replica has been idle for long enough.
    pub(crate) fn is_due(&mut self, inner: &Inner, view: &RaftView) -> bool {
        let (now, previous) = (Instant::now(), self.idle.take());
        self.idle = activity(inner, view).map(|seen| match previous {
            Some((before, since)) if before == seen => (seen, since),
            _ => (seen, now),
        });
        let (instances, max) = (
            inner.node_replicas.status().instances(),
            self.options.max_instances,
        );
        let timeout = match instances {
            // Patience must not let a scan of all partitions keep all their instances.
            _ if instances > max.saturating_mul(2).max(MIN_CROWD) => MIN_IDLE_TIME,
            _ if instances > max => self.patience.min(self.options.idle_timeout),
            _ => self.options.idle_timeout,
        };
        self.idle
            .is_some_and(|(_, since)| now - since >= timeout.max(MIN_IDLE_TIME))
    }

    /// Ends the instance of a replica that is due, unless something happens meanwhile.
    pub(crate) async fn fall_asleep(&self, inner: &Inner, raft_handle: &RaftHandle) -> Attempt {
        let (lifecycle, expected) = (&inner.lifecycle, self.idle.map(|it| it.0));
        let _transition = lifecycle.transition.lock().await;
        if !lifecycle.begin_sleep() {
            return Attempt::Disturbed;
        }
        let is_undisturbed = raft_handle.settle().await == expected.map(|it| it.last_index)
            && activity(inner, raft_handle) == expected;
        if !is_undisturbed && lifecycle.resume(raft_handle.clone()) {
            return Attempt::Disturbed;
        }
        if raft_handle.shut_down().await.is_err() {
            return Attempt::Ended(None);
        }
        let replica = &inner.replica;
        let sleeper = Sleeper::flush(raft_handle.view.clone(), replica).await;
        replica.sequencer.lock().shrink();
        replica.log.shrink();
        Attempt::Ended(sleeper)
    }
}

/// The result of an attempt to fall asleep.
#[derive(Debug)]
pub(crate) enum Attempt {
    /// The instance continues.
    Disturbed,
    /// Without a sleeper, the replica must restart at once.
    Ended(Option<Sleeper>),
}
