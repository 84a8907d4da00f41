//! Whether a replica runs, and the leadership and members that it reports.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
};

use parking_lot::{RwLock, RwLockReadGuard};
use quipu_model::NodeId;
use tokio::{
    sync::{Mutex, Notify},
    time::Instant,
};

use crate::{
    instance::{raft_handle::RaftHandle, raft_view::RaftView},
    log::replica::Replica,
    node::node_status::NodeStatus,
    protocol::{
        members::{Leadership, Members},
        messages::QuiesceRequest,
        phase::Phase,
    },
    runtime::watch,
};

#[derive(Debug)]
pub(crate) enum RunState {
    Running(RaftHandle),
    /// The replica has no instance until something needs one. See `sleep`.
    Asleep(RaftView),
    /// A leader has ended its sleep, and holds an election. It reports its leadership from
    /// before, and requests wait.
    Waking(Box<Waking>),
    /// The replica failed and will be restarted.
    Failed(String),
    /// The log is damaged and must be repaired before the replica restarts. `error` is the reason
    /// why the last attempt failed, if there was one.
    Damaged {
        error: Option<String>,
    },
    /// The replica was shut down, or must not run.
    ShutDown,
}

#[derive(Debug)]
pub(crate) struct Waking {
    pub(crate) raft_handle: RaftHandle,
    pub(crate) before: RaftView,
    pub(crate) began: Instant,
}

impl RunState {
    /// Returns the state of Raft that the replica reports, unless it is out of service.
    pub(crate) fn view(&self) -> Option<&RaftView> {
        match self {
            Self::Running(raft_handle) => Some(raft_handle),
            Self::Asleep(view) => Some(view),
            Self::Waking(waking) => Some(&waking.before),
            Self::Failed(_) | Self::Damaged { .. } | Self::ShutDown => None,
        }
    }

    pub(crate) fn raft_handle(&self) -> Option<&RaftHandle> {
        match self {
            Self::Running(raft_handle) => Some(raft_handle),
            Self::Waking(waking) => Some(&waking.raft_handle),
            Self::Asleep(_) | Self::Failed(_) | Self::Damaged { .. } | Self::ShutDown => None,
        }
    }

    /// The table of transitions.
    fn may_become(&self, next: &Self) -> bool {
        use RunState::*;
        // An instance, a start or a repair can fail at any time.
        let stops = matches!(next, Failed(_) | Damaged { .. } | ShutDown);
        match self {
            // A forced recovery replaces one instance with another.
            Running(_) => stops || matches!(next, Running(_) | Asleep(_)),
            Asleep(view) if view.leading().is_ok() => {
                stops || matches!(next, Running(_) | Waking(_))
            }
            Asleep(_) | Waking(_) | Failed(_) | Damaged { .. } => {
                stops || matches!(next, Running(_))
            }
            ShutDown => matches!(next, ShutDown),
        }
    }

    /// The rule for the pair of state and phase: the election of a leader needs its timers.
    pub(crate) fn allows(&self, phase: Phase) -> bool {
        !(matches!(self, Self::Waking(_)) && phase.is_quiet())
    }

    fn change_to(&mut self, next: Self) -> Self {
        assert!(self.may_become(&next), "{self:?} cannot become {next:?}");
        std::mem::replace(self, next)
    }
}

/// Who needs the instance of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// Waits for the election of a leader that wakes.
    Client,
    /// Another replica takes part in that election.
    Replica,
}

/// Owns the [`RunState`] of a replica. No transition leaves [`RunState::ShutDown`].
#[derive(Debug)]
pub(crate) struct Lifecycle {
    replica: Arc<Replica>,
    node_status: Arc<NodeStatus>,
    run_state: RwLock<RunState>,
    /// The number of states that the replica has entered, other than a sleep.
    transitions: AtomicU64,
    leadership: watch::Sender<Leadership>,
    members: watch::Sender<Members>,
    /// Only `ReplicaHandle` changes it. Its lock comes before that of `run_state`.
    phase: watch::Sender<Phase>,
    /// Whether a shutdown has begun. It waits for the appends, so they must not wait for long.
    is_stopping: AtomicBool,
    /// Asks the supervisor of a sleeping replica for an instance.
    pub(crate) wanted: watch::Sender<bool>,
    /// The alarms of the jobs that end with this replica.
    alarms: parking_lot::Mutex<Vec<Waker>>,
    /// Notifies the requests that wait for an instance.
    changed: Notify,
    /// Held while the instance of a sleeping replica ends or starts.
    pub(crate) transition: Mutex<()>,
}

