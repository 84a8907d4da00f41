//! The clients of Redis Streams: groups with claims, trims, streams that end, and keys.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | A confirmed entry stays and reaches each group, unless a command has removed it |
//! | `ids` | An entry has one id, and that is above the ids that were confirmed before |
//! | `definite` | An entry whose error was definite is not stored |
//! | `once` | A group delivers an entry as a new one only once |
//! | `settled` | An entry cannot be claimed after its acknowledgement was confirmed |
//! | `removed` | An entry is gone after a trim, an `XDEL` or a `DEL` was confirmed, and after its stream has expired |
//! | `drained` | The `DEL`, `EXPIRE` or `XTRIM` after an `XRANGE` removes no entry that a client of any protocol has added in between |
//! | `retired` | The `DELCONSUMER` after a claim drops no entry that the consumer has got in between |
//! | `whole` | A transaction that adds to a set and to two streams does all of it once or nothing, and no other transaction sees a part |
//! | `keys` | A read is not outdated, and `SET NX` has one winner, whose reply says so |
//! | `unshared` | A stream and a value never get one key, even if the leader of the keyspace lacks metadata |
//! | `returned` | A node that stops during a pop returns the job once, also if it crashes after its next start or the key has another type. A full disk does not hold up its stop |

mod account;
mod commands;
mod drains;
mod expiry;
mod keys;
mod rivals;
mod stops;
mod stragglers;
mod transactions;

use std::sync::Arc;

use parking_lot::Mutex;
use quipu_broker::Outcome;
use tokio::{task::JoinSet, time::Instant};

use self::{
    account::Stream,
    commands::{Entry, Reader, Removal},
    keys::Keys,
};
use super::{Ending, in_time, insist};
use crate::{
    brokers::client::{Client, Result},
    invariants::Check,
    trace::note,
};

const GROUPS: [&str; 2] = ["fast", "slow"];
const MAX_LENGTH: u64 = 60;

/// The way in which a stream loses entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Upkeep {
    Nothing,
    ByIds,
    ByLength,
}

/// The state that the clients of one stream share.
#[derive(Clone, Debug)]
struct Work {
    key: &'static str,
    stream: Arc<Mutex<Stream>>,
    ending: Ending,
}

pub(super) async fn run(client: &mut Client, faults: impl Future<Output = ()>) -> Check {
    let (ending, keys, mut sources) = (Ending::default(), Keys::default(), JoinSet::new());
    let work = |key| Work {
        key,
        stream: Arc::default(),
        ending: ending.clone(),
    };
    let lasting = [
        (work("whole"), Upkeep::Nothing),
        (work("by:ids"), Upkeep::ByIds),
        (work("capped"), Upkeep::ByLength),
    ];
    for (work, upkeep) in &lasting {
        for group in GROUPS {
            let create = |session| commands::create_group(session, Reader(work.key, group, ""));
            in_time("XGROUP CREATE", insist(client, group, create)).await?;
        }
        for _ in 0..2 {
            sources.spawn(work.clone().produce(client.fork()));
        }
        for (group, consumer) in [(0, "a"), (0, "b"), (1, "a")] {
            sources.spawn(work.clone().consume(client.fork(), group, consumer));
        }
        sources.spawn(work.clone().trim(client.fork(), *upkeep));
    }
    sources.spawn(work("again").recreate(client.fork()));
    sources.spawn(work("brief").expire(client.fork()));
    keys.start(client, &ending, &mut sources);
    transactions::start(client, &ending, &mut sources);
    faults.await;
    ending.begin(sources).await?;
    for (work, _) in &lasting {
        in_time("the reading of a stream", work.finish(client)).await?;
    }
    in_time("the reading of the keys", keys.finish(client)).await?;
    in_time(
        "the completion of transactions",
        transactions::finish(client),
    )
    .await?;
    stragglers::check(client).await?;
    stops::check(client).await?;
    drains::check(client).await?;
    rivals::check(client).await?;
    stops::check_full_disk(client).await
}

impl Work {
    async fn produce(self, mut client: Client) {
        while !self.ending.has_begun() {
            client.pause(50..900).await;
            self.add(&mut client).await;
        }
    }

    async fn add(&self, client: &mut Client) {
        let (node, count) = (client.any_node(), client.rng.within(1..5) as usize);
        let (numbers, floor) = self.stream.lock().reserve(count);
        let adding = client.on(node, |it| commands::add(it, self.key, &numbers));
        let added = adding.await;
        note!(
            client.cluster.trace,
            "XADD {} {numbers:?} on node {node}: {added:?}",
            self.key
        );
        let mut stream = self.stream.lock();
        match added {
            Ok(first) => {
                let confirmed = stream.confirmed(&numbers, first, floor);
                client.cluster.invariants.note(confirmed);
            }
            Err(error) if error.outcome == Outcome::Definite => stream.refused(&numbers),
            Err(_) => {}
        }
    }

