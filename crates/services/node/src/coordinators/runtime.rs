//! Runs the coordinator of a partition. While the local replica leads, the runtime loads the state
//! of the partition and serves it.

use std::{
    ops::ControlFlow,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::{
    Stream, StreamExt,
    channel::mpsc,
    future::{BoxFuture, OptionFuture},
};
use quipu_coordinator::{DecodeError, Effects, EffectsOf, Now, StateMachine, TopicsView};
use quipu_metadata::BrokerError;
use quipu_model::{
    LeaderEpoch, NodeId,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_replication::{AppendError, Leadership, Watched};
use quipu_runtime::Job;
use quipu_storage::{ReadError, ReserveError, io::Clock};
use tokio::{
    task::{coop, spawn_blocking},
    time::Instant,
};

use super::{
    handle::{Active, CoordinatorHandle, Operation, State, not_coordinator_error, write_error},
    parts::Joiner,
    writer::{Completion, Writer},
};
use crate::partitions::RunningReplica;

/// The reason why a coordinator could not load its state or stopped.
#[derive(Debug, thiserror::Error)]
enum StopReason {
    /// The replica is no longer the leader, or another one has led in between.
    #[error("this node is no longer the leader")]
    Deposed,
    #[error(transparent)]
    Write(#[from] AppendError),
    /// The state machine's write had no effect, and all earlier ones are committed.
    #[error(transparent)]
    DiskFull(BrokerError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the record batches in {0} cannot be read: {1}")]
    Batch(String, quipu_model::batch::BatchError),
    #[error("a record in {0} cannot be read: {1}")]
    Record(String, DecodeError),
    #[error(transparent)]
    Other(#[from] BrokerError),
}

/// Loads and runs the coordinator of a partition.
pub struct Runtime<S: StateMachine> {
    node: NodeId,
    /// The name of the internal topic, for log messages.
    topic: &'static str,
    replica: RunningReplica,
    clock: Arc<dyn Clock>,
    create: Box<dyn Fn() -> S + Send + Sync>,
    handle: Arc<CoordinatorHandle<S>>,
    topics: Option<Watched<Arc<TopicsView>>>,
    has_large_state: bool,
    has_overlapping_writes: bool,
    /// The moment from which [`Now::elapsed`] counts.
    started: Instant,
}

impl<S: StateMachine> std::fmt::Debug for Runtime<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runtime").finish_non_exhaustive()
    }
}

impl<S: StateMachine> Runtime<S> {
    const MAX_READ_BYTES: usize = 1 << 20;
    /// The maximum number of events that are handled before other work, such as timeouts, is
    /// checked.
    const MAX_EVENTS_PER_BATCH: usize = 256;
    /// The delay before the state is loaded again after a failure.
    const RELOAD_BACKOFF: Duration = Duration::from_millis(200);
    const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);
    /// The timers of a busy node can be this late without a pause.
    const MIN_PAUSE: Duration = Duration::from_secs(1);

    /// Creates the runtime of a replica. It calls `create` each time before it loads the state.
    pub fn new(
        (node, clock): (NodeId, Arc<dyn Clock>),
        topic: &'static str,
        replica: &RunningReplica,
        handle: &Arc<CoordinatorHandle<S>>,
        create: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        Self {
            node,
            topic,
            replica: replica.clone(),
            clock,
            create: Box::new(create),
            handle: Arc::clone(handle),
            topics: None,
            has_large_state: false,
            has_overlapping_writes: false,
            started: Instant::now(),
        }
    }

    /// Sets the topics that the state machine sees. By default, it sees none.
    #[must_use]
    pub fn with_topics(self, topics: Watched<Arc<TopicsView>>) -> Self {
        let topics = Some(topics);
        Self { topics, ..self }
    }

    /// Lets a blocking thread free the state at the end of a leadership.
    #[must_use]
    pub fn with_large_state(self) -> Self {
        Self {
            has_large_state: true,
            ..self
        }
    }

    /// Lets a write begin while that of a single event waits for its commit. This shortens the wait
    /// of a few callers.
    #[must_use]
    pub fn with_overlapping_writes(self) -> Self {
        Self {
            has_overlapping_writes: true,
            ..self
        }
    }

    /// Serves the partition whenever its replica leads, until the replica stops.
    pub fn spawn(self) {
        let replica = self.replica.clone();
        let topic = self.topic;
        let coordination = Coordination {
            leadership: replica.partition.leadership(),
            runtime: self,
            needs_barrier: false,
            serving: None,
        };
        replica.start_job(topic, coordination);
    }

    /// Loads the state unless `serving` has it, and serves it until nothing is left to do.
    async fn serve_epoch(
        &self,
        (epoch, needs_barrier): (LeaderEpoch, bool),
        serving: &mut Option<Box<Serving<S>>>,
        alarm: &Waker,
    ) -> Result<(), StopReason> {
        let serving = match serving {
            Some(serving) => serving,
            None => serving.insert(Box::pin(self.begin(epoch, needs_barrier)).await?),
        };
        let Err(stopped) = self.serve(serving, alarm).await else {
            return Ok(());
        };
        let StopReason::Write(error) = stopped else {
            serving.writer.fail(&not_coordinator_error());
            return Err(stopped);
        };
        let reason = write_error(&error);
        let stopped = match error {
            AppendError::Reserve(full @ ReserveError::DiskFull { .. }) => {
                let error = BrokerError::from(full);
                *self.handle.refusal.lock() = Some((Instant::now(), error.clone()));
                StopReason::DiskFull(error)
            }
            error => StopReason::Write(error),
        };
        serving.writer.fail(&reason);
        Err(stopped)
    }

    /// Loads the state, and accepts events from then on.
    async fn begin(
        &self,
        epoch: LeaderEpoch,
        needs_barrier: bool,
    ) -> Result<Box<Serving<S>>, StopReason> {
        if needs_barrier {
            self.handle.set(State::Stalled);
            self.append_barrier(epoch).await?;
        }
        self.handle.set(State::Loading);
        let mut state_machine = self.load().await?;
        let (partition, (sender, events)) = (&self.replica.partition, mpsc::unbounded());
        self.handle.set(State::Active(Active {
            events: sender,
            partition: partition.clone(),
            epoch,
        }));
        let mut writer = Writer::new(partition.clone(), epoch, self.has_overlapping_writes);
        let mut topics = self.topics.clone();
        let first = newest_view(&mut topics);
        self.apply(&mut writer, |now, effects| {
            state_machine.on_loaded(now, first, effects);
        });
        Ok(Box::new(Serving {
            epoch,
            state_machine,
            writer,
            events,
            topics,
        }))
    }

    /// Appends an empty record and waits until it is committed. Earlier writes with an unknown
    /// result are then either committed too or lost permanently.
    async fn append_barrier(&self, epoch: LeaderEpoch) -> Result<(), StopReason> {
        let mut nothing = BatchBuilder::new(Compression::None);
        nothing.append(self.clock.now(), Some(b""), None, &[]);
        let batch = nothing.build().map_err(BrokerError::from)?;
        let appending = self
            .replica
            .partition
            .append_in_epoch(epoch, batch, Self::BARRIER_TIMEOUT);
        appending.await?;
        Ok(())
    }

    /// Loads the state by replaying the committed records.
    async fn load(&self) -> Result<S, StopReason> {
        let key = || self.replica.partition.key().to_string();
        let (mut state_machine, mut joiner) = ((self.create)(), Joiner::default());
        let end = *self.replica.partition.high_watermark().borrow();
        let mut next = self.replica.partition.start_offset();
        while next < end {
            let read = self
                .replica
                .partition
                .read(next, Self::MAX_READ_BYTES)
                .await?;
            for batch in split_batches(read.bytes) {
                let batch = batch.map_err(|error| StopReason::Batch(key(), error))?;
                let records = batch
                    .records()
                    .map_err(|error| StopReason::Batch(key(), error))?;
                for record in records {
                    let record = record.map_err(|error| StopReason::Batch(key(), error))?;
                    let replayed = joiner.replay(&mut state_machine, &record);
                    replayed.map_err(|error| StopReason::Record(key(), error))?;
                }
            }
            next = read.next_offset;
            // Lets other tasks run while a large partition is loaded.
            tokio::task::yield_now().await;
        }
        Ok(state_machine)
    }

    /// Returns when there is no event, write or deadline. The next event rings `alarm`.
    async fn serve(&self, serving: &mut Serving<S>, alarm: &Waker) -> Result<(), StopReason> {
        let Serving {
            state_machine,
            writer,
            events,
            topics,
            ..
        } = serving;
        let mut next_watch = S::WATCH_INTERVAL.map(|it| Instant::now() + it);
        // All operations that have arrived before this time are applied.
        let mut heard_until = self.started;
        loop {
            writer.flush()?;
            let due = state_machine.next_deadline().map(|due| self.started + due);
            let due = due.map(|due| next_watch.map_or(due, |it| it.min(due)));
            let held_until = writer.held_until();
            let event = match due.is_none() && writer.is_idle() {
                true => match next_event(events, topics, alarm) {
                    Some(event) => coop::cooperative(std::future::ready(event)).await,
                    None => return Ok(()),
                },
                false => tokio::select! {
                    done = writer.complete_next() => {
                        done?;
                        continue;
                    }
                    () = reach(held_until) => {
                        writer.release();
                        continue;
                    }
                    () = reach(due), if writer.has_capacity() => Event::Deadline,
                    Some(Ok(())) = OptionFuture::from(topics.as_mut().map(|it| it.changed())) => {
                        Event::Topics
                    }
                    Some(first) = coop::cooperative(events.next()), if writer.has_capacity() => {
                        Event::Operation(first)
                    }
                },
            };
            if let (Some(watch), Some(interval)) = (&mut next_watch, S::WATCH_INTERVAL) {
                let now = Instant::now();
                let pause = now.saturating_duration_since(std::mem::replace(watch, now + interval));
                if pause >= Self::MIN_PAUSE {
                    state_machine.on_pause(pause);
                }
            }
            match event {
                Event::Deadline if state_machine.is_tick_slow() => {
                    writer.release();
                    Box::pin(self.run_slow(state_machine, Operation::tick(), writer)).await?;
                }
                Event::Deadline => self.apply(writer, |now, effects| {
                    let heard_until = match events.size_hint().0 {
                        0 => now.elapsed,
                        _ => heard_until.saturating_duration_since(self.started),
                    };
                    state_machine.tick_with_backlog(now, heard_until, effects);
                }),
                Event::Topics => self.apply(writer, |now, effects| {
                    state_machine.topics_changed(now, newest_view(topics), effects);
                }),
                Event::Operation(first) => {
                    let queued = std::iter::from_fn(|| events.try_recv().ok());
                    let operations = std::iter::once(first).chain(queued);
                    let operations = operations.inspect(|it| heard_until = it.arrived);
                    if let Some(slow) = self.run_operations(state_machine, operations, writer) {
                        Box::pin(self.run_slow(state_machine, slow, writer)).await?;
                    }
                }
            }
        }
    }

    /// Applies an event that has no caller, such as a timeout.
    fn apply(&self, writer: &mut Writer, event: impl FnOnce(Now, &mut EffectsOf<S>)) {
        let (now, mut effects) = (self.now(), EffectsOf::<S>::default());
        event(now, &mut effects);
        writer.release();
        writer.append::<S>(&effects.records, now.wall);
        self.deliver_when_stored(effects, writer);
    }

    /// Stops at a slow operation, and returns it.
    fn run_operations(
        &self,
        state_machine: &mut S,
        operations: impl Iterator<Item = Operation<S>>,
        writer: &mut Writer,
    ) -> Option<Operation<S>> {
        let now = self.now();
        // A leader without a quorum may have been deposed without knowing it, so its state may be
        // outdated.
        let has_quorum = self.replica.partition.has_quorum();
        for operation in operations.take(Self::MAX_EVENTS_PER_BATCH) {
            if !has_quorum {
                // The caller of a dropped operation receives the error that this node is not the
                // coordinator.
                continue;
            }
            if operation
                .is_slow
                .as_ref()
                .is_some_and(|it| it(state_machine))
            {
                return Some(operation);
            }
            let mut effects = EffectsOf::<S>::default();
            let answer = (operation.apply)(state_machine, now, &mut effects);
            self.store(answer, effects, now, writer);
            if !writer.has_capacity() {
                break;
            }
        }
        None
    }

    /// Lends the state to a blocking thread, while the earlier events are written and answered.
    /// The state is lost if this fails or is cancelled.
    async fn run_slow(
        &self,
        state_machine: &mut S,
        operation: Operation<S>,
        writer: &mut Writer,
    ) -> Result<(), StopReason> {
        let (now, mut lent) = (
            self.now(),
            std::mem::replace(state_machine, (self.create)()),
        );
        let mut running = spawn_blocking(move || {
            let mut effects = EffectsOf::<S>::default();
            let answer = (operation.apply)(&mut lent, now, &mut effects);
            (lent, answer, effects)
        });
        let ended = loop {
            writer.flush()?;
            tokio::select! {
                ended = &mut running => break ended,
                done = writer.complete_next() => done?,
            }
        };
        let (returned, answer, effects) = ended.map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => BrokerError::shutting_down(),
        })?;
        *state_machine = returned;
        self.store(answer, effects, now, writer);
        Ok(())
    }

    fn store(
        &self,
        answer: Option<Completion>,
        effects: EffectsOf<S>,
        now: Now,
        writer: &mut Writer,
    ) {
        if answer.is_some() || !effects.replies.is_empty() {
            writer.release();
        } else if !effects.records.is_empty() {
            writer.hold();
        }
        writer.append::<S>(&effects.records, now.wall);
        // The answer comes first, so that a new member learns that it has joined before it
        // receives its assignment.
        if let Some(answer) = answer {
            writer.when_stored(answer);
        }
        self.deliver_when_stored(effects, writer);
    }

    /// Delivers notifications and replies when all records that were written so far are stored.
    fn deliver_when_stored(&self, effects: EffectsOf<S>, writer: &mut Writer) {
        let Effects {
            notifications,
            replies,
            ..
        } = effects;
        if notifications.is_empty() && replies.is_empty() {
            return;
        }
        let handle = Arc::clone(&self.handle);
        writer.when_stored(Box::new(move |stored| {
            if stored.is_ok() {
                for notification in notifications {
                    handle.notify(notification);
                }
            }
            for (request_id, reply) in replies {
                handle.reply(request_id, stored.clone().map(|()| reply));
            }
        }));
    }

    fn now(&self) -> Now {
        let confirmed = self.clock.confirmed();
        Now {
            elapsed: self.started.elapsed(),
            wall: confirmed.unwrap_or_else(|| self.clock.now()),
            confirmed: confirmed.is_some(),
        }
    }
}

