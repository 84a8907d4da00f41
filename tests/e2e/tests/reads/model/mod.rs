//! Draws late timestamps, transactions, deletions, compaction and failovers from a seed. Each
//! interface must return the records that a list in memory has, or name a loss that has happened.

mod interfaces;

use std::{collections::BTreeMap, env, time::Duration};

use anyhow::{Result, ensure};
use quipu_client::{
    Client, NewTopic, Offset, Producer, ProducerConfig, Record, TimestampMs, TransactionalProducer,
    TransactionalProducerConfig,
};
use quipu_tests::{Cluster, scratch};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep};

use self::interfaces::{INTERFACES, Query, Reader, Target};

const ROUNDS: usize = 8;
const KEYS: u32 = 12;
/// A segment then has a few records, so that deletions and compaction take whole segments.
const VALUE_BYTES: usize = 700;

#[derive(Clone, Debug)]
struct Written {
    offset: u64,
    time: i64,
    key: u32,
    is_tombstone: bool,
    is_committed: bool,
}

/// A topic with one partition, and all that was ever written to it.
struct Model {
    topic: &'static str,
    written: Vec<Written>,
    first: u64,
}

impl Model {
    fn new(topic: &'static str) -> Self {
        Self {
            topic,
            written: Vec::new(),
            first: 0,
        }
    }

    fn offsets(&self, wanted: impl Fn(&Written) -> bool) -> Vec<u64> {
        let committed = self.written.iter().filter(|it| it.is_committed);
        Vec::from_iter(committed.filter(|it| wanted(it)).map(|it| it.offset))
    }

    /// Returns the offset of each key's value after these records.
    fn table(&self, offsets: &[u64]) -> BTreeMap<u32, u64> {
        let mut table = BTreeMap::new();
        for it in (self.written.iter()).filter(|it| offsets.contains(&it.offset)) {
            match it.is_tombstone {
                true => table.remove(&it.key),
                false => table.insert(it.key, it.offset),
            };
        }
        table
    }
}

struct World {
    random: StdRng,
    cluster: Cluster,
    client: Client,
    producer: Producer,
    transactional: TransactionalProducer,
    /// It is ahead of the wall clock, so that no marker is newer than a record.
    clock: i64,
}

impl World {
    fn draw(&mut self, is_table: bool) -> Written {
        self.clock += 1000;
        let skew = match self.random.random_range(0..6) {
            0 => self.random.random_range(-90_000..90_000),
            _ => 0,
        };
        Written {
            offset: 0,
            time: self.clock + skew,
            key: self.random.random_range(0..KEYS),
            is_tombstone: is_table && self.random.random_bool(0.3),
            is_committed: true,
        }
    }

    async fn append(&mut self, model: &mut Model, mut written: Written) -> Result<()> {
        let stored = self.producer.send(record(model.topic, &written)).await?;
        written.offset = stored.offset.unwrap().get();
        model.written.push(written);
        Ok(())
    }

    /// Writes some records, and then a transaction with a plain record in its middle.
    async fn write(&mut self, model: &mut Model, is_table: bool) -> Result<()> {
        for _ in 0..self.random.random_range(5..15) {
            let written = self.draw(is_table);
            self.append(model, written).await?;
        }
        let (drawn, commits) = (
            [(); 3].map(|()| self.draw(is_table)),
            self.random.random_bool(0.5),
        );
        let transaction = self.transactional.begin().await?;
        for (number, mut written) in drawn.into_iter().enumerate() {
            let record = record(model.topic, &written);
            let stored = match number {
                1 => self.producer.send(record).await?,
                _ => transaction.send(record).await?,
            };
            written.offset = stored.offset.unwrap().get();
            written.is_committed = commits || number == 1;
            model.written.push(written);
        }
        // The markers follow the answer, so the next reads can meet an open transaction.
        match commits {
            true => transaction.commit().await?,
            false => transaction.abort().await?,
        }
        Ok(())
    }

