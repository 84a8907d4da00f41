//! The background job of each replica. See `Supervisor`.

mod requests;

use std::{ops::ControlFlow, task::Waker, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior};

use self::requests::Requests;
use crate::{
    factory::{ReplicaFactory, StartedRaft},
    jobs::Job,
    lifecycle::{Lifecycle, RunState},
    node_replicas::IDLE_CHECK_INTERVAL,
    opaque::Opaque,
    partition::Inner,
    quiescence::{LEADER_CHECK_INTERVAL, wake_group},
    raft_handle::RaftHandle,
    raft_view::{QuiescePoint, RaftView},
    replica::Replica,
    rounds::is_appending,
    runtime::sleep_until_tick,
    sleep::{self, Attempt, Drowsiness, SleepOptions},
    sleeper::Sleeper,
    trims::{free_files, purge_or_warn, trim_or_warn},
};

/// The delay before a failed replica is restarted. It doubles with each attempt up to the maximum.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The interval at which a restarted learner wakes its group until it receives a message from the
/// leader.
const LEARNER_WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// On a node with many awake groups, a follower gets a heartbeat if it has answered nothing for
/// this time. The next check can add [`IDLE_CHECK_INTERVAL`], which is still well within the lease.
const MAX_SILENCE: Duration = Duration::from_millis(300);
/// The interval at which a replica that may not vote checks whether its timer can start.
const ABSTENTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a leader with a damaged log waits for another replica to take over.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a woken replica without other voters may take to store its vote and its first entry.
const SOLE_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaOptions {
    /// The time without traffic after which the group quiesces.
    pub(crate) idle_timeout: Duration,
    /// The minimum number of bytes of entries that Raft's log keeps for followers.
    pub(crate) catch_up_threshold_bytes: u64,
    pub(crate) sleep: SleepOptions,
}

type BackgroundTask = Fuse<BoxFuture<'static, ()>>;

/// Supervises a replica until it is shut down. Restarts it after a failure, enables and disables
/// its timer, notifies the watchers of the leadership and the members, quiesces the group after
/// `idle_timeout` without traffic, and executes the trims and purges that are requested.
///
/// A run lasts until the replica falls asleep.
pub(crate) struct Supervisor {
    inner: Opaque<Inner>,
    factory: ReplicaFactory,
    options: ReplicaOptions,
    requests: Requests,
    drowsiness: Drowsiness,
    /// `None` while an instance runs, and after the last one.
    next: Option<Box<Next>>,
    /// Set if the next instance waits for a request. A replica that starts asleep has no time.
    asleep_since: Option<Option<Instant>>,
}

impl Supervisor {
    pub(crate) fn new(
        inner: Opaque<Inner>,
        factory: ReplicaFactory,
        raft_handle: Option<RaftHandle>,
        options: ReplicaOptions,
    ) -> Self {
        let is_asleep = inner.lifecycle.is_asleep();
        let next = match raft_handle {
            Some(raft_handle) => Next::Run(raft_handle),
            None if is_asleep => Next::Wake(None),
            None => Next::Restart,
        };
        Self {
            requests: Requests::of(&inner),
            drowsiness: Drowsiness::new(options.sleep),
            next: Some(Box::new(next)),
            asleep_since: is_asleep.then_some(None),
            inner,
            factory,
            options,
        }
    }

    /// Returns whether the replica sleeps on until `alarm` rings.
    fn sleeps_on(&mut self, alarm: &Waker) -> bool {
        let (Some(since), replica) = (self.asleep_since, &self.inner.replica) else {
            return false;
        };
        if !self.requests.have_arrived(replica, &self.options, alarm) {
            return true;
        }
        if let Some(since) = since {
            self.drowsiness.note_sleep(since.elapsed());
        }
        false
    }
}