/// The state of a coordinator in one leadership of its replica.
struct Serving<S: StateMachine> {
    /// See [`Leadership::since`].
    epoch: LeaderEpoch,
    state_machine: S,
    writer: Writer,
    events: mpsc::UnboundedReceiver<Operation<S>>,
    topics: Option<Watched<Arc<TopicsView>>>,
}

enum Event<S: StateMachine> {
    Deadline,
    Topics,
    Operation(Operation<S>),
}

/// Returns an event that has arrived. Otherwise, the next one rings `alarm`.
fn next_event<S: StateMachine>(
    events: &mut mpsc::UnboundedReceiver<Operation<S>>,
    topics: &mut Option<Watched<Arc<TopicsView>>>,
    alarm: &Waker,
) -> Option<Event<S>> {
    if topics.as_mut().is_some_and(|it| it.has_changed(alarm)) {
        return Some(Event::Topics);
    }
    match events.poll_next_unpin(&mut Context::from_waker(alarm)) {
        Poll::Ready(operation) => operation.map(Event::Operation),
        Poll::Pending => None,
    }
}

fn newest_view(topics: &mut Option<Watched<Arc<TopicsView>>>) -> Arc<TopicsView> {
    let topics = topics.as_mut();
    topics.map_or_else(Arc::default, |it| Arc::clone(&it.borrow_and_update()))
}

