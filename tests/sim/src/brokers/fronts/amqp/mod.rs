//! Publishers and consumers of a random AMQP topology.
//!
//! The lasting queues form trees of dead-letter exchanges. Other queues expire or are deleted, and
//! return under the same name.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | Each copy of a confirmed message is acknowledged, or a rule of its queue removes it |
//! | `routed` | A confirmed message has passed each binding that was confirmed before |
//! | `rule` | A dead letter has a reason that applies to its queue, and reaches only its targets |
//! | `no-duplicates` | No queue stores a message twice |
//! | `settled` | A message is not delivered after its settlement was confirmed |
//! | `deleted` | A new queue has no confirmed message of its predecessor |
//! | `scheduled` | A one-time schedule is published once, unless its deletion was confirmed |
//! | `delayed` | A confirmed message of a delayed exchange reaches its queue once |
//! | `bytes` | A queue knows the size of its waiting bodies, and keeps all that fit, and no more |
//! | `ordered` | No message overtakes another on its way to a single active consumer |

mod account;
mod bounded;
mod delays;
mod requests;
mod schedules;
mod single;
mod stale;
mod topology;
mod transient;

use std::sync::Arc;

use parking_lot::Mutex;
use quipu_broker::{
    Outcome,
    api::{MemberId, QueueName, SettleAction, Settlement, amqp::Queue},
};
use quipu_model::NodeId;
use tokio::{sync::oneshot, task::JoinSet, time::Instant};

use self::{
    account::{Account, Sent},
    bounded::Bounded,
    delays::Delays,
    schedules::Promises,
    topology::{ENTRY, KEYS},
};
use super::{Ending, in_time, insist};
use crate::{
    brokers::client::{Client, Result, error},
    invariants::Check,
    trace::note,
};

/// The state that the clients share.
#[derive(Clone, Debug)]
struct Work {
    account: Arc<Mutex<Account>>,
    ending: Ending,
}

pub(super) async fn run(client: &mut Client, faults: impl Future<Output = ()>) -> Check {
    let queues = topology::lasting(&mut client.rng);
    for rules in &queues {
        note!(client.cluster.trace, "{rules:?}");
        let declare = |session| requests::declare(session, rules);
        in_time("a declaration", insist(client, &rules.name, declare)).await?;
    }
    let work = Work {
        account: Arc::new(Mutex::new(Account::new(queues.clone()))),
        ending: Ending::default(),
    };
    let (mut sources, mut consumers) = (JoinSet::new(), JoinSet::new());
    for number in 0..2 {
        sources.spawn(work.clone().publish_to_entry(client.fork()));
        sources.spawn(work.clone().delay(client.fork(), number));
        sources.spawn(work.clone().recreate(client.fork(), number));
    }
    for (index, rules) in queues.iter().enumerate() {
        for _ in 0..2 {
            match rules.has_single_consumer {
                true => consumers.spawn(work.clone().consume_alone(client.fork(), index)),
                false => consumers.spawn(work.clone().consume(client.fork(), index)),
            };
        }
    }
    let (sender, promises) = oneshot::channel();
    let collecting = Promises::collect(client.fork(), work.ending.clone());
    sources.spawn(async { drop(sender.send(collecting.await)) });
    let (sender, delays) = oneshot::channel();
    let collecting = Delays::collect(client.fork(), work.ending.clone());
    sources.spawn(async { drop(sender.send(collecting.await)) });
    let (sender, bounded) = oneshot::channel();
    let collecting = Bounded::collect(client.fork(), work.ending.clone());
    sources.spawn(async { drop(sender.send(collecting.await)) });
    faults.await;
    work.ending.begin(sources).await?;
    let delays = delays.await.expect("the sources have ended");
    delays.check(client).await?;
    let bounded = bounded.await.expect("the sources have ended");
    bounded.check(client).await?;
    promises
        .await
        .expect("the sources have ended")
        .check(client)
        .await?;
    for rules in &queues {
        wait_until_empty(client, &rules.name).await?;
    }
    let closes = async |_: &mut Client| match work.account.lock().check_kept() {
        Ok(()) => Ok(()),
        Err(open) => Err(error(Outcome::Definite, open.detail)),
    };
    client.until("kept", closes).await?;
    let account = work.account.lock();
    note!(client.cluster.trace, "account: {:?}", account.summary());
    client
        .cluster
        .invariants
        .count_acknowledged(account.confirmed());
    account.check_routed()
}

