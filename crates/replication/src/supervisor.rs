//! The background job of each replica. See `Supervisor`.

mod pulse;
mod requests;
pub(crate) mod sleep;
mod trims;
mod wake;

use std::{ops::ControlFlow, task::Waker, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture, OptionFuture},
};
use openraft::async_runtime::watch::WatchReceiver as _;
use quipu_model::Backoff;
use quipu_runtime::Job;
use tokio::time::{Instant, MissedTickBehavior, sleep_until};

use self::{pulse::Pulse, requests::Requests, sleep::Drowsiness, trims::Trims};
use crate::{
    idle::rest::Rest,
    instance::{
        factory::{ReplicaFactory, StartedRaft},
        first_entry::FIRST_ENTRY_TIMEOUT,
        lifecycle::{Lifecycle, RunState},
        raft_handle::RaftHandle,
        raft_view::QuiescePoint,
    },
    opaque::Opaque,
    partition::{Inner, Partition},
    protocol::type_config::from_raft_vote,
};

/// The delay before a failed replica is restarted. It doubles with each attempt up to the maximum.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// The interval at which a restarted learner wakes its group until it receives a message from the
/// leader.
const LEARNER_WAKE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a replica that may not vote checks whether its timer can start.
const ABSTENTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a leader with a damaged log waits for another replica to take over.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a leader tries again to fill the gap of a recovery.
const GAP_BACKOFF: Duration = Duration::from_millis(500);

/// The options of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaOptions {
    /// The idle times on a node with few replicas.
    pub(crate) rest: Rest,
    /// The minimum number of bytes of entries that Raft's log keeps for followers.
    pub(crate) catch_up_threshold_bytes: u64,
}

type BackgroundTask = Fuse<BoxFuture<'static, ()>>;

/// Supervises a replica until it is shut down. Restarts it after a failure, sets its times,
/// notifies the watchers of the leadership and the members, sends heartbeats, quiesces the group
/// after a time without traffic, and executes the trims and purges that are requested.
///
/// A run lasts until the replica falls asleep.
pub(crate) struct Supervisor {
    inner: Opaque<Inner>,
    factory: ReplicaFactory,
    options: ReplicaOptions,
    requests: Requests,
    drowsiness: Drowsiness,
}

impl Supervisor {
    pub(crate) fn new(
        inner: Opaque<Inner>,
        factory: ReplicaFactory,
        options: ReplicaOptions,
    ) -> Self {
        Self {
            requests: Requests::of(&inner),
            drowsiness: Drowsiness::new(options.rest),
            inner,
            factory,
            options,
        }
    }

    /// Returns whether the replica sleeps on until `alarm` rings.
    fn sleeps_on(&mut self, alarm: &Waker) -> bool {
        let (inner, options) = (&self.inner, &self.options);
        inner.lifecycle.is_asleep() && !self.requests.have_arrived(&inner.replica, options, alarm)
    }

    /// Runs one instance until it has ended to sleep. Returns `None` if the replica must not run.
    async fn run_instance(&mut self) -> Option<()> {
        let (inner, factory) = (&self.inner, &self.factory);
        let end_offset = inner.replica.log.state().end_offset;
        let running = inner.lifecycle.run_state().raft_handle().cloned();
        let raft_handle = match running {
            Some(raft_handle) => raft_handle,
            None if inner.lifecycle.is_asleep() => {
                let silent_since = self.drowsiness.end_sleep();
                Box::pin(wake::end_sleep(inner, factory, silent_since)).await?
            }
            None if inner.lifecycle.is_shut_down() => return None,
            None => Box::pin(restart(inner, factory, None)).await?,
        };
        let state = (&mut self.requests, &mut self.drowsiness);
        event_loop(inner, factory, raft_handle, state, self.options).await?;
        if inner.replica.log.state().end_offset != end_offset {
            inner.handle.note_use();
        }
        Some(())
    }
}

