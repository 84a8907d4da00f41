//! Returns the jobs that no client has received, also after a restart of their node.

use std::{io, iter::from_fn, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_keyspace::{Command, DueJobs, Origin, Outcome, Removal, Reply, Request, Step};
use quipu_metadata::{BrokerError, Reason};
use quipu_storage::{StorageFailure, Store};
use tokio::time::{Instant, sleep};

use crate::{
    attempts::Attempts,
    keys::{KEYS, Keys},
    state::{
        numbers::{repeated, spare, spares_for},
        popped::Popped,
        room::Claim,
        withdrawals::{Entry, Withdrawals, max_line_bytes},
    },
};

const WARNING_INTERVAL: Duration = Duration::from_secs(300);
const CLEAR_BACKOFF: Duration = Duration::from_secs(10);

impl Keys {
    /// Continues the withdrawals that the last stop has stored.
    pub fn resume_withdrawals<'a>(self: &'a Arc<Self>, store: &'a Arc<Store>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let entries = self.withdrawals.load(store).await;
            match entries.is_empty() {
                true => self.numbers.confirm_earlier_sessions(),
                false => spawn(
                    self,
                    Box::pin(resume(Arc::clone(self), Arc::clone(store), entries)),
                ),
            }
        })
    }

    /// Stores the unfinished withdrawals of a node that has stopped.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    pub fn store_withdrawals<'a>(
        &'a self,
        store: &'a Arc<Store>,
    ) -> BoxFuture<'a, Result<(), StorageFailure>> {
        Box::pin(async move {
            // The last connections end within a second of the stop, and can add withdrawals.
            self.node.drain.finished().await;
            self.withdrawals.save(store).await
        })
    }

    /// Returns the jobs of a connection that has ended before it has sent their replies.
    pub fn give_back(self: &Arc<Self>, pops: Vec<Popped>) {
        let steps = Vec::from_iter(pushes_for(&pops).into_iter().map(Step::Command));
        if !steps.is_empty() {
            let request = Request {
                origin: self.numbers.take(spares_for(&steps)),
                steps,
                is_worker: true,
                due: DueJobs::default(),
            };
            let claims = pops.into_iter().filter_map(|it| it.claim);
            begin(self, request, claims.collect());
        }
    }
}

fn no_room(error: &io::Error, effect: &str) -> String {
    format!(
        "this node cannot reserve disk space for popped jobs ({error}), so {effect}: free some \
         space in its first data directory, or use another node"
    )
}

/// Claims the room for the withdrawal of a request, if it can need one.
pub(crate) async fn claim_for(keys: &Keys, steps: &[Step]) -> Result<Option<Claim>, BrokerError> {
    if !steps.iter().any(Step::takes) {
        return Ok(None);
    }
    let commands = || steps.iter().flat_map(Step::commands);
    let pops = commands().filter(|it| it.spec().pops());
    let bytes = max_line_bytes(steps.len() + commands().count(), pops);
    let claimed = keys.withdrawals.room.claim(bytes).await;
    let refusal = |it| BrokerError::new(Reason::DiskFull, no_room(&it, "the command has not run"));
    claimed.map(Some).map_err(refusal)
}

/// Returns the pops of an outcome, with the room to return their jobs. After an error, the caller
/// must withdraw the request.
pub(crate) async fn take_over(
    keys: &Keys,
    steps: &[Step],
    outcome: &Outcome,
) -> Result<Vec<Popped>, BrokerError> {
    let mut pops = Vec::from_iter(pops_of(steps, outcome));
    let pushes = pushes_for(&pops);
    if !pushes.is_empty() {
        let bytes = max_line_bytes(pushes.len(), pushes.iter());
        let claimed = keys.withdrawals.room.claim(bytes).await;
        let claim = Arc::new(claimed.map_err(|it| {
            BrokerError::indefinite(Reason::DiskFull, no_room(&it, "it gives them back"))
        })?);
        for popped in &mut pops {
            popped.claim = Some(Arc::clone(&claim));
        }
    }
    Ok(pops)
}

