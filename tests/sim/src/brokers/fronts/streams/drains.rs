//! Reads and removes a stream or a consumer again and again, while other clients use it.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use parking_lot::Mutex;
use quipu_broker::api::{Acks, Payload, Produce, Session};
use quipu_model::{
    PartitionId,
    batch::{BatchBuilder, Compression},
};

use super::commands::{
    Entry, Reader, acknowledge, add, claim, create_group, delete_up_to, expire_up_to, pending,
    range_if_any, read_and_trim, read_new, remove_consumer,
};
use crate::{
    brokers::{
        client::{Client, Result},
        fronts::insist,
    },
    invariants::{Check, violated},
};

const KEY: &str = "drained";
const ENTRIES: usize = 60;
const RETIRED: Reader<'_> = Reader("retiring", "group", "retired");
const HEIR: Reader<'_> = Reader(RETIRED.0, RETIRED.1, "heir");

pub(super) async fn check(client: &mut Client) -> Check {
    drain_stream(client).await?;
    retire_consumer(client).await
}

/// Appends a record as a client of another protocol does.
async fn append(client: &mut Client, number: usize) -> Result<()> {
    let (mut batch, value) = (BatchBuilder::new(Compression::None), number.to_string());
    batch.append(
        client.cluster.true_time(),
        None,
        Some(value.as_bytes()),
        &[],
    );
    let request = Produce {
        topic: KEY,
        partition: PartitionId::new(0),
        acks: Acks::All,
        timeout: None,
        payload: Payload::Built(batch.build()?),
    };
    let leader = client.leader(KEY, request.partition).await?;
    let append = async move |it: Session| {
        let prepared = it.records().charge_produce(0).prepare(request)?;
        prepared.append().await.map(drop)
    };
    client.on(leader, append).await
}

async fn drain_stream(client: &mut Client) -> Check {
    let (mut producer, is_complete) = (client.fork(), AtomicBool::new(false));
    let producing = async {
        for number in 0..ENTRIES {
            // Only `XADD` creates the stream again.
            if producer.rng.per_mille(300) || append(&mut producer, number).await.is_err() {
                let numbers = [number];
                insist(&mut producer, "XADD", |it| add(it, KEY, &numbers)).await;
            }
            producer.pause(0..80).await;
        }
        is_complete.store(true, Relaxed);
    };
    let unread = Mutex::new(BTreeSet::from_iter(0..ENTRIES));
    let note = |entries: &[Entry]| {
        unread
            .lock()
            .retain(|number| entries.iter().all(|it| it.1 != *number));
    };
    let mut trimmer = client.fork();
    let trimming = async {
        while !is_complete.load(Relaxed) {
            trimmer.pause(10..200).await;
            let (node, pause) = (trimmer.any_node(), trimmer.rng.millis(0..1500));
            // The other worker takes the entries if this one fails.
            let _ = trimmer
                .on(node, |it| read_and_trim(it, KEY, pause, note))
                .await;
        }
    };
    let draining = async {
        let mut is_last = false;
        while !is_last {
            client.pause(0..40).await;
            is_last = is_complete.load(Relaxed);
            let (_, entries) = insist(client, "XRANGE", |it| range_if_any(it, KEY, (0, 0))).await;
            note(&entries);
            let Some(&(last, _)) = entries.last() else {
                continue;
            };
            match client.rng.per_mille(500) {
                true => insist(client, "DEL", |it| delete_up_to(it, KEY, Some(last))).await,
                false => insist(client, "EXPIRE", |it| expire_up_to(it, KEY, last)).await,
            };
        }
    };
    tokio::join!(producing, draining, trimming);
    let unread = unread.into_inner();
    match unread.is_empty() {
        true => Ok(()),
        false => violated(
            "drained",
            format!("the entries {unread:?} are deleted unread"),
        ),
    }
}

/// One consumer takes entries and never finishes them. Another one claims them, and removes it.
async fn retire_consumer(client: &mut Client) -> Check {
    let numbers = Vec::from_iter(0..ENTRIES);
    insist(client, "XGROUP CREATE", |it| create_group(it, RETIRED)).await;
    insist(client, "XADD", |it| add(it, RETIRED.0, &numbers)).await;
    let (mut taker, is_complete) = (client.fork(), AtomicBool::new(false));
    let taking = async {
        let take = |it| read_new(it, RETIRED, 2);
        while !insist(&mut taker, "XREADGROUP", take).await.1.is_empty() {
            taker.pause(0..40).await;
        }
        is_complete.store(true, Relaxed);
    };
    let mut unclaimed = BTreeSet::from_iter(0..ENTRIES);
    let inheriting = async {
        let mut is_last = false;
        while !is_last {
            is_last = is_complete.load(Relaxed);
            let (_, listed) = insist(client, "XPENDING", |it| pending(it, RETIRED)).await;
            let (_, entries) = insist(client, "XAUTOCLAIM", |it| claim(it, HEIR, 0)).await;
            unclaimed.retain(|number| entries.iter().all(|it| it.1 != *number));
            let ids = Vec::from_iter(entries.iter().map(|it| it.0));
            insist(client, "XACK", |it| acknowledge(it, HEIR, &ids)).await;
            insist(client, "DELCONSUMER", |it| {
                remove_consumer(it, RETIRED, &listed)
            })
            .await;
            client.pause(0..40).await;
        }
    };
    tokio::join!(taking, inheriting);
    match unclaimed.is_empty() {
        true => Ok(()),
        false => violated(
            "retired",
            format!("the entries {unclaimed:?} are dropped with their consumer"),
        ),
    }
}