impl Job for Supervisor {
    fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>> {
        Box::pin(async move {
            while !self.sleeps_on(alarm) {
                if Box::pin(self.run_instance()).await.is_none() {
                    let inner = &self.inner;
                    inner.lifecycle.notify_watchers();
                    inner.handle.update_ticks();
                    inner.node_replicas.remove(&inner.handle);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })
    }
}

/// Runs until the replica has ended its instance to sleep. Returns `None` if it is shut down.
async fn event_loop(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    mut raft_handle: RaftHandle,
    (requests, drowsiness): (&mut Requests, &mut Drowsiness),
    ReplicaOptions {
        rest,
        catch_up_threshold_bytes,
    }: ReplicaOptions,
) -> Option<()> {
    let _counted = inner.node_replicas.status().load.instances.add();
    let Requests {
        trims,
        forced_voters,
        damage,
        ..
    } = requests;
    let mut applied_term = inner.replica.applied_term.subscribe();
    let mut phase = inner.handle.watch();
    let mut transferred_term = inner.network.transferred_term.subscribe();
    let mut trims = Trims::new(inner, trims, catch_up_threshold_bytes);
    let mut quiescing: BackgroundTask = Fuse::terminated();
    let mut filling: BackgroundTask = Fuse::terminated();
    let partition = Partition::new(inner.clone());
    let mut learner_wake = tokio::time::interval(LEARNER_WAKE_INTERVAL);
    learner_wake.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut pulse = Pulse::new(rest, inner.replica.log.state().end_offset);
    let mut timing_changes = inner.network.timing.changes();
    let beat_timer = sleep_until(pulse.next_beat(inner));
    let sleep_timer = sleep_until(drowsiness.next_check());
    tokio::pin!(beat_timer, sleep_timer);
    let (mut settled_term, mut first_entry_due) = (None, None::<Instant>);
    loop {
        let forced = forced_voters.borrow_and_update().clone();
        let replica = &inner.replica;
        if forced.is_some_and(|forced| forced.replaces(&raft_handle.members().voters))
            || replica
                .skips
                .missing_vote(&replica.log, replica.node)
                .is_some()
        {
            (quiescing, filling) = (Fuse::terminated(), Fuse::terminated());
            trims.cancel();
            let key = inner.replica.log.key();
            tracing::warn!(topic_id = %key.topic, partition = %key.partition, "the replica continues without its lost voters");
            raft_handle = Box::pin(reload_members(inner, factory, &raft_handle)).await?;
        }
        if filling.is_terminated() && partition.is_gap_due() {
            filling = fill_gap(partition.clone()).boxed().fuse();
        }
        let vote = from_raft_vote(&raft_handle.vote());
        let lacks_entry = inner
            .replica
            .lacks_first_entry(&inner.network.initial_voters, vote);
        let patience = || Instant::now() + inner.network.timing.for_election(FIRST_ENTRY_TIMEOUT);
        first_entry_due = lacks_entry.then(|| first_entry_due.unwrap_or_else(patience));
        let stretch = inner.network.timing.stretch(|| raft_handle.members());
        raft_handle.clock.set_stretch(stretch);
        let applied = *inner.replica.applied_term.borrow();
        if raft_handle.vote().leader_id().term == applied.get()
            && settled_term.replace(applied) != Some(applied)
        {
            raft_handle.clock.end_elections();
        }
        let is_waking = wake::goes_on(inner, &mut raft_handle);
        if raft_handle.leading().is_ok() {
            inner.handle.on_elected();
            inner.network.first_election.end();
        }
        // These states end without an event. The grace period is read before it takes effect.
        let next_look = match inner.handle.grace_end() {
            Some(end) => Some(end),
            None if is_waking => Some(Instant::now() + wake::CHECK_INTERVAL),
            None if inner.replica.log.may_vote() => None,
            None => Some(Instant::now() + ABSTENTION_CHECK_INTERVAL),
        };
        inner.handle.update_ticks();
        inner.lifecycle.notify_watchers();
        let beats = raft_handle.leads_others()
            && quiescing.is_terminated()
            && !phase.borrow_watched().is_quiet();
        let is_busy =
            is_waking || trims.is_busy() || !quiescing.is_terminated() || !filling.is_terminated();
        let may_sleep = !is_busy && sleep::is_quiet(inner, &raft_handle);
        let is_learner = !inner.handle.phase().has_had_leader() && raft_handle.is_learner();
        tokio::select! {
            changed = raft_handle.view.server.changed() => if changed.is_err() {
                (quiescing, filling) = (Fuse::terminated(), Fuse::terminated());
                raft_handle = Box::pin(restart(inner, factory, Some(&raft_handle))).await?;
            },
            _ = damage.changed() => if inner.replica.log.damage().is_some() {
                (quiescing, filling) = (Fuse::terminated(), Fuse::terminated());
                trims.cancel();
                raft_handle = Box::pin(restart(inner, factory, Some(&raft_handle))).await?;
            },
            // This job keeps the senders alive, so the result is never an error.
            _ = applied_term.changed() => {}
            _ = forced_voters.changed() => {}
            _ = transferred_term.changed() => {
                quiescing = Fuse::terminated();
                inner.handle.wake();
            }
            () = inner.began_abstention.notified() => {}
            Some(()) = OptionFuture::from(next_look.map(sleep_until)) => {}
            Some(()) = OptionFuture::from(first_entry_due.map(sleep_until)) => {
                first_entry_due = None;
                // A leader that sends segments needs longer.
                if inner.replica.log.state().last.is_none() && !inner.sync_samples.hears_leader(false) {
                    raft_handle = Box::pin(reload_members(inner, factory, &raft_handle)).await?;
                }
            }
            () = timing_changes.next() => {}
            _ = phase.changed() => {
                pulse.reset();
                beat_timer.as_mut().reset(pulse.next_beat(inner));
            }
            () = &mut beat_timer, if beats => {
                if let Some(point) = pulse.beat(inner, &raft_handle).await {
                    quiescing = quiesce_group(inner.clone(), point).boxed().fuse();
                }
                beat_timer.as_mut().reset(pulse.next_beat(inner));
            }
            () = &mut quiescing, if !quiescing.is_terminated() => {}
            () = &mut filling, if !filling.is_terminated() => {}
            () = &mut sleep_timer, if may_sleep => {
                if drowsiness.is_due(inner, &raft_handle)
                    && drowsiness.fall_asleep(inner, &raft_handle).await
                {
                    return Some(());
                }
                sleep_timer.as_mut().reset(drowsiness.next_check());
            }
            _ = learner_wake.tick(), if is_learner => inner.handle.wake_voters(),
            () = trims.advance(&raft_handle.raft) => {}
        }
    }
}

async fn fill_gap(partition: Partition) {
    if let Err(error) = partition.fill_gap().await {
        let key = partition.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %error, "a recovered partition could not skip its lost offsets yet");
        tokio::time::sleep(GAP_BACKOFF).await;
    }
}

async fn quiesce_group(inner: Opaque<Inner>, point: QuiescePoint) {
    let handle = &inner.handle;
    let quiescing = handle.quiesce_group(&inner.append_lock, point);
    quiescing.await;
}

/// Restarts a replica whose Raft core has ended or whose log is damaged. Returns `None` if the
/// replica must not be restarted.
async fn restart(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    before: Option<&RaftHandle>,
) -> Option<RaftHandle> {
    let mut failures = 0;
    let mut reason = match before.map(|before| before.raft.metrics()) {
        Some(metrics) => match metrics.borrow_watched().running_state.clone() {
            Err(error) => error.to_string(),
            Ok(()) => "its Raft task stopped".to_owned(),
        },
        None => match &*inner.lifecycle.run_state() {
            RunState::Failed(reason) => reason.clone(),
            _ => "its log could not be read".to_owned(),
        },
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
            failures += 1;
            tokio::time::sleep(BACKOFF.after(failures)).await;
            inner.metrics.restarts.inc();
        }
        match factory.start(&inner.replica).await {
            Ok(StartedRaft { raft_handle, .. }) => return resume(inner, raft_handle).await,
            Err(error) => reason = error,
        }
    }
}

