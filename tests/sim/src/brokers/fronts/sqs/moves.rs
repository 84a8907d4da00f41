//! Messages that tasks move out of dead-letter queues, while the nodes of these tasks are killed.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::Outcome;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::endpoints::{Endpoints, Message};
use crate::{
    brokers::{
        client::{Client, error},
        fronts::Ending,
    },
    cluster::CrashKind,
    invariants::{Check, violated},
    trace::note,
};

const VISIBILITY_SECONDS: u64 = 10;
/// A later deletion can find that its message has become a dead letter.
const DELETION_TIMEOUT: Duration = Duration::from_secs(VISIBILITY_SECONDS - 1);
const MAX_BATCH: u64 = 10;

/// A queue and its dead-letter queue.
#[derive(Clone, Debug)]
pub(super) struct Route {
    jobs: &'static str,
    dead: &'static str,
    /// Whether the messages fail in `jobs`, and a task without a destination returns them. They are
    /// otherwise sent to `dead`, and a task appends them to the topic of `jobs`.
    returns: bool,
    account: Arc<Mutex<Account>>,
    endpoints: Endpoints,
    ending: Ending,
}

#[derive(Debug, Default)]
struct Account {
    confirmed: BTreeSet<usize>,
    /// The messages that the consumer has processed, in the order of their first times.
    processed: Vec<usize>,
    deleted: BTreeSet<usize>,
}

fn arn(queue: &str) -> String {
    format!("arn:aws:sqs:us-east-1:123456789012:{queue}")
}

impl Route {
    pub(super) fn all(endpoints: &Endpoints, ending: &Ending) -> [Self; 3] {
        let route = |jobs, dead, returns| Self {
            jobs,
            dead,
            returns,
            account: Arc::default(),
            endpoints: endpoints.clone(),
            ending: ending.clone(),
        };
        [
            route("ordered.fifo", "ordered-dead.fifo", false),
            route("plain", "plain-dead", false),
            route("failing", "failing-dead", true),
        ]
    }

    pub(super) async fn create(&self, client: &mut Client) {
        let count = if self.returns { 1 } else { 1000 };
        let policy = json!({"deadLetterTargetArn": arn(self.dead), "maxReceiveCount": count});
        let attributes = json!({"RedrivePolicy": policy.to_string()});
        self.endpoints.create(client, self.dead, json!({})).await;
        self.endpoints.create(client, self.jobs, attributes).await;
    }

    /// No number is sent twice, so only a move can double it.
    pub(super) async fn send(self, mut client: Client) {
        let (queue, mut next) = (if self.returns { self.jobs } else { self.dead }, 0);
        while !self.ending.has_begun() {
            let numbers = next..next + client.rng.within(1..MAX_BATCH + 1);
            next = numbers.end;
            let entries = numbers.map(|it| it.to_string());
            let entries =
                entries.map(|it| json!({"Id": it, "MessageBody": it, "MessageGroupId": "g"}));
            let params = json!({"QueueUrl": queue, "Entries": Value::from_iter(entries)});
            let sent = self
                .endpoints
                .call(&mut client, "SendMessageBatch", &params);
            let sent = sent.await.unwrap_or_default();
            let stored = sent["Successful"].as_array().into_iter().flatten();
            let stored =
                Vec::from_iter(stored.filter_map(|it| it["Id"].as_str()?.parse::<usize>().ok()));
            self.account.lock().confirmed.extend(stored);
            client.pause(500..3000).await;
        }
    }