fn pops_of<'a>(steps: &'a [Step], outcome: &'a Outcome) -> impl Iterator<Item = Popped> + 'a {
    let mut removals = outcome.removals.iter().peekable();
    let mut expiries = outcome.expiries.iter().peekable();
    let answered = steps.iter().zip(&outcome.replies).enumerate();
    answered.filter_map(move |(index, (step, reply))| {
        let removal = removals.next_if(|it| it.step == index).cloned();
        let expiries = from_fn(|| expiries.next_if(|it| it.step == index).cloned()).collect();
        let has_popped = step.can_be_undone() && !matches!(reply, Reply::Null | Reply::NullArray);
        (has_popped || removal.is_some()).then(|| Popped {
            index,
            step: only_pops(step),
            reply: reply.clone(),
            removal,
            expiries,
            claim: None,
        })
    })
}

/// Withdraws a request whose outcome is unknown.
pub(crate) fn start(keys: &Arc<Keys>, request: &Request, claim: Claim) {
    let pops = Request {
        steps: request.steps.iter().map(only_pops).collect(),
        ..*request
    };
    begin(keys, pops, vec![Arc::new(claim)]);
}

/// The request has either pops, or the pushes that undo some.
fn begin(keys: &Arc<Keys>, request: Request, claims: Vec<Arc<Claim>>) {
    let entry = keys.withdrawals.add(Arc::new(request), claims);
    let own = Arc::clone(keys);
    spawn(keys, Box::pin(async move { finish(&own, entry).await }));
}

fn spawn(keys: &Keys, work: BoxFuture<'static, ()>) {
    let node = &keys.node;
    if node.stop.is_cancelled() {
        return;
    }
    let (hold, stop) = (keys.node.drain.hold(), node.stop.clone());
    let withdrawing = async move {
        let _hold = hold;
        stop.run_until_cancelled(work).await;
    };
    node.tasks
        .spawn("withdrawal of a pop", Box::pin(withdrawing));
}

async fn resume(keys: Arc<Keys>, store: Arc<Store>, entries: Vec<Entry>) {
    let requests = entries.len();
    join_all(entries.into_iter().map(|it| finish(&keys, it))).await;
    if !keys.node.stop.is_cancelled() {
        // A stored push would run again after a crash, once the leader has forgotten its session.
        while let Err(error) = Withdrawals::clear_file(&store, keys.node.drain.hold()).await {
            tracing::warn!(%error, "the file `withdrawals` cannot be emptied yet: free some space on its disk");
            sleep(CLEAR_BACKOFF).await;
        }
        keys.numbers.confirm_earlier_sessions();
        tracing::info!(
            requests,
            "the unanswered pops of the last stop are withdrawn"
        );
    }
}

async fn finish(keys: &Arc<Keys>, (id, request): Entry) {
    if withdraw(keys, &request).await.is_ok() {
        keys.withdrawals.remove(id);
        keys.numbers.confirm(request.origin);
    }
}

/// Makes sure that a request never runs, or returns what it has popped. The pushes use the spare
/// numbers of the request, so a second withdrawal has no effect.
async fn withdraw(keys: &Arc<Keys>, request: &Request) -> Result<(), BrokerError> {
    let commands = request.steps.iter().flat_map(Step::commands);
    let mut pushes = Vec::from_iter(commands.filter(|it| it.gives_back()).cloned());
    if pushes.is_empty() {
        let outcome = insist(keys, request.origin, Vec::new()).await?;
        pushes = pushes_for(&Vec::from_iter(pops_of(&request.steps, &outcome)));
    }
    assert!(
        pushes.len() as u64 <= spares_for(&request.steps),
        "a push would take the number of another request"
    );
    for (index, push) in (0..).zip(pushes) {
        let steps = vec![Step::Command(push.clone())];
        let outcome = insist(keys, spare(request.origin, index), steps).await?;
        report(&push, outcome.replies.first());
    }
    Ok(())
}

/// Tells the operator of jobs that are not in their queue after a push.
fn report(push: &Command, reply: Option<&Reply>) {
    let (database, key) = (push.database(), &push.words()[1]);
    match reply {
        Some(Reply::Bulk(key)) => tracing::warn!(
            database,
            ?key,
            "a Redis client has left during a pop, and its key does not take the jobs back: move them from this key to a queue"
        ),
        Some(Reply::Error(error)) => tracing::error!(
            database, ?key, %error,
            "jobs are lost, because the keyspace has refused their return: report this fault with the log"
        ),
        _ if Removal::is_kept_by(push) => tracing::warn!(
            database,
            ?key,
            "a Redis client has missed the reply of a script or a transaction that has removed elements: this list has its strings; move only those jobs to a queue that exist nowhere else"
        ),
        _ => {}
    }
}