impl Job for Supervisor {
    fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>> {
        Box::pin(async move {
            while !self.sleeps_on(alarm) {
                let inner = &self.inner;
                let Some(next) = self.next.take() else {
                    inner.lifecycle.notify_watchers();
                    inner.quiescence.update_ticks();
                    inner.node_replicas.remove(&inner.quiescence);
                    return ControlFlow::Break(());
                };
                let state = (&mut self.requests, &mut self.drowsiness);
                let running = run_instance(inner, &self.factory, next, state, self.options);
                self.next = Box::pin(running).await;
                let sleeps = matches!(self.next.as_deref(), Some(Next::Wake(Some(_))));
                self.asleep_since = sleeps.then(|| Some(Instant::now()));
            }
            ControlFlow::Continue(())
        })
    }
}

/// How a replica gets its next instance.
enum Next {
    Run(RaftHandle),
    Wake(Option<Sleeper>),
    Restart,
}

/// Runs one instance until it has ended to sleep. Returns `None` if the replica must not run.
async fn run_instance(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    next: Box<Next>,
    state: (&mut Requests, &mut Drowsiness),
    options: ReplicaOptions,
) -> Option<Box<Next>> {
    let end_offset = inner.replica.log.state().end_offset;
    let raft_handle = match *next {
        Next::Run(raft_handle) => raft_handle,
        Next::Wake(sleeper) => Box::pin(end_sleep(inner, factory, sleeper)).await?,
        Next::Restart => Box::pin(restart(inner, factory, None)).await?,
    };
    let mut sleeper = event_loop(inner, factory, raft_handle, state, options).await;
    if inner.replica.log.state().end_offset != end_offset {
        inner.quiescence.note_use();
    }
    sleeper.take_if(|it| !it.matches(&inner.replica));
    let is_asleep = inner.lifecycle.is_asleep();
    is_asleep.then(|| Box::new(Next::Wake(sleeper)))
}

/// Starts the instance of a sleeping replica. Returns `None` if the replica must not run.
async fn end_sleep(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    sleeper: Option<Sleeper>,
) -> Option<RaftHandle> {
    let (replica, lifecycle) = (&inner.replica, &inner.lifecycle);
    let (transition, leads) = (
        lifecycle.transition.lock().await,
        lifecycle.current_leadership().leader == Some(replica.node),
    );
    if lifecycle.is_shut_down() {
        return None;
    }
    if let Some(sleeper) = sleeper.filter(|it| it.matches(replica)) {
        // A leader learns the progress of its followers anew.
        if leads {
            inner.quiescence.wake();
        }
        if let Ok(raft_handle) = factory.resume(replica, sleeper).await {
            return continue_with(inner, raft_handle).await;
        }
    }
    if leads {
        // Quiesced followers would otherwise wait for this leader forever.
        let voters = lifecycle.members().voters.clone();
        tokio::spawn(wake_group(replica.node, voters, inner.network.clone()));
    }
    if replica.log.damage().is_some() {
        lifecycle.record_damage(None);
        lifecycle.notify_watchers();
    } else if let Ok(started) = factory.start(replica).await {
        if leads && lifecycle.members().voters.len() == 1 {
            // The requests that wait for this instance must not find it without a leader.
            let electing = await_leadership(replica, started.raft_handle.view.clone());
            let _ = tokio::time::timeout(SOLE_ELECTION_TIMEOUT, electing).await;
        }
        // A replica that has started asleep keeps its turn, and hides the leader from before.
        if started.must_campaign && lifecycle.awaits_leader() {
            return continue_with(inner, started.raft_handle).await;
        }
        return resume(inner, started.raft_handle).await;
    }
    drop(transition);
    restart(inner, factory, None).await
}