    pub(super) async fn start_tasks(self, mut client: Client) {
        let cluster = client.cluster.clone();
        loop {
            client.pause(1000..8000).await;
            let (node, rate) = (client.any_node(), *client.rng.pick(&[None, None, Some(20)]));
            let params = json!({
                "SourceArn": arn(self.dead),
                "DestinationArn": (!self.returns).then(|| arn(self.jobs)),
                "MaxNumberOfMessagesPerSecond": rate,
            });
            let starting = self
                .endpoints
                .call_on(&client, node, "StartMessageMoveTask", &params);
            // The random faults rarely fall between a copy and its settlement.
            if starting.await.is_ok() && client.rng.per_mille(300) {
                client.pause(0..100).await;
                let down = client.rng.millis(100..30_000);
                if cluster.all_up() && !self.ending.has_begun() {
                    cluster.crash_and_restart(node, CrashKind::Kill, down).await;
                }
            }
            cluster.invariants.note(self.check_tasks(&mut client).await);
        }
    }

    async fn check_tasks(&self, client: &mut Client) -> Check {
        let params = json!({"SourceArn": arn(self.dead), "MaxResults": 10});
        let listed = self.endpoints.call(client, "ListMessageMoveTasks", &params);
        let listed = listed.await.unwrap_or_default();
        let mut tasks = listed["Results"].as_array().into_iter().flatten();
        match tasks.find(|it| it["Status"] == "FAILED") {
            Some(task) => violated("moving", format!("a task has failed: {task}")),
            None => Ok(()),
        }
    }

    pub(super) async fn consume(self, mut client: Client) {
        loop {
            let asked = Instant::now();
            let receiving = self
                .endpoints
                .receive(&mut client, self.jobs, VISIBILITY_SECONDS);
            for message in receiving.await {
                self.handle(&mut client, &message, asked).await;
            }
            client.pause(0..300).await;
        }
    }

    async fn handle(&self, client: &mut Client, message: &Message, asked: Instant) {
        let (jobs, number) = (self.jobs, message.number);
        if self.account.lock().deleted.contains(&number) {
            let detail = format!("{jobs} delivers message {number} after its deletion");
            client.cluster.invariants.note(violated("once", detail));
        }
        if self.returns && !self.ending.has_begun() && client.rng.per_mille(500) {
            let params =
                json!({"QueueUrl": jobs, "ReceiptHandle": message.handle, "VisibilityTimeout": 0});
            // After an error, the visibility timeout has the same effect.
            drop(
                self.endpoints
                    .call(client, "ChangeMessageVisibility", &params)
                    .await,
            );
            return;
        }
        if !self.account.lock().processed.contains(&number) {
            self.account.lock().processed.push(number);
        }
        // A new leader shortens a visibility timeout by the error of a clock.
        let has_lock = !self.returns || !client.cluster.steps_clocks.load(Relaxed);
        let is_deleted = self.endpoints.delete(client, jobs, message).await;
        if is_deleted && has_lock && asked.elapsed() < DELETION_TIMEOUT {
            self.account.lock().deleted.insert(number);
        }
    }

    /// Waits until the tasks and the consumer have emptied both queues.
    pub(super) async fn check(&self, client: &mut Client) -> Check {
        let ending = client.until("moving", async |client: &mut Client| {
            // A message that goes back and forth can be missed by one look at each queue.
            for queue in [self.dead, self.jobs, self.dead, self.jobs] {
                if !self.endpoints.is_empty(client, queue).await {
                    return Err(error(Outcome::Definite, format!("{queue} keeps messages")));
                }
            }
            Ok(())
        });
        ending.await?;
        self.check_tasks(client).await?;
        let (jobs, account) = (self.jobs, self.account.lock());
        let (confirmed, processed) = (&account.confirmed, &account.processed);
        note!(
            client.cluster.trace,
            "{jobs} has got {} messages",
            processed.len()
        );
        if let Some(lost) = confirmed.iter().find(|it| !processed.contains(it)) {
            return violated("kept", format!("{jobs} has not delivered message {lost}"));
        }
        let in_order = processed.iter().filter(|it| confirmed.contains(it));
        match !jobs.ends_with(".fifo") || in_order.is_sorted() {
            true => Ok(()),
            false => violated("order", format!("{jobs} has delivered {processed:?}")),
        }
    }
}