    async fn consume(self, mut client: Client, group: usize, consumer: &'static str) {
        while !self.ending.has_begun() {
            client.pause(50..600 + 3000 * group as u64).await;
            let idle_ms = client.rng.within(0..3000).cast_signed();
            let idle_ms = client.rng.per_mille(200).then_some(idle_ms);
            let consuming = self.consume_once(&mut client, (group, consumer), idle_ms);
            if let Err(error) = consuming.await {
                note!(client.cluster.trace, "consumer of {}: {error}", self.key);
            }
        }
    }

    /// Reads new entries, or claims idle ones, and acknowledges most of them. Returns their number.
    async fn consume_once(
        &self,
        client: &mut Client,
        (group, consumer): (usize, &str),
        idle_ms: Option<i64>,
    ) -> Result<usize> {
        let reader = Reader(self.key, GROUPS[group], consumer);
        let (node, count) = (client.any_node(), client.rng.within(1..40));
        let asked_at = Instant::now();
        let reading = client.on(node, |session| async move {
            match idle_ms {
                Some(idle_ms) => commands::claim(session, reader, idle_ms).await,
                None => commands::read_new(session, reader, count).await,
            }
        });
        let mut entries = reading.await?;
        let (found, is_new) = (entries.len(), idle_ms.is_none());
        for entry in &entries {
            let noted = self
                .stream
                .lock()
                .delivered(*entry, group, is_new, asked_at);
            client.cluster.invariants.note(noted);
        }
        entries.retain(|_| self.ending.has_begun() || client.rng.per_mille(900));
        if !entries.is_empty() {
            self.stream.lock().processed(&entries, group);
            let (node, ids) = (
                client.any_node(),
                Vec::from_iter(entries.iter().map(|it| it.0)),
            );
            let acknowledging = client.on(node, |it| commands::acknowledge(it, reader, &ids));
            acknowledging.await?;
            self.stream.lock().acknowledged(&entries, group);
        }
        Ok(found)
    }

    async fn trim(self, mut client: Client, upkeep: Upkeep) {
        while upkeep != Upkeep::Nothing && !self.ending.has_begun() {
            client.pause(200..3000).await;
            let (trims, back) = (client.rng.per_mille(300), client.rng.within(0..60) as usize);
            let removal = match upkeep {
                Upkeep::ByLength => Some(Removal::MaxLength(MAX_LENGTH)),
                _ if trims => self.stream.lock().recent_id(back + 60).map(Removal::MinId),
                _ => self.stream.lock().recent_id(back).map(Removal::Entry),
            };
            let Some(removal) = removal else { continue };
            let (node, newest) = (client.any_node(), self.stream.lock().may_remove(removal));
            let removing = client.on(node, |it| commands::remove(it, self.key, removal));
            let removed = removing.await;
            note!(
                client.cluster.trace,
                "{removal:?} in {} on node {node}: {removed:?}",
                self.key
            );
            if removed.is_ok() {
                self.stream.lock().has_removed(removal, newest);
            }
        }
    }

    /// Returns all entries. A missing stream has none.
    async fn read_all(&self, client: &mut Client) -> Vec<Entry> {
        let mut all: Vec<Entry> = Vec::new();
        loop {
            let first = all.last().map_or((0, 0), |(id, _)| (id.0, id.1 + 1));
            let range = |session| commands::range_if_any(session, self.key, first);
            match insist(client, self.key, range).await.1 {
                page if page.is_empty() => return all,
                page => all.extend(page),
            }
        }
    }

    /// Fills a stream, checks it, and deletes it.
    async fn recreate(self, mut client: Client) {
        while !self.ending.has_begun() {
            client.pause(100..4000).await;
            for _ in 0..client.rng.within(1..4) {
                self.add(&mut client).await;
            }
            let stored = self.read_all(&mut client).await;
            let checked = self.stream.lock().check_stored(&stored);
            client.cluster.invariants.note(checked);
            insist(&mut client, "DEL", |it| {
                commands::delete_stream(it, self.key)
            })
            .await;
            self.stream.lock().deleted();
        }
    }

    /// Lets each group finish its entries, and closes the account.
    async fn finish(&self, client: &mut Client) {
        for group in 0..GROUPS.len() {
            for idle_ms in [None, Some(0)] {
                // A claim can also end without entries after it has examined only removed ones.
                let mut empty_replies = 0;
                while empty_replies < 10 {
                    match self.consume_once(client, (group, "last"), idle_ms).await {
                        Ok(0) => empty_replies += 1,
                        _ => client.pause(10..50).await,
                    }
                }
            }
        }
        let stored = self.read_all(client).await;
        let (mut stream, invariants) = (self.stream.lock(), &client.cluster.invariants);
        invariants.count_acknowledged(stream.count_confirmed());
        invariants.note(stream.check_stored(&stored));
        invariants.note(stream.check_processed());
    }
}