/// Waits until an instance leads and has applied an entry of its term, or until it has ended.
async fn await_leadership(replica: &Replica, mut view: RaftView) {
    let mut applied = replica.applied_term.subscribe();
    while !view.leadership(*applied.borrow_and_update()).ready {
        tokio::select! {
            _ = applied.changed() => {}
            changed = view.server.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// Runs until the replica is shut down, or until it has ended its instance to sleep.
async fn event_loop(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    mut raft_handle: RaftHandle,
    (requests, drowsiness): (&mut Requests, &mut Drowsiness),
    ReplicaOptions {
        idle_timeout,
        catch_up_threshold_bytes,
        ..
    }: ReplicaOptions,
) -> Option<Sleeper> {
    let _counted = inner.node_replicas.status().count_instance();
    let Requests {
        trim: requested_trim,
        sealed,
        purge: requested_purge,
        forced_voters,
        damage,
        ..
    } = requests;
    let mut applied_term = inner.replica.applied_term.subscribe();
    let mut quiesced = inner.quiescence.watch();
    let mut transferred_term = inner.network.transferred_term.subscribe();
    let mut trimming: BackgroundTask = Fuse::terminated();
    let mut quiescing: BackgroundTask = Fuse::terminated();
    // The files of trimmed segments stay until a checkpoint, which must not delay the next trim.
    let (mut freeing, mut must_free): (BackgroundTask, _) = (Fuse::terminated(), false);
    let mut learner_wake = tokio::time::interval(LEARNER_WAKE_INTERVAL);
    learner_wake.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The state of the idle group, and the time at which it was first seen.
    let mut idle: Option<(QuiescePoint, Instant)> = None;
    // The last entry that was seen, with its time and the time since the one before it.
    let (mut last_entry, mut written_at, mut pause) = (None, Instant::now(), Duration::ZERO);
    let idle_check_interval = idle_timeout.min(IDLE_CHECK_INTERVAL);
    let idle_timer = tokio::time::sleep(idle_check_interval);
    let sleep_timer = tokio::time::sleep_until(drowsiness.next_check());
    let leader_timer = sleep_until_tick(LEADER_CHECK_INTERVAL);
    tokio::pin!(idle_timer, sleep_timer, leader_timer);
    loop {
        let forced = forced_voters.borrow_and_update().clone();
        if forced.is_some_and(|forced| forced.replaces(&raft_handle.members().voters)) {
            (quiescing, trimming) = (Fuse::terminated(), Fuse::terminated());
            raft_handle = Box::pin(restart_with_survivors(inner, factory, &raft_handle)).await?;
        }
        if raft_handle.leading().is_ok() {
            inner.quiescence.on_leader_found();
            inner.network.first_election.end();
        }
        let abstains = !inner.replica.log.may_vote();
        inner.quiescence.update_ticks();
        inner.lifecycle.notify_watchers();
        if must_free && freeing.is_terminated() {
            (freeing, must_free) = (free_files(inner.clone()).boxed().fuse(), false);
        }
        let may_quiesce =
            raft_handle.leads_others() && quiescing.is_terminated() && !*quiesced.borrow_watched();
        let is_busy = must_free
            || !(trimming.is_terminated() && freeing.is_terminated() && quiescing.is_terminated());
        let may_sleep = !is_busy && sleep::is_quiet(inner, &raft_handle);
        let follows = raft_handle.follows() && !*quiesced.borrow_watched();
        let is_learner = !inner.quiescence.has_heard_from_leader() && raft_handle.is_learner();
        tokio::select! {
            changed = raft_handle.server.changed() => if changed.is_err() {
                quiescing = Fuse::terminated();
                raft_handle = Box::pin(restart(inner, factory, Some(&raft_handle))).await?;
            },
            _ = damage.changed() => if inner.replica.log.damage().is_some() {
                (quiescing, trimming) = (Fuse::terminated(), Fuse::terminated());
                raft_handle = Box::pin(restart(inner, factory, Some(&raft_handle))).await?;
            },
            // This job keeps the senders alive, so the result is never an error.
            _ = applied_term.changed() => {}
            _ = forced_voters.changed() => {}
            _ = transferred_term.changed() => {
                quiescing = Fuse::terminated();
                inner.quiescence.wake();
            }
            () = inner.began_abstention.notified() => {}
            () = tokio::time::sleep(ABSTENTION_CHECK_INTERVAL), if abstains => {}
            _ = quiesced.changed() => {
                idle = None;
                idle_timer.as_mut().reset(Instant::now() + idle_check_interval);
            }
            () = &mut idle_timer, if may_quiesce => {
                let now = Instant::now();
                let last = inner.replica.log.state().last;
                if std::mem::replace(&mut last_entry, last) != last {
                    pause = now - std::mem::replace(&mut written_at, now);
                }
                let previous = idle.take();
                let point = inner.quiescence.quiesce_point(&raft_handle);
                let point = point.filter(|_| !is_appending(&inner.append_lock));
                idle = point.map(|point| match previous {
                    Some((seen, since)) if seen == point => (point, since),
                    _ => (point, now),
                });
                if let Some((point, since)) = &idle
                    && now - *since >= inner.node_replicas.idle_timeout(idle_timeout, pause)
                {
                    if point.leader.term <= *transferred_term.borrow_watched() {
                        wake_voters(inner, &raft_handle);
                    } else if may_agree(inner, &raft_handle, point) {
                        quiescing = quiesce_group(inner.clone(), point.clone()).boxed().fuse();
                    }
                }
                // The followers of a group that quiesces must learn of the last commit.
                let is_due =
                    !quiescing.is_terminated() || !raft_handle.have_all_answered(MAX_SILENCE);
                if is_due && inner.node_replicas.status().are_many_awake() {
                    raft_handle.heartbeat().await;
                }
                idle_timer.as_mut().reset(now + idle_check_interval);
            }
            // The next turn starts the timer of Raft if the leader has become silent.
            () = &mut leader_timer, if follows => leader_timer.set(sleep_until_tick(LEADER_CHECK_INTERVAL)),
            () = &mut quiescing, if !quiescing.is_terminated() => {}
            () = &mut sleep_timer, if may_sleep => {
                if drowsiness.is_due(inner, &raft_handle)
                    && let Attempt::Ended(sleeper) = drowsiness.fall_asleep(inner, &raft_handle).await
                {
                    return sleeper;
                }
                sleep_timer.as_mut().reset(drowsiness.next_check());
            }
            _ = learner_wake.tick(), if is_learner => wake_voters(inner, &raft_handle),
            _ = requested_trim.changed(), if trimming.is_terminated() => {
                let before = *requested_trim.borrow_and_update();
                let (inner, raft) = (inner.clone(), raft_handle.raft.clone());
                trimming = async move { trim_or_warn(&inner, &raft, before).await }.boxed().fuse();
            }
            _ = sealed.changed(), if trimming.is_terminated() => {
                let point = inner.replica.log.transfer_purge_point(catch_up_threshold_bytes);
                let (inner, raft) = (inner.clone(), raft_handle.raft.clone());
                trimming = async move { purge_or_warn(&inner, &raft, point).await }.boxed().fuse();
            }
            _ = requested_purge.changed(), if trimming.is_terminated() => {
                let point = *requested_purge.borrow_and_update();
                let (inner, raft) = (inner.clone(), raft_handle.raft.clone());
                trimming = async move { purge_or_warn(&inner, &raft, point).await }.boxed().fuse();
            }
            () = &mut trimming, if !trimming.is_terminated() => must_free = true,
            () = &mut freeing, if !freeing.is_terminated() => {}
        }
    }
}

/// Returns whether it is worth asking the members to quiesce. On a node with many awake groups,
/// late heartbeats are no reason to go on with them.
fn may_agree(inner: &Inner, view: &RaftView, point: &QuiescePoint) -> bool {
    view.are_responsive(&point.others) && !view.is_lease_expired()
        || inner.node_replicas.status().are_many_awake() && view.is_quorum_with(&point.others)
}

fn wake_voters(inner: &Inner, raft_handle: &RaftHandle) {
    let voters = raft_handle.members().voters;
    tokio::spawn(wake_group(
        raft_handle.node(),
        voters,
        inner.network.clone(),
    ));
}

async fn quiesce_group(inner: Opaque<Inner>, point: QuiescePoint) {
    let quiescence = &inner.quiescence;
    let quiescing = quiescence.quiesce_group(&inner.append_lock, point);
    quiescing.await;
}

/// Restarts a replica whose Raft core has ended or whose log is damaged. Returns `None` if the
/// replica must not be restarted.
async fn restart(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    before: Option<&RaftHandle>,
) -> Option<RaftHandle> {
    let mut backoff = MIN_BACKOFF;
    let mut reason = match before.map(|before| before.raft.metrics()) {
        Some(metrics) => match metrics.borrow_watched().running_state.clone() {
            Err(error) => error.to_string(),
            Ok(()) => "its Raft task stopped".to_owned(),
        },
        None => "its log could not be read".to_owned(),
    };
    loop {
        if inner.replica.log.damage().is_some() {
            if let Some(before) = before {
                stop_damaged(inner, before).await;
            }
            if !inner.repairer.repair().await {
                return None;
            }
        } else {
            record_failure(&inner.lifecycle, reason)?;
            tokio::time::sleep(backoff).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
            inner.metrics.restarts.inc();
        }
        match factory.start(&inner.replica).await {
            Ok(StartedRaft { raft_handle, .. }) => return resume(inner, raft_handle).await,
            Err(error) => reason = error,
        }
    }
}

/// Restarts the Raft instance, which reads its members only when it starts.
async fn restart_with_survivors(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    before: &RaftHandle,
) -> Option<RaftHandle> {
    let key = inner.replica.log.key();
    tracing::warn!(topic_id = %key.topic, partition = %key.partition, "the replica continues without its lost voters");
    // An instance that has ended by itself needs the restart too.
    drop(before.shut_down().await);
    let Ok(StartedRaft { raft_handle, .. }) = factory.start(&inner.replica).await else {
        return restart(inner, factory, Some(before)).await;
    };
    resume(inner, raft_handle).await
}

/// Continues with a new Raft instance. Stops it if the replica was shut down meanwhile.
async fn resume(inner: &Inner, raft_handle: RaftHandle) -> Option<RaftHandle> {
    inner.quiescence.reset();
    continue_with(inner, raft_handle).await
}

async fn continue_with(inner: &Inner, raft_handle: RaftHandle) -> Option<RaftHandle> {
    if inner.lifecycle.resume(raft_handle.clone()) {
        return Some(raft_handle);
    }
    if let Err(error) = raft_handle.shut_down().await {
        let key = inner.replica.log.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "the replica did not stop cleanly");
    }
    None
}

/// Records a failure. Returns `None` if the replica must not be restarted.
fn record_failure(lifecycle: &Lifecycle, reason: String) -> Option<()> {
    let key = lifecycle.replica().log.key();
    if lifecycle.replica().store.failure().is_some() {
        if !matches!(lifecycle.shut_down(), RunState::ShutDown) {
            tracing::error!(topic_id = %key.topic, partition = %key.partition, error = reason, "the replica ended");
        }
        return None;
    }
    if !lifecycle.record_failure(reason.clone()) {
        return None;
    }
    tracing::error!(topic_id = %key.topic, partition = %key.partition, error = reason, "the replica failed and is started again");
    lifecycle.notify_watchers();
    Some(())
}

/// Stops the Raft instance of a replica whose log is damaged. If the replica is the leader, it
/// first asks another one to take over.
async fn stop_damaged(inner: &Inner, raft_handle: &RaftHandle) {
    let key = inner.replica.log.key();
    let leads = raft_handle.leads_others();
    let was_quiesced = inner.quiescence.wake();
    inner.lifecycle.record_damage(None);
    inner.lifecycle.notify_watchers();
    if leads {
        if was_quiesced {
            raft_handle.heartbeat_quorum(STEP_DOWN_TIMEOUT).await;
        }
        step_down(raft_handle).await;
    }
    if let Err(error) = raft_handle.shut_down().await {
        tracing::debug!(topic_id = %key.topic, partition = %key.partition, %error, "the replica had already stopped");
    }
}

/// Asks the most up-to-date voter to take over the leadership, and waits briefly until it does.
async fn step_down(raft_handle: &RaftHandle) {
    let voters = raft_handle.members().voters;
    let progress = raft_handle.progress();
    let others = progress.iter().filter(|other| voters.contains(&other.node));
    let Some(next) = others.max_by_key(|other| other.matched) else {
        return;
    };
    let trigger = raft_handle.raft.trigger();
    if trigger.transfer_leader(next.node.get()).await.is_err() {
        return;
    }
    let mut server = raft_handle.server.clone();
    let transferring =
        async { while raft_handle.leading().is_ok() && server.changed().await.is_ok() {} };
    // If no replica takes over in time, the others elect a leader after the election timeout.
    let _ = tokio::time::timeout(STEP_DOWN_TIMEOUT, transferring).await;
}