/// Follows the leadership of a replica. An idle coordinator keeps its state, but no task.
struct Coordination<S: StateMachine> {
    runtime: Runtime<S>,
    leadership: Watched<Leadership>,
    needs_barrier: bool,
    serving: Option<Box<Serving<S>>>,
}

impl<S: StateMachine> Coordination<S> {
    /// Returns when the replica does not lead, or has nothing to do.
    async fn serve_while_leading(&mut self, alarm: &Waker) {
        let runtime = &self.runtime;
        loop {
            let now = *self.leadership.borrow_and_update();
            let epoch = match &self.serving {
                Some(serving) => serving.epoch,
                None if now.leader == Some(runtime.node) && now.ready => now.since,
                None => return,
            };
            let serving =
                runtime.serve_epoch((epoch, self.needs_barrier), &mut self.serving, alarm);
            let stopped = tokio::select! {
                // A deposed coordinator must not rest.
                biased;
                _ = self.leadership.wait_for(|now| now.since != epoch || !now.ready) => StopReason::Deposed,
                served = serving => match served {
                    Ok(()) => return,
                    Err(stopped) => stopped,
                },
            };
            if let Some(serving) = self.serving.take().filter(|_| runtime.has_large_state) {
                let state = serving.state_machine;
                drop(spawn_blocking(move || drop(state)));
            }
            runtime.handle.set(State::Inactive);
            let failed = !matches!(stopped, StopReason::Deposed);
            self.needs_barrier = failed
                && !(runtime.handle.reads_with_full_disk
                    && matches!(stopped, StopReason::DiskFull(_)));
            if failed {
                let partition = runtime.replica.partition.key().partition;
                tracing::warn!(topic = runtime.topic, %partition, error = %stopped, "the coordinator stopped and loads its state again");
                runtime.handle.set(State::Loading);
                tokio::time::sleep(Runtime::<S>::RELOAD_BACKOFF).await;
                // The write may have failed because another replica has taken over. The state must
                // therefore not stay `Loading`. In that state, clients retry on this node and do
                // not look for the new coordinator.
                runtime.handle.set(State::Inactive);
            }
        }
    }
}

impl<S: StateMachine> Job for Coordination<S> {
    fn run<'a>(&'a mut self, alarm: &'a Waker) -> BoxFuture<'a, ControlFlow<()>> {
        Box::pin(async move {
            loop {
                self.serve_while_leading(alarm).await;
                if !self.leadership.has_changed(alarm) {
                    return ControlFlow::Continue(());
                }
            }
        })
    }
}

impl<S: StateMachine> Drop for Coordination<S> {
    fn drop(&mut self) {
        self.serving = None;
        self.runtime.handle.set(State::Inactive);
    }
}

/// Never resolves without a deadline.
async fn reach(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
