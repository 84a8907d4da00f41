//! The client for which commands run: its rights, and whether it still waits.

use std::{
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_keyspace::{Command, DueJobs, Need, Outcome, Step};
use quipu_metadata::BrokerError;
use quipu_proto::peer::v1::KeyspaceUser;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// A client may close its connection without waiting for the reply to a write. After this time, it
/// has more likely given up, and sends the write again.
const UNAWAITED_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after a pop in which a connection may use the memory that is reserved for workers.
const WORKER_TIMEOUT: Duration = Duration::from_secs(300);

/// The rights of a client. The leader needs them, because scripts compute their keys.
pub trait KeyUser: Send + Sync {
    /// Authorizes a command.
    ///
    /// # Errors
    /// Returns an error if the client lacks the right. The audit log gets an entry.
    fn check(&self, need: Need<'_>) -> Result<(), BrokerError>;

    /// Like [`KeyUser::check`], without the audit log.
    fn may(&self, need: Need<'_>) -> bool;

    fn identity(&self) -> KeyspaceUser;
}

/// Finds the rights of the clients of other nodes.
pub trait KeyUsers: Debug + Send + Sync {
    /// Returns `None` if the identity is malformed.
    fn find(&self, identity: &KeyspaceUser) -> Option<Arc<dyn KeyUser>>;
}

/// `None` has all rights.
pub(crate) type User = Option<Arc<dyn KeyUser>>;

pub(crate) fn writes(step: &Step) -> bool {
    step.commands().iter().any(|it| it.spec().writes())
}

/// Returns whether a step can take a job from its queue.
pub(crate) fn takes(step: &Step) -> bool {
    let mut specs = step.commands().iter().map(Command::spec);
    specs.any(|it| {
        it.pops() || it.blocks() || matches!(it.name, "eval" | "evalsha" | "lmove" | "rpoplpush")
    })
}

/// What the keyspace knows about a connection.
#[derive(Debug)]
pub struct KeyClient {
    left: CancellationToken,
    ending: CancellationToken,
    has_given_up: AtomicBool,
    last_pop: Mutex<Option<(Instant, DueJobs)>>,
}

impl KeyClient {
    /// The caller cancels `left` when the client has closed the connection.
    pub fn new(left: CancellationToken) -> Self {
        Self {
            ending: left.child_token(),
            left,
            has_given_up: AtomicBool::new(false),
            last_pop: Mutex::default(),
        }
    }

    /// Returns a token that ends blocking pops. Unlike `left`, it lets a begun pop be answered.
    pub fn ending(&self) -> &CancellationToken {
        &self.ending
    }

    pub(crate) fn may_start(&self, step: &Step) -> bool {
        !(self.has_given_up.load(Relaxed) || takes(step) && self.left.is_cancelled())
    }

    /// Stops the later commands of the connection, which may depend on one that did not run.
    pub(crate) fn give_up(&self) {
        self.has_given_up.store(true, Relaxed);
    }

    /// Resolves when a request that starts now must not go on.
    pub(crate) async fn abandons(&self, steps: &[Step]) {
        let deadline = Instant::now() + UNAWAITED_TIMEOUT;
        self.left.cancelled().await;
        if !steps.iter().any(takes) {
            sleep_until(deadline).await;
        }
        self.give_up();
    }

    /// Returns `None` unless the connection is that of a worker.
    pub(crate) fn due_jobs(&self) -> Option<DueJobs> {
        let (time, due) = (*self.last_pop.lock())?;
        (time.elapsed() < WORKER_TIMEOUT).then_some(due)
    }

    pub(crate) fn observe(&self, outcome: &Outcome) {
        let mut last_pop = self.last_pop.lock();
        let time = match outcome.has_taken {
            true => Some(Instant::now()),
            false => last_pop.map(|(time, _)| time),
        };
        *last_pop = time.map(|time| (time, outcome.due));
    }
}
