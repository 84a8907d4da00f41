//! A batch that was proposed and whose result is not known yet.

use std::sync::Arc;

use parking_lot::Mutex;
use quipu_model::{NodeId, Offset, ProducerId};
use tokio::sync::oneshot;

use crate::runtime::Hold;

/// The reason why a proposed batch was not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalFailure {
    /// The batch never reached the log: this replica is not the leader, or not in the term in which
    /// the sequence of the batch was checked.
    Refused { leader: Option<NodeId> },
    /// The batch was appended here, but another leader took over. The batch may be in the log.
    Superseded,
    /// The replica stopped while the batch was in flight.
    Stopped,
}

pub(crate) type ProposalResult = Result<Offset, ProposalFailure>;

/// A proposed batch. It is shared by the callers that wait for it, the log store that appends it,
/// and the code that reports its commit.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    state: Mutex<State>,
    /// The only offset at which the batch may enter the log.
    required_base: Option<Offset>,
}

#[derive(Debug, Default)]
struct State {
    /// The producer and the sequencer's number for the batch, if the producer is idempotent.
    sequencer_entry: Option<(ProducerId, u64)>,
    base: Option<Offset>,
    cancelled: Option<ProposalFailure>,
    outcome: Option<ProposalResult>,
    waiters: Vec<Waiter>,
    /// Set while the batch is in the queue of Raft.
    hold: Option<Hold>,
}

#[derive(Debug)]
struct Waiter {
    /// Whether to notify the waiter as soon as the leader has appended the batch.
    notify_on_append: bool,
    tx: oneshot::Sender<ProposalResult>,
}

impl PendingAppend {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            required_base: None,
        })
    }

    /// Like [`Self::new`] for a batch that counts as cancelled unless the log ends at `base`.
    pub(crate) fn at(base: Offset) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            required_base: Some(base),
        })
    }

    pub(crate) fn set_sequencer_entry(&self, producer: ProducerId, number: u64) {
        self.state.lock().sequencer_entry = Some((producer, number));
    }

    pub(crate) fn sequencer_entry(&self) -> Option<(ProducerId, u64)> {
        self.state.lock().sequencer_entry
    }

    /// Returns a receiver for the outcome. With `notify_on_append`, it already resolves when the
    /// leader has appended the batch.
    pub(crate) fn wait(&self, notify_on_append: bool) -> oneshot::Receiver<ProposalResult> {
        let (tx, rx) = oneshot::channel();
        let mut state = self.state.lock();
        let known = match state.outcome {
            None if notify_on_append => state.base.map(Ok),
            outcome => outcome,
        };
        match known {
            Some(outcome) => send_outcome(tx, outcome),
            None => state.waiters.push(Waiter {
                notify_on_append,
                tx,
            }),
        }
        rx
    }

    /// Cancels the batch, unless it was already appended.
    pub(crate) fn cancel(&self, failure: ProposalFailure) {
        let mut state = self.state.lock();
        if state.base.is_none() && state.cancelled.is_none() {
            state.cancelled = Some(failure);
        }
    }

    /// Keeps `hold` until the batch reaches the log, or fails.
    pub(crate) fn enter_queue(&self, hold: Hold) {
        self.state.lock().hold = Some(hold);
    }

    /// Sets the offset at which the leader is about to append the batch, which can then no longer
    /// be cancelled. Returns `false` if it was cancelled. A blank entry then replaces it.
    pub(crate) fn enter_log(&self, base: Offset) -> bool {
        let mut state = self.state.lock();
        assert!(
            state.base.is_none(),
            "the batch at {:?} enters the log again at {base}",
            state.base
        );
        state.hold = None;
        let fits = self.required_base.is_none_or(|it| it == base);
        state.base = (fits && state.cancelled.is_none()).then_some(base);
        state.base.is_some()
    }

    /// Notifies the waiters for which the leader's own append is sufficient.
    pub(crate) fn appended(&self) {
        let mut state = self.state.lock();
        let Some(base) = state.base else { return };
        let enough = state
            .waiters
            .extract_if(.., |it| it.notify_on_append)
            .collect();
        drop(state);
        notify(enough, Ok(base));
    }

    /// Sets the outcome: committed if the batch was appended and `failure` is `None`, otherwise
    /// failed. Returns the outcome on the first call, and `None` on later ones.
    pub(crate) fn settle(&self, failure: Option<ProposalFailure>) -> Option<ProposalResult> {
        let mut state = self.state.lock();
        state.hold = None;
        if state.outcome.is_some() {
            return None;
        }
        let outcome = match (state.base, failure) {
            (Some(base), None) => Ok(base),
            // The proposal was refused after the batch had been appended. The batch may still be in
            // the log.
            (Some(_), Some(ProposalFailure::Refused { .. })) => Err(ProposalFailure::Superseded),
            (Some(_), Some(failure)) => Err(failure),
            (None, failure) => Err(state
                .cancelled
                .or(failure)
                .unwrap_or(ProposalFailure::Refused { leader: None })),
        };
        state.outcome = Some(outcome);
        Some(outcome)
    }

    /// Sends the outcome to all waiters.
    pub(crate) fn notify_waiters(&self) {
        let mut state = self.state.lock();
        let Some(outcome) = state.outcome else { return };
        let waiters = std::mem::take(&mut state.waiters);
        drop(state);
        notify(waiters, outcome);
    }
}

fn notify(waiters: Vec<Waiter>, outcome: ProposalResult) {
    for waiter in waiters {
        send_outcome(waiter.tx, outcome);
    }
}

fn send_outcome(tx: oneshot::Sender<ProposalResult>, outcome: ProposalResult) {
    // The waiter may have been dropped.
    let _ = tx.send(outcome);
}
