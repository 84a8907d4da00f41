//! The handle with which the rest of the node uses a coordinator.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::channel::mpsc;
use parking_lot::{Mutex, RwLock};
use quipu_coordinator::{EffectsOf, Now, RequestId, StateMachine};
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::LeaderEpoch;
use quipu_replication::{AppendError, Partition, Watchable};
use tokio::{sync::oneshot, time::Instant};

use super::writer::Completion;

/// A function that applies an event to a coordinator's state. If the caller waits for the records,
/// it returns a `Completion`, which the runtime calls later to answer the caller.
type Apply<S> = Box<dyn FnOnce(&mut S, Now, &mut EffectsOf<S>) -> Option<Completion> + Send>;

/// Returns whether an event would take too long for a thread of the async runtime.
type IsSlow<S> = Box<dyn Fn(&S) -> bool + Send>;

/// An event with a caller.
pub(super) struct Operation<S: StateMachine> {
    pub(super) apply: Apply<S>,
    pub(super) is_slow: Option<IsSlow<S>>,
    pub(super) arrived: Instant,
}

impl<S: StateMachine> Operation<S> {
    pub(super) fn tick() -> Self {
        Self {
            apply: Box::new(|state_machine: &mut S, now, effects| {
                state_machine.tick(now, effects);
                None
            }),
            is_slow: None,
            arrived: Instant::now(),
        }
    }
}

/// The state of a coordinator.
pub(super) enum State<S: StateMachine> {
    /// The local replica does not lead.
    Inactive,
    Loading,
    /// A write has failed. The state is loaded again once the replicas have stored another one.
    Stalled,
    Active(Active<S>),
}

/// The event queue of a running coordinator, with the partition and the epoch in which it leads.
pub(super) struct Active<S: StateMachine> {
    /// Unlike Tokio's channel, this one keeps no block of slots while it is empty.
    pub(super) events: mpsc::UnboundedSender<Operation<S>>,
    pub(super) partition: Partition,
    pub(super) epoch: LeaderEpoch,
}

impl<S: StateMachine> Clone for Active<S> {
    fn clone(&self) -> Self {
        Self {
            events: self.events.clone(),
            partition: self.partition.clone(),
            epoch: self.epoch,
        }
    }
}

/// The part of the node that acts on the notifications of a state machine. It reports results back
/// as events.
pub trait NotificationHandler<N>: Send + Sync {
    /// Receives a notification after the records on which it depends are committed.
    fn notify(&self, notification: N);

    /// Called when the coordinator has stopped. It may start again later.
    fn coordinator_stopped(&self);
}

/// Changes with each notification of a state machine, and when it stops.
impl NotificationHandler<()> for Watchable<()> {
    fn notify(&self, (): ()) {
        self.set(());
    }

    fn coordinator_stopped(&self) {
        self.set(());
    }
}

type ReplySender<R> = oneshot::Sender<Result<R, BrokerError>>;

/// The handle with which the rest of the node uses the coordinator of a partition.
pub struct CoordinatorHandle<S: StateMachine> {
    state: RwLock<State<S>>,
    next_request_id: AtomicU64,
    /// The callers that wait for a delayed reply.
    pending_replies: Mutex<HashMap<RequestId, ReplySender<S::Reply>>>,
    notifications: Arc<dyn NotificationHandler<S::Notification>>,
    pub(super) reads_with_full_disk: bool,
    /// The last write that a full disk has refused, with its time.
    pub(super) refusal: Mutex<Option<(Instant, BrokerError)>>,
}

/// Removes a pending reply when the caller stops waiting.
struct PendingReply<'a, S: StateMachine> {
    handle: &'a CoordinatorHandle<S>,
    request_id: RequestId,
}

impl<S: StateMachine> Drop for PendingReply<'_, S> {
    fn drop(&mut self) {
        self.handle.pending_replies.lock().remove(&self.request_id);
    }
}

impl<S: StateMachine> fmt::Debug for CoordinatorHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CoordinatorHandle").finish_non_exhaustive()
    }
}

impl<S: StateMachine> CoordinatorHandle<S> {
    /// The maximum number of queued events. Further events fail with [`Reason::Overloaded`].
    const MAX_QUEUED_EVENTS: usize = 4096;
    /// The time limit for a slow quorum to confirm the leadership of this node before a read.
    const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
    const REFUSAL_LIFETIME: Duration = Duration::from_secs(2);

