//! `quipu bench produce`.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::FutureExt;
use parking_lot::Mutex;
use quipu_client::{DeliveryFuture, ErrorReason, NewTopic, Producer, ProducerConfig, Record};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use super::{
    along::{DUE_HEADER, Reader, encode_due},
    report::{self, Latencies, Throughput},
};
use crate::{
    connect::ConnectArgs,
    units::parse_bytes,
    values::{AcksArg, CompressionArg, DEFAULT_BATCH_BYTES},
};

/// The maximum number of latency samples. It is enough for the percentiles and too small to slow
/// down the run.
const MAX_SAMPLES: u64 = 200_000;
/// The size of the random data from which values are taken.
const POOL_BYTES: usize = 4 << 20;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  quipu bench produce --records 1000000 --record-size 100
  quipu bench produce --partitions 16 --producers 4
  quipu bench produce --outstanding 1 --records 10000
  quipu bench produce --rate 50000
  quipu bench produce --rate 50000 --read-along")]
pub(crate) struct BenchProduceArgs {
    /// The topic to write to. It is created if it does not exist
    #[arg(long, default_value = "bench")]
    topic: String,
    /// The number of partitions of the topic if it is created
    #[arg(long, default_value_t = 1, value_name = "N")]
    partitions: u32,
    /// The number of records of all producers together
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    records: u64,
    /// The size of each record's value
    #[arg(long, default_value = "1KiB", value_name = "BYTES", value_parser = parse_bytes)]
    record_size: usize,
    /// The number of producers, each with its own connection
    #[arg(long, default_value_t = 1, value_name = "N")]
    producers: u64,
    /// Send a batch once it has this size
    #[arg(long, default_value = DEFAULT_BATCH_BYTES, value_name = "BYTES", value_parser = parse_bytes)]
    batch_bytes: usize,
    /// The maximum number of unacknowledged batches for each partition and producer: 1 to 5
    #[arg(long, default_value_t = ProducerConfig::default().max_in_flight, value_name = "N")]
    in_flight: usize,
    /// The maximum number of unacknowledged records of each producer. To measure the latency of
    /// single records, set this to 1
    #[arg(long, value_name = "N")]
    outstanding: Option<usize>,
    /// The minimum time for which a batch waits for more records
    #[arg(long, default_value_t = ProducerConfig::default().linger.as_millis() as u64, value_name = "MS")]
    linger_ms: u64,
    /// How to compress batches
    #[arg(long, value_enum, default_value = "none")]
    compression: CompressionArg,
    /// When a record counts as acknowledged
    #[arg(long, value_enum, default_value = "all")]
    acks: AcksArg,
    /// Records per second of all producers together. Latency then includes the time that a record
    /// waits because the broker is slow
    #[arg(long, value_name = "N")]
    rate: Option<u64>,
    /// Read the records in a new consumer group, which is deleted afterwards. The time and the
    /// latency then end with the delivery. No other producer may write to the topic meanwhile
    #[arg(long)]
    read_along: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: BenchProduceArgs) -> Result<()> {
    ensure!(args.producers > 0, "--producers is 0: use at least 1");
    ensure!(args.rate != Some(0), "--rate is 0: use at least 1");
    ensure!(
        args.outstanding != Some(0),
        "--outstanding is 0: use at least 1"
    );
    ensure!(
        args.record_size < POOL_BYTES,
        "--record-size is {}: use less than {POOL_BYTES}",
        args.record_size
    );
    let args = Arc::new(args);
    create_topic(&args).await?;
    let mut pool = vec![0; POOL_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut pool);
    let shared = Arc::new(Shared {
        pool,
        latencies: Mutex::new(Latencies::new()?),
    });
    let mut producers = Vec::new();
    for number in 0..args.producers {
        // Connections are made before the measurement starts.
        let producer = producer(&args).await?;
        producers.push((number, producer));
    }
    let mut reader = match args.read_along {
        true => Some(Reader::join(args.connect.connect().await?, &args.topic).await?),
        false => None,
    };
    let started = Instant::now();
    let tasks: Vec<_> = producers
        .into_iter()
        .map(|(number, producer)| {
            let load = Load {
                args: Arc::clone(&args),
                shared: Arc::clone(&shared),
                producer,
                started,
                number,
            };
            tokio::spawn(load.run())
        })
        .collect();
    let producing = async {
        for task in tasks {
            task.await.context("a producer failed")??;
        }
        anyhow::Ok(())
    };
    let reading = async {
        match &mut reader {
            Some(reader) => reader.read(args.records, started).await.map(Some),
            None => Ok(None),
        }
    };
    let ((), deliveries) = tokio::try_join!(producing, reading)?;
    let throughput = Throughput {
        records: args.records,
        bytes: args.records * args.record_size as u64,
        elapsed: started.elapsed(),
    };
    if let Some(reader) = reader {
        reader.close().await?;
    }
    let latencies = deliveries.unwrap_or_else(|| shared.latencies.lock().clone());
    report::print(args.json, &throughput, Some(&latencies))
}

