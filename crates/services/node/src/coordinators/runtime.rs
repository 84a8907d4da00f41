//! Runs the coordinator of a partition. While the local replica leads, the runtime loads the state
//! of the partition and serves it.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, channel::mpsc, future::OptionFuture};
use quipu_coordinator::{
    DecodeError, Effects, EffectsOf, Now, StateMachine, StoredRecord, TopicsView,
};
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{
    LeaderEpoch, NodeId,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_replication::{AppendError, Partition};
use quipu_storage::{ReadError, ReserveError, io::Clock};
use tokio::{sync::watch, task::coop, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    handle::{Active, CoordinatorHandle, Operation, State, not_coordinator_error},
    writer::Writer,
};
use crate::partitions::RunningReplica;

/// The reason why a coordinator could not load its state or stopped.
#[derive(Debug, thiserror::Error)]
enum StopReason {
    /// The replica is no longer the leader, or leads in another epoch.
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
    partition: Partition,
    /// Cancelled when the replica stops.
    stopped: CancellationToken,
    clock: Arc<dyn Clock>,
    create: Box<dyn Fn() -> S + Send + Sync>,
    handle: Arc<CoordinatorHandle<S>>,
    topics: Option<watch::Receiver<Arc<TopicsView>>>,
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
            partition: replica.partition.clone(),
            stopped: replica.stopped.clone(),
            clock,
            create: Box::new(create),
            handle: Arc::clone(handle),
            topics: None,
            started: Instant::now(),
        }
    }

    /// Sets the topics that the state machine sees. By default, it sees none.
    #[must_use]
    pub fn with_topics(self, topics: watch::Receiver<Arc<TopicsView>>) -> Self {
        let topics = Some(topics);
        Self { topics, ..self }
    }

    /// Starts a task that runs until the replica stops.
    pub fn spawn(self) {
        let owner = self.partition.tasks().clone();
        owner.spawn(self.topic, Box::pin(self.run()));
    }

    async fn run(self) {
        tokio::select! {
            () = self.stopped.cancelled() => {}
            () = self.follow_leadership() => {}
        }
        self.handle.set(State::Inactive);
    }

    async fn follow_leadership(&self) {
        let mut leadership = self.partition.leadership();
        let mut needs_barrier = false;
        loop {
            let leads = leadership
                .wait_for(|now| now.leader == Some(self.node) && now.ready)
                .await;
            let Ok(epoch) = leads.map(|now| now.epoch) else {
                return;
            };
            self.handle.set(State::Loading);
            let stopped = tokio::select! {
                // The box keeps the task of a follower small.
                stopped = Box::pin(self.serve_epoch(epoch, needs_barrier)) => stopped,
                _ = leadership.wait_for(|now| now.epoch != epoch || !now.ready) => StopReason::Deposed,
            };
            self.handle.set(State::Inactive);
            let failed = !matches!(stopped, StopReason::Deposed);
            needs_barrier = failed
                && !(self.handle.reads_with_full_disk
                    && matches!(stopped, StopReason::DiskFull(_)));
            if failed {
                tracing::warn!(topic = self.topic, partition = %self.partition.key().partition, error = %stopped, "the coordinator stopped and loads its state again");
                self.handle.set(State::Loading);
                tokio::time::sleep(Self::RELOAD_BACKOFF).await;
                // The write may have failed because another replica has taken over. The state must
                // therefore not stay `Loading`. In that state, clients retry on this node and do
                // not look for the new coordinator.
                self.handle.set(State::Inactive);
            }
        }
    }

    /// Loads the state and serves it during one epoch.
    async fn serve_epoch(&self, epoch: LeaderEpoch, needs_barrier: bool) -> StopReason {
        if needs_barrier && let Err(stopped) = Box::pin(self.append_barrier(epoch)).await {
            return stopped;
        }
        let state_machine = match Box::pin(self.load()).await {
            Ok(state_machine) => state_machine,
            Err(stopped) => return stopped,
        };
        let mut writer = Writer::new(self.partition.clone(), epoch);
        let stopped = self.serve(state_machine, epoch, &mut writer).await;
        let error = match stopped {
            Ok(never) => match never {},
            Err(StopReason::Write(error)) => {
                let reason = write_error(&error);
                let stopped = match error {
                    AppendError::Reserve(full @ ReserveError::DiskFull { .. }) => {
                        let error = BrokerError::from(full);
                        *self.handle.refusal.lock() = Some((Instant::now(), error.clone()));
                        StopReason::DiskFull(error)
                    }
                    error => StopReason::Write(error),
                };
                writer.fail(&reason);
                return stopped;
            }
            Err(stopped) => stopped,
        };
        writer.fail(&not_coordinator_error());
        error
    }

    /// Appends an empty record and waits until it is committed. Earlier writes with an unknown
    /// result are then either committed too or lost permanently.
    async fn append_barrier(&self, epoch: LeaderEpoch) -> Result<(), StopReason> {
        let mut nothing = BatchBuilder::new(Compression::None);
        nothing.append(self.clock.now(), Some(b""), None, &[]);
        let batch = nothing.build().map_err(BrokerError::from)?;
        let appending = self
            .partition
            .append_in_epoch(epoch, batch, Self::BARRIER_TIMEOUT);
        appending.await?;
        Ok(())
    }

    /// Loads the state by replaying the committed records.
    async fn load(&self) -> Result<S, StopReason> {
        let key = || self.partition.key().to_string();
        let mut state_machine = (self.create)();
        let end = *self.partition.high_watermark().borrow();
        let mut next = self.partition.start_offset();
        while next < end {
            let read = self.partition.read(next, Self::MAX_READ_BYTES).await?;
            for batch in split_batches(read.bytes) {
                let batch = batch.map_err(|error| StopReason::Batch(key(), error))?;
                let records = batch
                    .records()
                    .map_err(|error| StopReason::Batch(key(), error))?;
                for record in records {
                    let record = record.map_err(|error| StopReason::Batch(key(), error))?;
                    let stored = S::Record::decode(record.key.as_deref(), record.value.as_deref())
                        .map_err(|error| StopReason::Record(key(), error))?;
                    if let Some(stored) = stored {
                        state_machine.replay_from(record.timestamp, stored);
                    }
                }
            }
            next = read.next_offset;
            // Lets other tasks run while a large partition is loaded.
            tokio::task::yield_now().await;
        }
        Ok(state_machine)
    }

    async fn serve(
        &self,
        mut state_machine: S,
        epoch: LeaderEpoch,
        writer: &mut Writer,
    ) -> Result<std::convert::Infallible, StopReason> {
        let (sender, mut events) = mpsc::unbounded();
        self.handle.set(State::Active(Active {
            events: sender,
            partition: self.partition.clone(),
            epoch,
        }));
        let mut topics = self.topics.clone();
        let view = |topics: &mut Option<watch::Receiver<Arc<TopicsView>>>| {
            let topics = topics.as_mut();
            topics.map_or_else(Arc::default, |it| Arc::clone(&it.borrow_and_update()))
        };
        let first = view(&mut topics);
        self.apply(writer, |now, effects| {
            state_machine.on_loaded(now, first, effects);
        });
        loop {
            writer.flush()?;
            let due = state_machine.next_deadline().map(|due| self.started + due);
            let held_until = writer.held_until();
            tokio::select! {
                done = writer.complete_next() => done?,
                () = reach(held_until) => writer.release(),
                () = reach(due), if writer.has_capacity() => {
                    self.apply(writer, |now, effects| state_machine.tick(now, effects));
                }
                Some(Ok(())) = OptionFuture::from(topics.as_mut().map(|it| it.changed())) => {
                    let view = view(&mut topics);
                    self.apply(writer, |now, effects| {
                        state_machine.topics_changed(now, view, effects);
                    });
                }
                Some(first) = coop::cooperative(events.next()), if writer.has_capacity() => {
                    let queued = std::iter::from_fn(|| events.try_recv().ok());
                    let operations = std::iter::once(first).chain(queued);
                    self.run_operations(&mut state_machine, operations, writer);
                }
            }
        }
    }

    /// Applies an event that has no caller, such as a timeout.
    fn apply(&self, writer: &mut Writer, event: impl FnOnce(Now, &mut EffectsOf<S>)) {
        let (now, mut effects) = (self.now(), EffectsOf::<S>::default());
        event(now, &mut effects);
        writer.release();
        writer.append(&effects.records, now.wall);
        self.deliver_when_stored(effects, writer);
    }

    fn run_operations(
        &self,
        state_machine: &mut S,
        operations: impl Iterator<Item = Operation<S>>,
        writer: &mut Writer,
    ) {
        let now = self.now();
        // A leader without a quorum may have been deposed without knowing it, so its state may be
        // outdated.
        let has_quorum = self.partition.has_quorum();
        for operation in operations.take(Self::MAX_EVENTS_PER_BATCH) {
            if !has_quorum {
                // The caller of a dropped operation receives the error that this node is not the
                // coordinator.
                continue;
            }
            let mut effects = EffectsOf::<S>::default();
            let answer = operation(state_machine, now, &mut effects);
            if answer.is_some() || !effects.replies.is_empty() {
                writer.release();
            } else if !effects.records.is_empty() {
                writer.hold();
            }
            writer.append(&effects.records, now.wall);
            // The answer comes first, so that a new member learns that it has joined before it
            // receives its assignment.
            if let Some(answer) = answer {
                writer.when_stored(answer);
            }
            self.deliver_when_stored(effects, writer);
            if !writer.has_capacity() {
                return;
            }
        }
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

/// Never resolves without a deadline.
async fn reach(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

fn write_error(error: &AppendError) -> BrokerError {
    let outcome = match error.is_definite() {
        true => Outcome::Definite,
        false => Outcome::Indefinite,
    };
    match error {
        AppendError::NotLeader { .. } | AppendError::LeadershipLost { .. } => BrokerError {
            outcome,
            ..not_coordinator_error()
        },
        error => BrokerError {
            outcome,
            ..BrokerError::new(
                Reason::CoordinatorLoading,
                format!("{error}: retry shortly"),
            )
        },
    }
}