impl Lifecycle {
    pub(crate) fn new(
        replica: Arc<Replica>,
        node_status: Arc<NodeStatus>,
        run_state: RunState,
        phase: watch::Sender<Phase>,
    ) -> Self {
        let members = Members::from_membership(replica.applied.lock().membership.membership());
        let lifecycle = Self {
            replica,
            node_status,
            run_state: RwLock::new(run_state),
            transitions: AtomicU64::new(0),
            leadership: watch::Sender::default(),
            members: watch::Sender::new(members),
            phase,
            is_stopping: AtomicBool::new(false),
            wanted: watch::Sender::new(false),
            alarms: parking_lot::Mutex::default(),
            changed: Notify::new(),
            transition: Mutex::new(()),
        };
        lifecycle.notify_watchers();
        lifecycle
    }

    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// Locks the state for reading. Do not lock it again while the guard is held: two nested read
    /// locks can deadlock if a writer waits between them.
    pub(crate) fn run_state(&self) -> RwLockReadGuard<'_, RunState> {
        self.run_state.read()
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        matches!(*self.run_state(), RunState::ShutDown)
    }

    pub(crate) fn announce_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns whether this replica or its node is about to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed) || self.node_status.is_draining()
    }

    pub(crate) fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    pub(crate) fn watch_members(&self) -> watch::Receiver<Members> {
        self.members.subscribe()
    }

    /// Returns the last known members, even if the replica is not running.
    pub(crate) fn members(&self) -> RwLockReadGuard<'_, Members> {
        self.members.borrow()
    }

    /// Uses the initial voters as the group's members until the members are known.
    pub(crate) fn set_initial_voters(&self, initial_voters: &[NodeId]) {
        self.members.send_if_modified(|current| {
            let is_unknown = current.voters.is_empty();
            if is_unknown {
                current.voters.extend(initial_voters);
            }
            is_unknown
        });
    }

    /// Notifies the watchers of the leadership and the members of changes.
    pub(crate) fn notify_watchers(&self) {
        // The state is read while the sender is locked, so the last notification has the latest
        // state.
        self.leadership.send_if_modified(|current| {
            let has_changed = set_if_changed(current, self.current_leadership());
            if has_changed {
                let key = self.replica.log.key();
                self.node_status.leaderships.add(key, *current);
            }
            has_changed
        });
        self.members.send_if_modified(|current| {
            let members = self.run_state().view().map(RaftView::members);
            members.is_some_and(|members| set_if_changed(current, members))
        });
    }

    pub(crate) fn current_leadership(&self) -> Leadership {
        if let Some(now) = self.reported_leadership() {
            // The vote in the log names the leader from before the restart. Clients must not be
            // sent there while this replica waits for its turn.
            let is_outdated = |leader: &NodeId| {
                *leader != self.replica.node && self.phase.borrow().hides_leader()
            };
            return Leadership {
                leader: now.leader.filter(|leader| !is_outdated(leader)),
                ready: now.ready && !self.replica.is_incomplete(),
                ..now
            };
        }
        let term = self.replica.log.vote().map(|vote| vote.term);
        let epoch = term.unwrap_or_default().leader_epoch();
        Leadership {
            leader: None,
            epoch,
            since: epoch,
            ready: false,
        }
    }

    fn reported_leadership(&self) -> Option<Leadership> {
        let run_state = self.run_state();
        let now = run_state
            .view()?
            .leadership(*self.replica.applied_term.borrow());
        // The entry of the new term is applied before the wake ends.
        let ready = now.ready || matches!(*run_state, RunState::Waking(_));
        Some(Leadership { ready, ..now })
    }

    pub(crate) fn is_waking(&self) -> bool {
        matches!(*self.run_state(), RunState::Waking(_))
    }

    pub(crate) fn is_asleep(&self) -> bool {
        matches!(*self.run_state(), RunState::Asleep(_))
    }

    pub(crate) fn sleep_number(&self) -> Option<u64> {
        let run_state = self.run_state();
        matches!(*run_state, RunState::Asleep(_)).then(|| self.transitions.load(Ordering::Relaxed))
    }

    pub(crate) fn stir(&self) {
        self.node_status.agendas.stir(self.replica.log.key());
    }

    /// Takes the instance away from new requests. Returns `false` if a request still uses it. The
    /// caller has one handle.
    pub(crate) fn begin_sleep(&self) -> bool {
        let mut run_state = self.run_state.write();
        match &*run_state {
            RunState::Running(raft_handle) if Arc::strong_count(&raft_handle.raft) == 2 => {
                // A request for the previous sleep can have come late.
                self.wanted.send_if_modified(std::mem::take);
                let asleep = RunState::Asleep(raft_handle.view.clone());
                run_state.change_to(asleep);
                true
            }
            _ => false,
        }
    }

    /// Replaces the view of a sleeping replica with one that reports the same.
    pub(crate) fn keep_view(&self, view: &RaftView) {
        if let RunState::Asleep(kept) = &mut *self.run_state.write() {
            *kept = view.clone();
        }
    }

    /// Changes what a replica reports. Returns `false` if the sleep with this number has ended.
    pub(crate) fn revise_view(
        &self,
        sleep: u64,
        revise: impl FnOnce(&RaftView) -> RaftView,
    ) -> bool {
        // An instance that is starting has read the old view.
        let Ok(_transition) = self.transition.try_lock() else {
            return false;
        };
        match &mut *self.run_state.write() {
            RunState::Asleep(view) if self.transitions.load(Ordering::Relaxed) == sleep => {
                *view = revise(view);
                true
            }
            _ => false,
        }
    }

    /// Names a leader, if the replica sleeps and has exactly the leader's entries.
    pub(crate) fn follow_asleep(&self, request: QuiesceRequest) -> bool {
        match &mut *self.run_state.write() {
            RunState::Asleep(view) if view.can_quiesce_at(request) => {
                *view = view.following(request.leader.node);
                true
            }
            _ => false,
        }
    }

    /// Asks for an instance if the replica is asleep, and returns whether it is.
    pub(crate) fn request_instance(&self) -> bool {
        let is_asleep = self.is_asleep();
        if is_asleep {
            self.wanted.set(true);
        }
        is_asleep
    }

    /// Returns the instance, for which a sleeping replica must first start one. Returns `None` if
    /// the replica is out of service.
    pub(crate) async fn instance(&self, caller: Caller) -> Option<RaftHandle> {
        loop {
            match &*self.run_state() {
                RunState::Asleep(_) => {}
                RunState::Waking(_) if caller == Caller::Client => {}
                run_state => return run_state.raft_handle().cloned(),
            }
            Box::pin(self.wait_for_wake(caller)).await;
        }
    }

    async fn wait_for_wake(&self, caller: Caller) {
        let changed = self.changed.notified();
        if self.request_instance() || caller == Caller::Client && self.is_waking() {
            changed.await;
        }
    }

    /// Continues with an instance. Returns `false` if the partition was shut down in the meantime.
    pub(crate) fn resume(&self, next: RunState) -> bool {
        debug_assert!(next.allows(*self.phase.borrow()), "{next:?} is quiet");
        let wanted = self.enter(next);
        self.notify_watchers();
        wanted
    }

    /// Records a failure. Returns `false` if the replica was shut down.
    pub(crate) fn record_failure(&self, reason: String) -> bool {
        self.enter(RunState::Failed(reason))
    }

    /// Records that the log is damaged, and why the last repair failed, if there was one. Returns
    /// `false` if the replica was shut down.
    pub(crate) fn record_damage(&self, error: Option<String>) -> bool {
        self.enter(RunState::Damaged { error })
    }

    /// Enters the final state. Returns the previous one, whose Raft instance the caller must stop.
    pub(crate) fn shut_down(&self) -> RunState {
        let previous = self.run_state.write().change_to(RunState::ShutDown);
        self.wanted.set(true);
        self.changed.notify_waiters();
        self.alarms.lock().iter().for_each(Waker::wake_by_ref);
        previous
    }

    /// Rings an alarm each time the replica is shut down.
    pub(crate) fn ring_at_shutdown(&self, alarm: Waker) {
        let mut alarms = self.alarms.lock();
        if self.is_shut_down() {
            alarm.wake_by_ref();
        }
        alarms.push(alarm);
    }

    /// Changes the state. Returns `false` if the replica was shut down.
    fn enter(&self, next: RunState) -> bool {
        let mut run_state = self.run_state.write();
        let allowed = !matches!(*run_state, RunState::ShutDown);
        if allowed {
            run_state.change_to(next);
            self.transitions.fetch_add(1, Ordering::Relaxed);
        }
        drop(run_state);
        if allowed {
            self.stir();
        }
        self.changed.notify_waiters();
        allowed
    }
}

/// Replaces a value. Returns whether it has changed.
fn set_if_changed<T: PartialEq>(current: &mut T, now: T) -> bool {
    let changed = *current != now;
    *current = now;
    changed
}
