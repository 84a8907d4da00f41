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
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::popped::Popped;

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

    pub(crate) fn may_start(&self, step: &Step) -> bool {
        self.must_finish || !(self.has_given_up() || step.takes() && self.left.is_cancelled())
    }

    /// Returns whether a step may not have run because the client has left.
    pub fn has_given_up(&self) -> bool {
        self.has_given_up.load(Relaxed)
    }

    /// Stops the later commands of the connection, which may depend on one that did not run.
    pub(crate) fn give_up(&self) {
        self.has_given_up.store(true, Relaxed);
    }

    /// Resolves when a request that starts now must not go on.
    pub(crate) async fn abandons(&self, steps: &[Step]) {
        if self.must_finish {
            return pending().await;
        }
        let deadline = Instant::now() + UNAWAITED_TIMEOUT;
        self.left.cancelled().await;
        if !steps.iter().any(Step::takes) {
            // The client's repetition can duplicate such a job, but its failure would lose the job.
            if self.due_jobs().is_some_and(DueJobs::awaits_push)
                || steps.iter().any(Step::stores_taken_job)
            {
                return pending().await;
            }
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

#[cfg(test)]
mod tests {
    use quipu_coordinator::Now;
    use quipu_keyspace::{Command, Error, Host, Keyspace, Origin, Request};
    use quipu_model::TimestampMs;
    use tokio::time::timeout;

    use super::*;

    struct Anyone;

    impl Host for Anyone {
        fn check(&self, _: Need<'_>) -> Result<(), Error> {
            Ok(())
        }

        fn may(&self, _: Need<'_>) -> bool {
            true
        }

        fn is_stream(&self, _: &[u8]) -> bool {
            false
        }

        fn subscribers(&self, _: &[u8]) -> usize {
            0
        }
    }

    fn step(line: &'static str) -> Step {
        Step::Command(Command::new(0, line.split(' ').map(Into::into).collect()).unwrap())
    }

    /// Runs the commands. The client then leaves during `next`.
    async fn is_abandoned(lines: &[&'static str], next: &'static str) -> bool {
        let request = Request {
            origin: Origin::Numbered {
                session: 1,
                number: 1,
                confirmed_below: 1,
                is_repeat: false,
            },
            steps: lines.iter().copied().map(step).collect(),
            is_worker: false,
            due: DueJobs::default(),
        };
        let now = Now {
            elapsed: Duration::ZERO,
            wall: TimestampMs::new(0),
            confirmed: true,
        };
        let mut keyspace = Keyspace::new(1 << 20, 0);
        let client = KeyClient::new(CancellationToken::new());
        client.observe(&keyspace.execute(&request, &Anyone, now, &mut Default::default()));
        client.left.cancel();
        let next = [step(next)];
        timeout(Duration::from_secs(60), client.abandons(&next))
            .await
            .is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn push_of_a_due_job_outlasts_its_client() {
        let (add, push) = ("zadd schedule 1 job", "lpush q job");
        let take = "eval redis.call('zrem','schedule','job') 0";
        assert!(!is_abandoned(&[add, take], push).await);
        assert!(is_abandoned(&[add, take], "rpop q").await);
        assert!(is_abandoned(&[add, take, push], push).await);
        assert!(is_abandoned(&[add, "zrem schedule job"], push).await);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_and_returned_jobs_outlast_their_client() {
        for (write, holds_job) in [
            ("zadd retry 1 job", true),
            ("zadd shop:dead 1 job", true),
            ("rpush queue:mail job", true),
            ("rpush shop:queue:mail:eu job", true),
            ("zadd schedule 1 job", false),
            ("lpush queue:mail job", false),
            ("rpush queue job", false),
            ("set retry 1", false),
        ] {
            assert_ne!(is_abandoned(&["get a"], write).await, holds_job, "{write}");
        }
    }
}
