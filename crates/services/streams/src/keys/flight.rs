//! Brings a request to the leader once, and returns the jobs that no client has received.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quipu_keyspace::{DueJobs, Outcome, Reply, Request, Step};
use quipu_metadata::{BrokerError, Outcome::Definite};
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply};
use quipu_proto::peer::v1::{ExecuteCommands, StreamCall, stream_call::Operation};
use tokio::time::Instant;

use crate::{
    key_state::{
        client::{User, takes, writes},
        numbers::repeated,
    },
    operations::unknown_operation,
    peer::{TIMEOUT, exchange},
    streams::{KEYS, Streams},
};

/// It is below the time for which the leader keeps the replies of a silent node.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(300);

/// A numbered request. If it is dropped while a pop is in doubt, a task settles that pop.
pub(super) struct Flight<'a> {
    streams: &'a Arc<Streams>,
    request: Arc<Request>,
    user: User,
    /// Whether an attempt may have reached a leader, and the outcome is unknown.
    is_in_doubt: AtomicBool,
}

impl<'a> Flight<'a> {
    pub(super) fn new(
        streams: &'a Arc<Streams>,
        steps: Vec<Step>,
        user: User,
        worker: Option<DueJobs>,
    ) -> Self {
        let request = Request {
            origin: streams.keys.numbers.take(),
            steps,
            is_worker: worker.is_some(),
            due: worker.unwrap_or_default(),
        };
        Self::of(streams, request, user)
    }

    fn of(streams: &'a Arc<Streams>, request: Request, user: User) -> Self {
        Self {
            streams,
            request: Arc::new(request),
            user,
            is_in_doubt: AtomicBool::new(false),
        }
    }

    pub(super) fn steps(&self) -> &[Step] {
        &self.request.steps
    }

    pub(super) async fn land(&self) -> Result<Outcome, BrokerError> {
        let deadline = Instant::now() + TIMEOUT;
        let result = self.streams.node.on_leader(KEYS, self, deadline).await;
        if result
            .as_ref()
            .err()
            .is_none_or(|it| it.outcome == Definite)
        {
            self.is_in_doubt.store(false, Relaxed);
        }
        result
    }

    /// Like [`Flight::land`], but also waits for space on the disk.
    async fn insist(&self) -> Result<Outcome, BrokerError> {
        let (node, deadline) = (&self.streams.node, Instant::now() + WITHDRAWAL_TIMEOUT);
        let attempt = || node.try_on_leader(KEYS, self);
        Ok(node.retry(deadline, |_| true, attempt).await?.0)
    }

    /// The leader logs the outcome of a repeated write even if it changes nothing. An earlier
    /// attempt could otherwise arrive later, and pop a job for nobody.
    fn next_attempt(&self) -> Arc<Request> {
        match self.is_in_doubt.swap(true, Relaxed) && self.steps().iter().any(writes) {
            true => Arc::new(Request {
                origin: repeated(self.request.origin),
                ..Request::clone(&self.request)
            }),
            false => Arc::clone(&self.request),
        }
    }
}

impl LeaderCall for &Flight<'_> {
    type Reply = Outcome;

    async fn perform(&self, _: PartitionKey) -> Result<Outcome, BrokerError> {
        let (request, user) = (self.next_attempt(), self.user.clone());
        self.streams.execute_here(request, user).await
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Outcome> {
        let call = StreamCall {
            topic_id: Bytes::copy_from_slice(key.topic.as_bytes()),
            token: 0,
            operation: Some(Operation::Execute(ExecuteCommands {
                request: self.next_attempt().pack(),
                user: self.user.as_ref().map(|it| it.identity()),
            })),
        };
        let reply = exchange(channel, call).await?.into_inner();
        Ok(match reply.error {
            Some(error) => Err(error.into()),
            None => Outcome::unpack(reply.outcome).ok_or_else(unknown_operation),
        })
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        let node = &self.streams.node;
        let may_have_taken = self.is_in_doubt.load(Relaxed) && self.steps().iter().any(takes);
        if !may_have_taken || node.stop.is_cancelled() {
            self.streams.keys.numbers.confirm(self.request.origin);
            return;
        }
        let (streams, request) = (Arc::clone(self.streams), Arc::clone(&self.request));
        let hold = streams.drain.hold();
        let withdrawing = async move {
            let _hold = hold;
            let stop = &streams.node.stop;
            if let Some(Err(error)) = stop.run_until_cancelled(withdraw(&streams, &request)).await {
                tracing::warn!(%error, "a job may be lost: a Redis client has left during a pop, and the keyspace is unavailable");
            }
        };
        node.tasks
            .spawn("withdrawal of a pop", Box::pin(withdrawing));
    }
}

/// Makes sure that a request never runs, or returns what it has popped.
async fn withdraw(streams: &Arc<Streams>, request: &Request) -> Result<(), BrokerError> {
    let cancellation = Request {
        origin: repeated(request.origin),
        steps: Vec::new(),
        ..*request
    };
    let outcome = Flight::of(streams, cancellation, None).insist().await?;
    for push in pushes_for(&request.steps, &outcome.replies) {
        let outcome = Flight::new(streams, vec![push], None, Some(DueJobs::default()))
            .insist()
            .await?;
        if let Some(Reply::Error(error)) = outcome.replies.first() {
            tracing::warn!(%error, "a job is lost: a Redis client has left during a pop, and the key does not take it back");
        }
    }
    Ok(())
}

/// Returns the commands that undo the pops, the last one first. A transaction that has also
/// written something else stays whole.
fn pushes_for(steps: &[Step], replies: &[Reply]) -> Vec<Step> {
    let mut pushes = Vec::new();
    for (step, reply) in steps.iter().zip(replies) {
        match (step, reply) {
            (Step::Command(command), reply) => pushes.extend(command.give_back(reply)),
            (Step::Transaction(commands, _), Reply::Array(replies))
                if commands
                    .iter()
                    .all(|it| it.spec().pops() || !it.spec().writes()) =>
            {
                let pairs = commands.iter().zip(replies);
                pushes.extend(pairs.filter_map(|(command, reply)| command.give_back(reply)));
            }
            _ => {}
        }
    }
    pushes.into_iter().rev().map(Step::Command).collect()
}