/// A backlog may take any time, as long as it shrinks.
async fn wait_until_empty(client: &mut Client, name: &str) -> Check {
    let mut left = u64::MAX;
    while left > 0 {
        let shrinks = async |client: &mut Client| {
            let (node, queue) = (client.any_node(), QueueName::new(name, "")?);
            let length = client.session(node)?.queues().queue_length(&queue).await?;
            let total = length.waiting + length.locked + length.delayed + length.dead;
            let stuck = || error(Outcome::Definite, format!("{name} stays at {length:?}"));
            Some(total).filter(|total| *total < left).ok_or_else(stuck)
        };
        left = client.until("progress", shrinks).await?;
    }
    Ok(())
}

impl Work {
    async fn publish_to_entry(self, mut client: Client) {
        while !self.ending.has_begun() {
            client.pause(50..800).await;
            self.publish(&mut client, ENTRY, None).await;
        }
    }

    /// Publishes a few messages, and returns their numbers. `only` is the one queue of a transient
    /// exchange.
    async fn publish(
        &self,
        client: &mut Client,
        exchange: &str,
        only: Option<usize>,
    ) -> Vec<usize> {
        let (mut numbers, mut messages) = (Vec::new(), Vec::new());
        for _ in 0..client.rng.within(1..6) {
            let (rng, mut account) = (&mut client.rng, self.account.lock());
            let key = *rng.pick(&KEYS);
            let heads = only.map_or_else(|| account.bound_to(exchange, key), |it| vec![it]);
            let may_expire = only.is_none() && account.tolerates_expiration(&heads);
            let expiration = (may_expire && rng.per_mille(200)).then(|| rng.within(0..3000));
            let number = account.add(Sent::new(key, heads, expiration.is_some()));
            let priority = rng.within(0..4) as u8;
            messages.push(requests::message(
                (exchange, key),
                number,
                expiration,
                priority,
            ));
            numbers.push(number);
        }
        let node = client.any_node();
        let publishing = client.on(node, |session| requests::publish(session, messages));
        let outcomes = publishing.await;
        note!(
            client.cluster.trace,
            "publish {numbers:?} to {exchange} on node {node}: {outcomes:?}"
        );
        for (number, outcome) in numbers.iter().zip(outcomes.unwrap_or_default()) {
            self.account.lock().sent(*number).outcome = outcome;
        }
        numbers
    }

    async fn consume(self, mut client: Client, queue: usize) {
        let is_neglected = self.account.lock().queues[queue].is_neglected;
        loop {
            client.pause(50..1500).await;
            if is_neglected && !self.ending.has_begun() {
                continue;
            }
            let node = client.any_node();
            if let Err(error) = self.consume_once(&mut client, node, queue).await {
                note!(client.cluster.trace, "consumer of queue {queue}: {error}");
            }
        }
    }

    /// Takes some messages, and settles most of them.
    async fn consume_once(&self, client: &mut Client, node: NodeId, index: usize) -> Result<()> {
        let name = self.account.lock().queues[index].name.clone();
        let member = MemberId::generate(Queue::MEMBER_PREFIX);
        let (count, asked_at) = (client.rng.within(1..40) as u32, Instant::now());
        let taking = client.on(node, |it| requests::take(it, &name, &member, count));
        let (queue, deliveries) = taking.await?;
        let (mut numbers, mut settlements) = (Vec::new(), Vec::new());
        for delivery in &deliveries {
            let mut account = self.account.lock();
            let noted = account.delivered(index, delivery, asked_at);
            client.cluster.invariants.note(noted);
            let action = match client.rng.within(0..200) {
                _ if self.ending.has_begun() => SettleAction::Accept,
                // The lock expires.
                0 => continue,
                1..20 => requests::retry(),
                20..50 => requests::reject(),
                50..60 => SettleAction::Requeue,
                _ => SettleAction::Accept,
            };
            let (number, receipt) = (requests::number_of(delivery), delivery.receipt);
            account.decided(number, index, &action);
            numbers.push((number, action.clone()));
            settlements.push(Settlement { receipt, action });
        }
        if settlements.is_empty() {
            return Ok(());
        }
        let settling = client.on(node, |it| {
            requests::settle(it, &queue, &member, settlements)
        });
        let is_stored = settling.await;
        note!(
            client.cluster.trace,
            "settle {numbers:?} in {name} on node {node}: {is_stored:?}"
        );
        if is_stored? {
            for (number, action) in &numbers {
                self.account.lock().settled(*number, index, action);
            }
        }
        Ok(())
    }
}