    async fn fail_over(&mut self, topic: &str) -> Result<()> {
        let described = self.client.admin().describe_topic(topic).await?;
        let leader = described.partitions[0]
            .leader
            .as_ref()
            .map_or(1, |it| it.id);
        self.cluster.take(leader)?.kill()?;
        spawn(&mut self.cluster, leader)?;
        self.cluster.wait_ready(leader)?;
        let status = ["cluster", "status", "--wait", "120s"];
        self.cluster.client_ok(&status, b"").map(drop)
    }

    fn target(&mut self) -> Result<Target> {
        let node = self.cluster.node(self.random.random_range(1..=3))?;
        Ok(Target {
            client: self.client.clone(),
            grpc: node.grpc().to_owned(),
            http: node.http().to_owned(),
        })
    }
}

fn record<'a>(topic: &'a str, written: &Written) -> Record<'a> {
    let record = Record::new(topic).key(written.key.to_string());
    let record = record.timestamp(TimestampMs::new(written.time));
    match written.is_tombstone {
        true => record,
        false => record.value("x".repeat(VALUE_BYTES)),
    }
}

/// Reads one range of times through each interface. Returns whether it has lost records.
async fn check_range(world: &mut World, model: &Model) -> Result<bool> {
    let from = model.written[world.random.random_range(0..model.written.len())].time;
    let to = from + world.random.random_range(1..30_000);
    let is_lost = (model.written.iter()).any(|it| it.offset < model.first && it.time >= from);
    let expected = model.offsets(|it| (from..to).contains(&it.time));
    for interface in INTERFACES {
        let mut reader = Reader::new(interface, model.topic, Query::Times { from, to })?;
        let case = format!("{interface:?} from {from} to {to}");
        match reader.read(&world.target()?).await {
            Ok(()) => assert_eq!(reader.offsets, expected, "{case}"),
            Err(error) => assert!(
                is_lost && error.to_string().contains("deleted"),
                "{case}: {error:#}"
            ),
        }
    }
    Ok(is_lost)
}

/// Lets a reader continue. Returns whether it had to start again.
async fn continue_events(world: &mut World, model: &Model, reader: &mut Reader) -> Result<bool> {
    let (last, case) = (reader.offsets.last().copied(), reader.interface);
    let read = reader.read(&world.target()?).await;
    if let Err(error) = &read {
        let is_lost = last.is_some_and(|it| it + 1 < model.first);
        assert!(
            is_lost && error.to_string().contains("deleted"),
            "{case:?}: {error:#}"
        );
        *reader = Reader::new(case, model.topic, Query::All)?;
        reader.read(&world.target()?).await?;
    }
    let first = match (&read, last) {
        (Ok(()), Some(_)) => reader.offsets[0],
        _ => model.first,
    };
    assert_eq!(
        reader.offsets,
        model.offsets(|it| it.offset >= first),
        "{case:?}"
    );
    Ok(read.is_err())
}

/// Like [`continue_events`], for a reader that keeps the last value of each key.
async fn continue_table(world: &mut World, model: &Model, reader: &mut Reader) -> Result<bool> {
    let (case, deadline) = (reader.interface, Instant::now() + super::PATIENCE);
    let mut has_failed = false;
    while let Err(error) = reader.read(&world.target()?).await {
        assert!(
            error.to_string().contains("tombstones"),
            "{case:?}: {error:#}"
        );
        ensure!(Instant::now() < deadline, "{case:?}: {error:#}");
        (*reader, has_failed) = (Reader::new(case, model.topic, Query::All)?, true);
    }
    let all = model.offsets(|_| true);
    assert!(reader.offsets.is_sorted_by(|a, b| a < b), "{case:?}");
    assert!(reader.offsets.iter().all(|it| all.contains(it)), "{case:?}");
    assert_eq!(model.table(&reader.offsets), model.table(&all), "{case:?}");
    Ok(has_failed)
}