    pub fn new(notifications: Arc<dyn NotificationHandler<S::Notification>>) -> Self {
        Self {
            state: RwLock::new(State::Inactive),
            next_request_id: AtomicU64::new(0),
            pending_replies: Mutex::default(),
            notifications,
            reads_with_full_disk: false,
            refusal: Mutex::default(),
        }
    }

    /// Lets the coordinator serve again at once after a full disk has refused a write. Its state
    /// machine must write only for callers, and they must use [`Self::check_space`].
    #[must_use]
    pub fn reading_with_full_disk(self) -> Self {
        Self {
            reads_with_full_disk: true,
            ..self
        }
    }

    /// Checks that a write is worth an attempt. Each failed one makes the state load again.
    ///
    /// # Errors
    /// Returns the error of a write that a full disk has just refused.
    pub fn check_space(&self) -> Result<(), BrokerError> {
        match &*self.refusal.lock() {
            Some((at, error)) if at.elapsed() < Self::REFUSAL_LIFETIME => Err(error.clone()),
            _ => Ok(()),
        }
    }

    pub(super) fn set(&self, state: State<S>) {
        let serves = matches!(state, State::Active(_));
        *self.state.write() = state;
        if !serves {
            self.notifications.coordinator_stopped();
            self.pending_replies.lock().clear();
        }
    }

    /// Calls `action` if the coordinator is active. The coordinator does not stop before `action`
    /// returns.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator.
    pub fn while_active<T>(&self, action: impl FnOnce() -> T) -> Result<T, BrokerError> {
        match &*self.state.read() {
            State::Active(_) => Ok(action()),
            State::Loading => Err(loading_error()),
            State::Stalled => Err(stalled_error()),
            State::Inactive => Err(not_coordinator_error()),
        }
    }