/// Runs a request. It fails only if the node stops.
async fn insist(
    keys: &Arc<Keys>,
    origin: Origin,
    steps: Vec<Step>,
) -> Result<Outcome, BrokerError> {
    let request = Request {
        origin: repeated(origin),
        steps,
        is_worker: true,
        due: DueJobs::default(),
    };
    let (node, attempts) = (&keys.node, Attempts::new(keys, request, None));
    let attempt = || node.try_on_leader(KEYS, &attempts);
    loop {
        match node
            .retry(Instant::now() + WARNING_INTERVAL, |_| true, attempt)
            .await
        {
            Err(error) if !node.stop.is_cancelled() => {
                tracing::warn!(%error, "the job of an unanswered pop cannot be returned yet: the node keeps trying");
            }
            result => return Ok(result?.0),
        }
    }
}

/// Replaces all other commands, whose arguments could exceed the reserved space of a full disk.
/// Each pop keeps the position of its reply.
fn only_pops(step: &Step) -> Step {
    let pop_or_ping = |command: &Command| match command.spec().pops() {
        true => command.clone(),
        false => Command::new(0, vec!["ping".into()]).expect("PING needs no argument"),
    };
    match step {
        _ if !step.can_be_undone() => Step::Transaction(Vec::new(), Vec::new()),
        Step::Transaction(commands, _) | Step::Leading(commands, ..) => {
            Step::Transaction(commands.iter().map(pop_or_ping).collect(), Vec::new())
        }
        Step::Command(_) => step.clone(),
    }
}

/// Returns the commands that undo the pops, the last one first.
fn pushes_for(pops: &[Popped]) -> Vec<Command> {
    let mut pushes = Vec::new();
    for popped in pops {
        let expiries = &popped.expiries;
        match (&popped.removal, &popped.step, &popped.reply) {
            (Some(removal), _, reply) => pushes.push(removal.keep(reply, expiries)),
            (None, Step::Command(command), reply) => {
                pushes.push(command.give_back(reply, expiries))
            }
            (None, Step::Transaction(commands, _), Reply::Array(replies)) => {
                let pairs = commands.iter().zip(replies);
                pushes.extend(pairs.map(|(command, reply)| command.give_back(reply, expiries)));
            }
            _ => {}
        }
    }
    pushes.into_iter().rev().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(steps: &[Step]) -> Vec<&[u8]> {
        let commands = steps.iter().flat_map(Step::commands);
        commands
            .flat_map(Command::words)
            .map(|it| &it[..])
            .collect()
    }

    #[test]
    fn withdrawal_keeps_only_the_pops_and_finds_their_replies() {
        let command = |line: &'static str| {
            Command::new(0, line.split(' ').map(Into::into).collect()).unwrap()
        };
        let steps = [
            Step::Command(command("eval large 0")),
            Step::Transaction(vec![command("lpop a"), command("set k large")], Vec::new()),
            Step::Command(command("lpop b")),
            Step::Transaction(
                vec![command("sismember s large"), command("rpop c")],
                Vec::new(),
            ),
        ];
        let steps = steps.each_ref().map(only_pops);
        assert_eq!(words(&steps).join(&b' '), b"lpop b ping rpop c");
        let bulk = |it: &'static str| Reply::Bulk(it.into());
        let pair = |a, b| Reply::Array(vec![bulk(a), bulk(b)]);
        let outcome = Outcome {
            replies: vec![bulk("x"), pair("y", "z"), bulk("job"), pair("0", "last")],
            ..Outcome::default()
        };
        let pops = Vec::from_iter(pops_of(&steps, &outcome));
        let pushes = Step::Transaction(pushes_for(&pops), Vec::new());
        let pushes = words(&[pushes]).join(&b' ');
        assert_eq!(pushes.to_ascii_lowercase(), b"rpush c last lpush b job");
    }
}