/// Deletes a key, and waits until each replica can have removed its tombstone.
async fn lose_a_tombstone(world: &mut World, table: &mut Model) -> Result<()> {
    let (admin, mut tombstone) = (world.client.admin(), world.draw(false));
    (tombstone.key, tombstone.is_tombstone) = (KEYS, true);
    world.append(table, tombstone).await?;
    let cursor = quipu_client::Cursor::at(Offset::new(table.written.last().unwrap().offset));
    let deadline = Instant::now() + super::PATIENCE;
    while admin.check_cursor(table.topic, 0, cursor).await.is_ok() {
        ensure!(Instant::now() < deadline, "the tombstone stays");
        let written = world.draw(false);
        world.append(table, written).await?;
        sleep(Duration::from_millis(300)).await;
    }
    Ok(())
}

fn spawn(cluster: &mut Cluster, node: u64) -> Result<()> {
    cluster.spawn_with(node, |it| it.argument("--console=read"))
}

async fn start(seed: u64, directory: &std::path::Path) -> Result<World> {
    let mut cluster = Cluster::prepare(directory.to_owned())?;
    for node in 1..=3 {
        spawn(&mut cluster, node)?;
    }
    (1..=3).try_for_each(|node| cluster.wait_ready(node))?;
    cluster.turn_balance_off()?;
    let addresses = Vec::from_iter(cluster.addresses().values().cloned());
    let client = Client::connect(addresses.join(",").as_str()).await?;
    let topic = |name| {
        NewTopic::new(name)
            .partitions(1)
            .config("segment.bytes", 4096)
    };
    let table = topic("table")
        .config("cleanup.policy", "compact")
        // After a crash before its first checkpoint, a log's open segment has the default size.
        .config("segment.ms", 1000)
        .config("min.cleanable.dirty.ratio", 0)
        .config("delete.retention.ms", 0);
    for topic in [topic("events"), table] {
        client.admin().create_topic(topic).await?;
    }
    let transactional = client.transactional_producer("p", TransactionalProducerConfig::default());
    Ok(World {
        random: StdRng::seed_from_u64(seed),
        producer: client.producer(ProducerConfig::default()).await?,
        transactional: transactional.await?,
        clock: std::time::UNIX_EPOCH.elapsed()?.as_millis() as i64 + 20 * 60_000,
        cluster,
        client,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn each_interface_returns_the_exact_records_or_an_error() -> Result<()> {
    let seed = env::var("QUIPU_SEED").map_or(Ok(1), |it| it.parse())?;
    println!("QUIPU_SEED={seed}");
    let dir = scratch()?;
    let world = &mut start(seed, dir.path()).await?;
    let (mut events, mut table) = (Model::new("events"), Model::new("table"));
    let readers = |topic| INTERFACES.map(|it| Reader::new(it, topic, Query::All).unwrap());
    let (mut of_events, mut of_table) = (readers("events"), readers("table"));
    let mut value = world.draw(false);
    value.key = KEYS;
    world.append(&mut table, value).await?;
    for round in 0..ROUNDS {
        world.write(&mut events, false).await?;
        world.write(&mut table, true).await?;
        if round > 1 && world.random.random_bool(0.4) {
            let kept = world.random.random_range(4..25).min(events.written.len());
            let first = events.written[events.written.len() - kept].offset;
            events.first = events.first.max(first);
            let before = Some(Offset::new(events.first));
            (world.client.admin().delete_records("events", 0, before)).await?;
        }
        if round % 3 == 1 {
            world.fail_over("events").await?;
        }
        check_range(world, &events).await?;
        for (of_events, of_table) in of_events.iter_mut().zip(&mut of_table) {
            if round == 0 || world.random.random_bool(0.4) {
                continue_events(world, &events, of_events).await?;
                continue_table(world, &table, of_table).await?;
            }
        }
    }
    // Whatever the seed has drawn, each interface meets both kinds of loss.
    world.write(&mut events, false).await?;
    events.first = events.written[events.written.len() - 4].offset;
    let before = Some(Offset::new(events.first));
    (world.client.admin().delete_records("events", 0, before)).await?;
    while !check_range(world, &events).await? {}
    lose_a_tombstone(world, &mut table).await?;
    for (of_events, of_table) in of_events.iter_mut().zip(&mut of_table) {
        assert!(continue_events(world, &events, of_events).await?);
        assert!(continue_table(world, &table, of_table).await?);
    }
    Ok(())
}