    /// Enqueues an event at once. The future returns its result after all records on which the
    /// result depends are stored.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator, is overloaded, or could not store the
    /// records.
    pub fn call<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        self.call_with(None, event)
    }

    fn call_with<T: Send + 'static>(
        &self,
        is_slow: Option<IsSlow<S>>,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, BrokerError>> {
        let (sender, receiver) = oneshot::channel();
        let enqueued = self.enqueue(
            is_slow,
            Box::new(move |state_machine, now, effects| {
                let answer = event(state_machine, now, effects);
                // The caller may have stopped waiting.
                Some(Box::new(move |stored| {
                    drop(sender.send(stored.map(|()| answer)))
                }))
            }),
        );
        async {
            enqueued?;
            // If the operation was dropped, it is unknown whether its records are stored.
            receiver.await.unwrap_or_else(|_| {
                Err(BrokerError {
                    outcome: Outcome::Indefinite,
                    ..not_coordinator_error()
                })
            })
        }
    }

    /// Applies an event and returns its result before it is stored. The result must not reach a
    /// client. The records wait a moment for the next event, so that both share a sync.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator or is overloaded.
    pub async fn call_unstored<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let (sender, receiver) = oneshot::channel();
        self.enqueue(
            None,
            Box::new(move |state_machine, now, effects| {
                drop(sender.send(event(state_machine, now, effects)));
                None
            }),
        )?;
        receiver.await.map_err(|_| not_coordinator_error())
    }

    fn enqueue(&self, is_slow: Option<IsSlow<S>>, apply: Apply<S>) -> Result<(), BrokerError> {
        let events = self.active()?.events;
        if events.len() >= Self::MAX_QUEUED_EVENTS {
            return Err(BrokerError::new(
                Reason::Overloaded,
                "the coordinator has too many requests waiting: retry shortly",
            ));
        }
        let sent = events.unbounded_send(Operation {
            apply,
            is_slow,
            arrived: Instant::now(),
        });
        sent.map_err(|_| not_coordinator_error())
    }

    pub(super) fn notify(&self, notification: S::Notification) {
        self.notifications.notify(notification);
    }

    fn active(&self) -> Result<Active<S>, BrokerError> {
        match &*self.state.read() {
            State::Inactive => Err(not_coordinator_error()),
            State::Loading => Err(loading_error()),
            State::Stalled => Err(stalled_error()),
            State::Active(active) => Ok(active.clone()),
        }
    }

    /// Reads the state of the coordinator and confirms that it is current. A coordinator that was
    /// deposed without knowing it could return outdated state. For example, it could miss a
    /// committed offset, and the consumer would then start over.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`CoordinatorHandle::call`], and if no quorum confirms
    /// the leadership of this node.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        self.confirmed(async { self.call(|state_machine, _, _| read(state_machine)).await })
            .await
    }

    /// Runs an operation on the coordinator, and confirms that the state was current.
    ///
    /// # Errors
    /// Returns the error of the operation, or an error if no quorum confirms the leadership.
    pub async fn confirmed<T>(
        &self,
        operation: impl Future<Output = Result<T, BrokerError>>,
    ) -> Result<T, BrokerError> {
        let Active {
            partition, epoch, ..
        } = self.active()?;
        let seen = operation.await?;
        // The confirmation comes last: it proves that this node still led in the same epoch when
        // the state was read.
        Self::confirm(&partition, epoch).await?;
        Ok(seen)
    }

    async fn confirm(partition: &Partition, epoch: LeaderEpoch) -> Result<(), BrokerError> {
        let confirming = partition.confirm_leadership(epoch, Self::CONFIRMATION_TIMEOUT);
        // librdkafka does not ask again if a coordinator that has not moved says "not here".
        confirming.await.map_err(|_| match partition.has_quorum() {
            true => BrokerError::new(
                Reason::CoordinatorLoading,
                "the other nodes have not confirmed this coordinator yet: retry shortly",
            ),
            false => not_coordinator_error(),
        })
    }

    /// Like [`CoordinatorHandle::call`]. If the event writes nothing, a quorum confirms that the
    /// state was current. A write proves that by itself.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`CoordinatorHandle::read`].
    pub async fn call_confirmed<T: Send + 'static>(
        &self,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let Active {
            partition, epoch, ..
        } = self.active()?;
        let calling = self.call(|state_machine, now, effects| {
            (
                event(state_machine, now, effects),
                effects.records.is_empty(),
            )
        });
        let (result, is_read) = calling.await?;
        if is_read {
            Self::confirm(&partition, epoch).await?;
        }
        Ok(result)
    }

    /// Like [`CoordinatorHandle::call`]. If `is_slow` holds when its turn comes, the event runs on
    /// a blocking thread, and later events wait for it. The event also returns whether a quorum
    /// must confirm that the state was current.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`CoordinatorHandle::read`].
    pub async fn call_maybe_slow<T: Send + 'static>(
        &self,
        is_slow: impl Fn(&S) -> bool + Send + 'static,
        event: impl FnOnce(&mut S, Now, &mut EffectsOf<S>) -> (T, bool) + Send + 'static,
    ) -> Result<T, BrokerError> {
        let Active {
            partition, epoch, ..
        } = self.active()?;
        let (result, is_read) = self.call_with(Some(Box::new(is_slow)), event).await?;
        if is_read {
            Self::confirm(&partition, epoch).await?;
        }
        Ok(result)
    }

    /// Applies an event and waits for its reply, which may be delayed.
    ///
    /// # Errors
    /// Returns an error in the same cases as [`CoordinatorHandle::call`], and if the coordinator
    /// stops before it replies.
    pub async fn request(
        &self,
        event: impl FnOnce(&mut S, RequestId, Now, &mut EffectsOf<S>) + Send + 'static,
    ) -> Result<S::Reply, BrokerError> {
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        self.pending_replies.lock().insert(request_id, sender);
        let _pending_reply = PendingReply {
            handle: self,
            request_id,
        };
        let asking = self.call(move |state_machine, now, effects| {
            event(state_machine, request_id, now, effects);
        });
        asking.await?;
        receiver
            .await
            .unwrap_or_else(|_| Err(not_coordinator_error()))
    }

    pub(super) fn reply(&self, request_id: RequestId, reply: Result<S::Reply, BrokerError>) {
        if let Some(sender) = self.pending_replies.lock().remove(&request_id) {
            // The caller may have stopped waiting.
            drop(sender.send(reply));
        }
    }

    /// Returns whether the state is being loaded.
    pub(crate) fn is_loading(&self) -> bool {
        matches!(*self.state.read(), State::Loading | State::Stalled)
    }
}

pub(crate) fn not_coordinator_error() -> BrokerError {
    BrokerError::new(
        Reason::NotCoordinator,
        "this node is not the coordinator: find the current coordinator, or retry shortly",
    )
}

fn stalled_error() -> BrokerError {
    BrokerError::new(
        Reason::CoordinatorLoading,
        "the coordinator waits until a majority of its replicas can store a write: retry shortly, \
         and look for full or slow disks in `quipu cluster status`",
    )
}

fn loading_error() -> BrokerError {
    BrokerError::new(
        Reason::CoordinatorLoading,
        "the coordinator is still loading its state: retry shortly",
    )
}

/// Returns the error for the callers whose write has failed.
pub(super) fn write_error(error: &AppendError) -> BrokerError {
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
