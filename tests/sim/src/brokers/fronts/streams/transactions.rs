//! Transactions that store an order with its events. Their nodes can stop after any step.

use bytes::Bytes;
use futures::future::{Either, select};
use quipu_broker::{
    BrokerError, Reason,
    api::{
        Session,
        redis::{
            KeyClient, Length, NewEntries, OpenTransaction, Planned, StreamError,
            keyspace::{Access, Command, Reply, Step},
        },
    },
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::commands::failure;
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::{Ending, insist},
    },
    invariants::{Check, violated},
    trace::note,
};

/// The stream of each batch of a transaction. A repetition of the first one meets a later batch.
const BATCHES: [&str; 3] = ["events", "audit", "events"];

/// What a transaction has read.
#[derive(Debug)]
struct View {
    orders: u64,
    events: u64,
    audit: u64,
}

impl View {
    fn check(&self) -> Check {
        match self.events == 2 * self.orders && self.audit == self.orders {
            true => Ok(()),
            false => violated("whole", format!("a transaction reads {self:?}")),
        }
    }
}

pub(super) fn start(client: &mut Client, ending: &Ending, tasks: &mut JoinSet<()>) {
    for writer in 0..2 {
        tasks.spawn(write(client.fork(), ending.clone(), writer));
    }
    tasks.spawn(read(client.fork(), ending.clone()));
}

/// Leaves one transaction after each of its steps, so that every run has those cases.
pub(super) async fn finish(client: &mut Client) {
    for batches in 0..=BATCHES.len() {
        let order = format!("last-{batches}");
        let (_, before) = insist(client, "EXEC of a reader", view).await;
        client.cluster.invariants.note(before.check());
        // A repetition would add the events again, but not the order.
        let node = client.any_node();
        let stored = client.on(node, |it| store(it, &order, Some(batches))).await;
        note!(
            client.cluster.trace,
            "EXEC of {order} on node {node}: {stored:?}"
        );
    }
    let (_, last) = insist(client, "EXEC of a reader", view).await;
    client.cluster.invariants.note(last.check());
}

async fn write(mut client: Client, ending: Ending, writer: usize) {
    let mut number = 0;
    while !ending.has_begun() {
        client.pause(50..1500).await;
        number += 1;
        let (node, order) = (client.any_node(), format!("{writer}-{number}"));
        let batches = client.rng.within(0..40) as usize;
        let leaves_after = Some(batches).filter(|it| *it <= BATCHES.len());
        let stored = client.on(node, |it| store(it, &order, leaves_after)).await;
        note!(
            client.cluster.trace,
            "EXEC of {order} on node {node}: {stored:?}"
        );
    }
}

async fn read(mut client: Client, ending: Ending) {
    while !ending.has_begun() {
        client.pause(50..800).await;
        let node = client.any_node();
        if let Ok(view) = client.on(node, view).await {
            client.cluster.invariants.note(view.check());
        }
        if let Ok(check) = read_singly(&mut client).await {
            client.cluster.invariants.note(check);
        }
    }
}

/// Sends `SCARD` and `XLEN` outside a transaction, each to any node.
async fn read_singly(client: &mut Client) -> Result<Check> {
    let count = async |session: Session| {
        let step = Step::Transaction(command("SCARD orders"), Vec::new());
        run(&session, step).await
    };
    let count_events = async |session: Session| {
        let taking = session.redis().take_turn(&mut [&b"events"[..]].into_iter());
        let _turn = taking.await.map_err(failure)?;
        length(&session, "events").await
    };
    let nodes = [client.any_node(), client.any_node()];
    let orders = client.on(nodes[0], count).await?;
    let events = client.on(nodes[1], count_events).await?;
    Ok(match events >= 2 * orders {
        true => Ok(()),
        false => violated(
            "whole",
            format!("XLEN finds {events} events of {orders} orders"),
        ),
    })
}

pub(super) async fn length(session: &Session, key: &str) -> Result<u64> {
    match session.redis().call(key.as_bytes(), Length).await {
        Err(StreamError::NoStream) => Ok(0),
        length => length.map_err(failure),
    }
}

async fn begin(session: &Session, access: Access) -> Result<OpenTransaction> {
    let beginning = session
        .redis()
        .begin(access, BATCHES.map(Bytes::from).into());
    beginning.await.map_err(failure)
}

fn command(line: &str) -> Vec<Command> {
    let words = line.split(' ').map(|it| Bytes::from(it.to_owned()));
    vec![Command::new(0, words.collect()).expect("the command is valid")]
}

/// Returns the number with which the only command of a step replies.
async fn run(session: &Session, step: Step) -> Result<u64> {
    let client = KeyClient::new(CancellationToken::new());
    match session
        .redis()
        .execute(vec![step], &client)
        .await
        .remove(0)?
    {
        Reply::Array(replies) if let [Reply::Integer(count)] = replies[..] => Ok(count as u64),
        reply => Err(BrokerError::new(Reason::Overloaded, format!("{reply:?}"))),
    }
}

/// `SADD` and three `XADD`s. The node can leave the transaction after a number of batches.
async fn store(session: Session, order: &str, leaves_after: Option<usize>) -> Result<()> {
    let calls = session.redis().holding(true);
    let mut open = begin(&session, Access::Exclusive).await?;
    let keeping = open.keep();
    let running = Box::pin(async {
        calls
            .isolate(&open, BATCHES.map(Bytes::from).into())
            .await?;
        let mut batches = Vec::new();
        for key in BATCHES.map(str::as_bytes) {
            let (mut entries, max_bytes) =
                (NewEntries::default(), calls.max_batch_bytes(key, false));
            entries.push([&b"order"[..], order.as_bytes()].into_iter(), max_bytes);
            let step = Planned {
                key,
                creates: true,
                ..Planned::default()
            };
            batches.push(
                calls
                    .plan_entries(&mut open, step, entries, max_bytes)
                    .await?,
            );
        }
        let first = open.first_step(command(&format!("SADD orders {order}")), Vec::new());
        run(&session, first).await.map_err(StreamError::Failed)?;
        for (key, batch) in BATCHES
            .iter()
            .zip(&batches)
            .take(leaves_after.unwrap_or(usize::MAX))
        {
            let stream = calls.open(key.as_bytes(), true, false).await?;
            calls.add_sealed(&stream, batch).await?;
        }
        Ok(())
    });
    let Either::Left((result, _)) = select(running, keeping).await;
    result.map_err(failure)?;
    if leaves_after.is_none() {
        open.end().await;
    }
    Ok(())
}

/// `SCARD` and two `XLEN`s.
async fn view(session: Session) -> Result<View> {
    let open = begin(&session, Access::Read).await?;
    let reading = Box::pin(async {
        let isolating = session
            .redis()
            .isolate(&open, BATCHES.map(Bytes::from).into());
        isolating.await.map_err(failure)?;
        let step = Step::Transaction(command("SCARD orders"), Vec::new());
        Ok(View {
            orders: run(&session, step).await?,
            events: length(&session, "events").await?,
            audit: length(&session, "audit").await?,
        })
    });
    let Either::Left((view, _)) = select(reading, open.keep()).await;
    match open.end().await {
        true => view,
        false => Err(BrokerError::new(Reason::Overloaded, "the hold has ended")),
    }
}