async fn create_topic(args: &BenchProduceArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    let topic = NewTopic::new(&args.topic).partitions(args.partitions);
    match client.admin().create_topic(topic).await {
        // A user that may write to an existing topic needs no right to create it.
        Err(error) if error.is_forbidden() => {
            let existing = client.admin().describe_topic(&args.topic).await;
            existing.map(drop).map_err(|_| error.into())
        }
        Err(error) if !error.is(ErrorReason::TopicAlreadyExists) => Err(error.into()),
        _ => Ok(()),
    }
}

async fn producer(args: &BenchProduceArgs) -> Result<Producer> {
    let client = args.connect.connect().await?;
    let config = ProducerConfig {
        acks: args.acks.into(),
        compression: args.compression.into(),
        linger: Duration::from_millis(args.linger_ms),
        batch_bytes: args.batch_bytes,
        max_in_flight: args.in_flight,
        ..ProducerConfig::default()
    };
    Ok(client.producer(config).await?)
}

struct Shared {
    pool: Vec<u8>,
    latencies: Mutex<Latencies>,
}

/// The load of one producer.
struct Load {
    args: Arc<BenchProduceArgs>,
    shared: Arc<Shared>,
    producer: Producer,
    started: Instant,
    number: u64,
}

impl Load {
    async fn run(self) -> Result<()> {
        let sample_every = self.args.records.div_ceil(MAX_SAMPLES).max(1);
        let mut pending = VecDeque::new();
        let mut index = self.number;
        while index < self.args.records {
            let due = self.due(index).await;
            let is_sample = (index / self.args.producers).is_multiple_of(sample_every);
            let due_header = encode_due(due - self.started);
            let headers = [(DUE_HEADER, Some(&due_header[..]))];
            let headers = &headers[..usize::from(is_sample && self.args.read_along)];
            let record = Record::new(&self.args.topic).value(self.value(index));
            let delivery = self.producer.enqueue(record.headers(headers)).await?;
            pending.push_back(match is_sample && !self.args.read_along {
                true => Outstanding::Sampled(self.sample(due, delivery)),
                false => Outstanding::Plain(delivery),
            });
            self.collect_finished(&mut pending).await?;
            index += self.args.producers;
        }
        self.producer.close().await?;
        for mut record in pending {
            record.acknowledged().await?;
        }
        Ok(())
    }

    /// Waits until a record is due and returns the due time.
    async fn due(&self, index: u64) -> Instant {
        let Some(rate) = self.args.rate else {
            return Instant::now();
        };
        let due = self.started + Duration::from_secs_f64(index as f64 / rate as f64);
        if Instant::now() < due {
            sleep_until(due).await;
        }
        due
    }

    /// Returns a different part of the pool for each record, so that batches do not compress well.
    fn value(&self, index: u64) -> &[u8] {
        let size = self.args.record_size;
        let places = (POOL_BYTES - size) as u64;
        let at = (index.wrapping_mul(7919) % places.max(1)) as usize;
        &self.shared.pool[at..at + size]
    }

    /// Measures the latency of a record in a task, which does not wait for the load.
    fn sample(&self, due: Instant, delivery: DeliveryFuture) -> JoinHandle<Result<()>> {
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            delivery.await?;
            shared.latencies.lock().record(due.elapsed());
            Ok(())
        })
    }

    async fn collect_finished(&self, pending: &mut VecDeque<Outstanding>) -> Result<()> {
        let max_pending = self
            .args
            .outstanding
            .map_or(usize::MAX, |outstanding| outstanding - 1);
        loop {
            let must_wait = pending.len() > max_pending;
            match pending.front_mut().map(Outstanding::acknowledged) {
                Some(oldest) if must_wait => oldest.await?,
                oldest => match oldest.and_then(FutureExt::now_or_never) {
                    Some(result) => result?,
                    None => return Ok(()),
                },
            }
            pending.pop_front();
        }
    }
}

/// A record that counts for `--outstanding`.
enum Outstanding {
    Plain(DeliveryFuture),
    Sampled(JoinHandle<Result<()>>),
}

impl Outstanding {
    async fn acknowledged(&mut self) -> Result<()> {
        match self {
            Self::Plain(delivery) => Ok(delivery.await.map(drop)?),
            Self::Sampled(task) => task.await.context("a latency sample failed")?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_the_size_of_the_client() {
        let bytes = parse_bytes(DEFAULT_BATCH_BYTES).unwrap();
        assert_eq!(bytes, ProducerConfig::default().batch_bytes);
    }
}
