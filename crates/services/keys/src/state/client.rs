//! The client for which commands run: its rights, and whether it still waits.

use std::{
    collections::VecDeque,
    fmt::Debug,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_keyspace::{DueJobs, Need, Outcome, Step};
use quipu_metadata::BrokerError;
use quipu_proto::peer::v1::KeyspaceUser;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::popped::Popped;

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

/// What the keyspace knows about a connection.
#[derive(Debug)]
pub struct KeyClient {
    left: CancellationToken,
    ending: CancellationToken,
    has_given_up: AtomicBool,
    /// Set during a transaction with several steps. It must not end halfway if its client leaves.
    pub must_finish: bool,
    last_pop: Mutex<Option<(Instant, DueJobs)>>,
    pub(crate) popped: Mutex<VecDeque<Popped>>,
}

impl KeyClient {
    /// The caller cancels `left` when the client has closed the connection.
    pub fn new(left: CancellationToken) -> Self {
        Self {
            ending: left.child_token(),
            left,
            has_given_up: AtomicBool::new(false),
            must_finish: false,
            last_pop: Mutex::default(),
            popped: Mutex::default(),
        }
    }

    /// Returns a token that ends blocking pops. Unlike `left`, it lets a begun pop be answered.
    pub fn ending(&self) -> &CancellationToken {
        &self.ending
    }

    /// Takes the next pop, if it is among the first `steps` of its call. The caller keeps it until
    /// the reply is sent, or gives it back.
    pub fn take_popped(&mut self, steps: usize) -> Option<Popped> {
        self.popped.get_mut().pop_front_if(|it| it.index < steps)
    }

    /// A pop for a client that has left would only have to be undone.
    pub(crate) fn may_start(&self, step: &Step) -> bool {
        self.must_finish || !(step.can_be_undone() && self.left.is_cancelled())
    }

    /// Returns whether a write has failed after the client had left.
    pub fn has_given_up(&self) -> bool {
        self.has_given_up.load(Relaxed)
    }

    /// Notes that steps have failed. A client that has left cannot react, and its later commands
    /// can depend on them.
    pub(crate) fn fail(&self, steps: &[Step]) {
        let is_needed = |it: &Step| it.writes() && !it.can_be_undone();
        if self.left.is_cancelled() && steps.iter().any(is_needed) {
            self.has_given_up.store(true, Relaxed);
        }
    }

    /// Resolves when a request that starts now must not go on.
    pub(crate) async fn abandons(&self, steps: &[Step]) {
        match !self.must_finish && steps.iter().all(Step::can_be_undone) {
            true => self.left.cancelled().await,
            false => pending().await,
        }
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

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quipu_keyspace::Command;

    use super::*;

    fn step(line: &'static str) -> Step {
        Step::Command(Command::new(0, line.split(' ').map(Into::into).collect()).unwrap())
    }

    #[test]
    fn only_the_pops_of_a_client_that_has_left_stop() {
        let client = KeyClient::new(CancellationToken::new());
        client.left.cancel();
        for (line, runs) in [("rpop q", false), ("lpush q a", true), ("eval a 0", true)] {
            let steps = [step(line)];
            assert_eq!(client.may_start(&steps[0]), runs, "{line}");
            assert_eq!(client.abandons(&steps).now_or_never().is_none(), runs);
        }
        let mixed = [step("rpop q"), step("lpush q a")];
        assert!(client.abandons(&mixed).now_or_never().is_none());
        client.fail(&mixed[..1]);
        assert!(!client.has_given_up());
        client.fail(&mixed);
        assert!(client.has_given_up());
    }
}