/// Restarts the Raft instance, which reads its members only when it starts.
async fn reload_members(
    inner: &Opaque<Inner>,
    factory: &ReplicaFactory,
    before: &RaftHandle,
) -> Option<RaftHandle> {
    before.shut_down().await;
    let Ok(StartedRaft { raft_handle, .. }) = factory.start(&inner.replica).await else {
        return restart(inner, factory, Some(before)).await;
    };
    resume(inner, raft_handle).await
}

/// Continues with a new Raft instance. Stops it if the replica was shut down meanwhile.
async fn resume(inner: &Inner, raft_handle: RaftHandle) -> Option<RaftHandle> {
    inner.handle.reset();
    continue_with(inner, RunState::Running(raft_handle)).await
}

async fn continue_with(inner: &Inner, next: RunState) -> Option<RaftHandle> {
    let raft_handle = next.raft_handle()?.clone();
    if inner.lifecycle.resume(next) {
        return Some(raft_handle);
    }
    raft_handle.shut_down().await;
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
    let leads = raft_handle.leads_others();
    let was_quiesced = inner.handle.wake();
    inner.lifecycle.record_damage(None);
    inner.lifecycle.notify_watchers();
    if leads {
        if was_quiesced {
            raft_handle.heartbeat_quorum(STEP_DOWN_TIMEOUT).await;
        }
        step_down(raft_handle).await;
    }
    raft_handle.shut_down().await;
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
