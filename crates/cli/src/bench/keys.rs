//! `quipu bench keys`.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use quipu_client::{Client, Condition, KeyStream, NewTopic, ProducerConfig, Record};
use quipu_model::KEY_INDEX;
use rand::Rng;
use tokio::{task::JoinSet, time::Instant};

use super::report::{self, Latencies, Throughput};
use crate::{
    connect::ConnectArgs,
    units::{parse_bytes, parse_duration},
};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu bench keys fill --keys 1000 --records-per-key 100
  quipu bench keys history --keys 1000 --records-per-key 100 --tasks 1
  quipu bench keys command --keys 1000 --duration 30s")]
pub(crate) struct BenchKeysArgs {
    /// What to do: fill creates the topic with an index of keys. On random keys of it, last reads
    /// the last record, history reads all, and command reads the last one and appends on that
    /// condition. Each operation counts as one record
    #[arg(value_enum)]
    operation: Operation,
    /// The topic
    #[arg(long, default_value = "bench-keys")]
    topic: String,
    /// The number of partitions, for fill
    #[arg(long, default_value_t = 1, value_name = "N")]
    partitions: u32,
    /// The number of keys
    #[arg(long, default_value = "100000", value_name = "N")]
    keys: NonZeroU64,
    /// The records that fill writes for each key, and that history expects at least
    #[arg(long, default_value = "1", value_name = "N")]
    records_per_key: NonZeroU64,
    /// The size of each record's value
    #[arg(long, default_value = "100", value_name = "BYTES", value_parser = parse_bytes)]
    record_size: usize,
    /// The number of tasks. A task awaits each operation before its next one
    #[arg(long, default_value = "256", value_name = "N")]
    tasks: NonZeroU64,
    /// The time for which operations begin
    #[arg(long, default_value = "10s", value_name = "TIME", value_parser = parse_duration)]
    duration: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Operation {
    Fill,
    Command,
    Last,
    History,
}

struct Load {
    args: BenchKeysArgs,
    client: Client,
    value: Bytes,
}

pub(crate) async fn run(args: BenchKeysArgs) -> Result<()> {
    let mut value = vec![0; args.record_size];
    rand::rng().fill_bytes(&mut value);
    let load = Load {
        client: args.connect.connect().await?,
        value: value.into(),
        args,
    };
    match load.args.operation {
        Operation::Fill => load.fill().await,
        _ => Arc::new(load).measure().await,
    }
}

fn key_name(number: u64) -> String {
    format!("{number:08}")
}

impl Load {
    /// Writes the keys in rounds, so that other keys lie between the records of a key.
    async fn fill(&self) -> Result<()> {
        let args = &self.args;
        let topic = NewTopic::new(&args.topic).partitions(args.partitions);
        let topic = topic.config(KEY_INDEX, true).config("retention.ms", -1);
        self.client.admin().create_topic(topic).await?;
        let producer = self.client.producer(ProducerConfig::default()).await?;
        let (started, records) = (
            Instant::now(),
            args.keys.saturating_mul(args.records_per_key),
        );
        for number in 0..records.get() {
            let record = Record::new(&args.topic).key(key_name(number % args.keys));
            drop(producer.enqueue(record.value(&self.value)).await?);
        }
        // This reports the failures of all records.
        producer.close().await?;
        report::print(args.json, &self.throughput(records.get(), started), None)
    }

    async fn measure(self: Arc<Self>) -> Result<()> {
        // The first call to a leader connects to it.
        for _ in 0..64 {
            self.random_key().last().await?;
        }
        let (started, mut tasks) = (Instant::now(), JoinSet::new());
        let latencies = Arc::new(parking_lot::Mutex::new(Latencies::new()?));
        for _ in 0..self.args.tasks.get() {
            let (load, latencies) = (Arc::clone(&self), Arc::clone(&latencies));
            tasks.spawn(async move {
                let mut done = 0;
                while started.elapsed() < load.args.duration {
                    let began = Instant::now();
                    load.operate(&load.random_key()).await?;
                    latencies.lock().record(began.elapsed());
                    done += 1;
                }
                anyhow::Ok(done)
            });
        }
        let mut operations = 0;
        while let Some(done) = tasks.join_next().await {
            operations += done.context("a task failed")??;
        }
        let throughput = self.throughput(operations, started);
        report::print(self.args.json, &throughput, Some(&latencies.lock()))
    }

    fn random_key(&self) -> KeyStream {
        let number = rand::random_range(0..self.args.keys.get());
        self.client.key(&self.args.topic, key_name(number))
    }

    async fn operate(&self, key: &KeyStream) -> Result<()> {
        const UNFILLED: &str = "a key lacks its records: run `quipu bench keys fill` with the same options, on a new topic";
        if self.args.operation == Operation::History {
            let found = key.read_retained().await?.records.len() as u64;
            ensure!(found >= self.args.records_per_key.get(), UNFILLED);
            return Ok(());
        }
        loop {
            let last = key.last().await?;
            ensure!(last.record.is_some(), UNFILLED);
            if self.args.operation == Operation::Last {
                return Ok(());
            }
            let unchanged = Condition::UnchangedSince(last.next_offset);
            match key
                .append([key.record().value(&self.value)], unchanged)
                .await
            {
                Err(error) if error.conflict().is_some() => {}
                appended => return Ok(appended.map(drop)?),
            }
        }
    }

    fn throughput(&self, records: u64, started: Instant) -> Throughput {
        let values = match self.args.operation {
            Operation::History => records * self.args.records_per_key.get(),
            _ => records,
        };
        Throughput {
            records,
            bytes: values * self.value.len() as u64,
            elapsed: started.elapsed(),
        }
    }
}
