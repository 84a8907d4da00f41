//! Runs the commands of a client of this node.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_keyspace::{Command, Outcome, Reply, Step};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::PartitionKey;
use quipu_node::{LeaderCall, PeerChannel, PeerReply, Remote};
use quipu_proto::peer::v1::{
    CreateKeysTopic, KeyspaceCall, KeyspaceReply, WaitForElement, change_request::Change,
    keyspace_call::Action, stream_call::Operation,
};
use tokio::time::{Instant, timeout};

use crate::{
    flight::Flight,
    keys::{KEYS, Keys},
    peer::{self, MAX_WAIT, TIMEOUT},
    state::client::{KeyClient, KeyUser, User},
    withdrawal,
};

/// The time for the leader to report the end of a wait, before this node ends it.
const REPORT_TIMEOUT: Duration = Duration::from_millis(100);
/// A waiter joins the line of each key, on a thread of the async runtime.
const MAX_AWAITED_KEYS: usize = 10_000;

fn left_error() -> BrokerError {
    let message = "the client has closed its side of the connection: keep it open for the reply";
    BrokerError::new(Reason::InvalidRequest, message)
}

fn abandoned_error() -> BrokerError {
    BrokerError::indefinite(Reason::TimedOut, left_error().message)
}

/// Returns whether an empty keyspace without a partition cannot answer a step.
fn needs_partition(step: &Step) -> bool {
    let mut names = step.commands().iter().map(|it| it.spec().name);
    // A user of streams also sends the commands for keys of any type.
    let is_for_any_key =
        |it: &str| matches!(it, "del" | "unlink" | "persist") || it.contains("expire");
    step.writes() && !names.clone().all(is_for_any_key)
        || matches!(step, Step::Transaction(_, watches) if !watches.is_empty())
        || names.any(|it| it == "watch" || it.starts_with("eval"))
}

/// A request for the leader that runs no command. Each may be repeated.
struct Question<'a> {
    keys: &'a Keys,
    action: Action,
}

impl Remote<Keys> for Question<'_> {
    fn encode(&self) -> Operation {
        let action = Some(self.action.clone());
        Operation::Keyspace(KeyspaceCall { action })
    }
}

impl LeaderCall for Question<'_> {
    type Reply = KeyspaceReply;

    async fn perform(&self, _: PartitionKey) -> Result<KeyspaceReply, BrokerError> {
        self.keys.answer_here(self.action.clone()).await
    }

    async fn send(&self, _: PartitionKey, channel: PeerChannel) -> PeerReply<KeyspaceReply> {
        peer::send(self.encode(), channel).await
    }
}

impl Keys {
    /// Returns whether this node knows the partition of the keyspace. The first write creates it.
    pub fn knows_keyspace(&self) -> bool {
        self.node.metadata.image().topic_by_id(KEYS.topic).is_some()
    }

    /// Returns whether the partition of the keyspace exists. With `creates`, it does afterwards.
    pub(crate) async fn find_keyspace(&self, creates: bool) -> Result<bool, BrokerError> {
        if self.knows_keyspace() {
            return Ok(true);
        }
        let controller = self.node.controller()?;
        if creates {
            let create = Change::CreateKeysTopic(CreateKeysTopic::default());
            Box::pin(controller.change_and_wait(create, None)).await?;
            return Ok(true);
        }
        Box::pin(controller.catch_up()).await?;
        Ok(self.knows_keyspace())
    }

    pub(crate) fn ask_keyspace(
        &self,
        action: Action,
    ) -> BoxFuture<'_, Result<KeyspaceReply, BrokerError>> {
        let question = Question { keys: self, action };
        self.node
            .on_leader(KEYS, question, Instant::now() + TIMEOUT)
    }

    /// Runs the first steps, at least one, and returns a result for each of those. The caller
    /// passes the others again. A blocking pop waits if it is the first step. Without `user`, the
    /// client has all rights.
    pub fn execute<'a>(
        self: &'a Arc<Self>,
        mut steps: Vec<Step>,
        user: Option<Arc<dyn KeyUser>>,
        client: &'a KeyClient,
    ) -> BoxFuture<'a, Vec<Result<Reply, BrokerError>>> {
        Box::pin(async move {
            let count = steps.iter().take_while(|it| client.may_start(it)).count();
            if count == 0 {
                return vec![Err(left_error())];
            }
            steps.truncate(count);
            match self.find_keyspace(steps.iter().any(needs_partition)).await {
                Ok(true) => {}
                Ok(false) => {
                    return steps
                        .into_iter()
                        .map(|it| Ok(self.try_on_empty(it)))
                        .collect();
                }
                Err(error) => {
                    client.fail(&steps);
                    return vec![Err(error); count];
                }
            }
            if let Step::Command(first) = &steps[0]
                && first.spec().blocks()
            {
                return vec![self.pop_or_wait(first, user, client).await];
            }
            match self.submit(steps, user, client).await {
                Ok(outcome) => outcome.replies.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error); count],
            }
        })
    }

    async fn submit(
        self: &Arc<Self>,
        steps: Vec<Step>,
        user: User,
        client: &KeyClient,
    ) -> Result<Outcome, BrokerError> {
        let claim = withdrawal::claim_for(self, &steps).await;
        let claim = claim.inspect_err(|_| client.fail(&steps))?;
        let flight = Flight::new(self, steps, user, client.due_jobs(), claim);
        let (outcome, pops) = tokio::select! {
            // A reply that arrives after its client has left must not count as delivered.
            biased;
            () = client.abandons(flight.steps()) => return Err(abandoned_error()),
            outcome = flight.land() => outcome.inspect_err(|_| client.fail(flight.steps()))?,
        };
        if outcome.replies.is_empty() && !outcome.is_blocked {
            let message = "the leader of the keyspace has lost the reply: check the keys";
            return Err(BrokerError::indefinite(Reason::Internal, message));
        }
        client.observe(&outcome);
        client.popped.lock().extend(pops);
        Ok(outcome)
    }

    /// The wait takes nothing, so that a client can leave it at any moment.
    async fn pop_or_wait(
        self: &Arc<Self>,
        command: &Command,
        user: User,
        client: &KeyClient,
    ) -> Result<Reply, BrokerError> {
        let (started, limit) = match command.timeout() {
            Ok(limit) => (Instant::now(), limit.unwrap_or(Duration::MAX)),
            Err(error) => return Ok(error.into()),
        };
        if command.keys().len() > MAX_AWAITED_KEYS {
            let message = format!("a blocking pop may name at most {MAX_AWAITED_KEYS} keys");
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
        while !client.ending().is_cancelled() {
            let pop = vec![Step::Command(command.clone())];
            if let Some(reply) = self.submit(pop, user.clone(), client).await?.replies.pop() {
                return Ok(reply);
            }
            let wait = limit.saturating_sub(started.elapsed()).min(MAX_WAIT);
            let waiting = self.ask_keyspace(Action::Wait(WaitForElement {
                database: command.database().into(),
                words: command.words().to_vec(),
                timeout_ms: wait.as_millis() as u64 + 1,
            }));
            let waiting = timeout(wait + REPORT_TIMEOUT, waiting);
            if let Some(Ok(Err(error))) = client.ending().run_until_cancelled(waiting).await {
                return Err(BrokerError::new(error.reason, error.message));
            }
            if started.elapsed() >= limit {
                break;
            }
            // Only this node knows whether the client's credential is still valid.
            if let Some(user) = &user {
                command
                    .needs()
                    .into_iter()
                    .try_for_each(|it| user.check(it))?;
            }
        }
        Ok(Reply::NullArray)
    }
}
