//! `quipu bench produce`.

use std::{collections::VecDeque, io::stdin, sync::Arc, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::{FutureExt, future::try_join_all};
use parking_lot::Mutex;
use quipu_client::{DeliveryFuture, ErrorReason, NewTopic, Producer, ProducerConfig, Record};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep_until},
};

use super::{
    along::{DUE_HEADER, Reader, encode_due},
    report::{self, Latencies, Throughput},
};
use crate::{
    connect::ConnectArgs,
    units::{parse_bytes, parse_duration},
    values::{AcksArg, CompressionArg, DEFAULT_BATCH_BYTES},
};

/// The maximum number of latency samples. It is enough for the percentiles and too small to slow
/// down the run.
const MAX_SAMPLES: u64 = 200_000;
/// With `--duration`, the number of records is unknown. One in this many is a sample.
const TIMED_SAMPLE_EVERY: u64 = 64;
/// The ticks of Tokio's timer in a second.
const TIMER_RATE: u64 = 1000;
/// The size of the random data from which values are taken.
const POOL_BYTES: usize = 4 << 20;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  quipu bench produce --records 1000000 --record-size 100
  quipu bench produce --partitions 16 --producers 4
  quipu bench produce --outstanding 1 --records 10000
  quipu bench produce --tasks 16 --keys --partitions 12 --duration 10s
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
    /// Send for this time, instead of a number of records
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with_all = ["records", "rate", "read_along"])]
    duration: Option<Duration>,
    /// Give each record its own key of 8 bytes, which selects its partition
    #[arg(long)]
    keys: bool,
    /// The size of each record's value
    #[arg(long, default_value = "1KiB", value_name = "BYTES", value_parser = parse_bytes)]
    record_size: usize,
    /// The number of producers, each with its own connection
    #[arg(long, default_value_t = 1, value_name = "N")]
    producers: u64,
    /// The number of tasks that share each producer. A task awaits each send before its next one.
    /// It excludes --outstanding, --rate and --read-along
    #[arg(long, value_name = "N", conflicts_with_all = ["outstanding", "rate", "read_along"])]
    tasks: Option<u64>,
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
    /// The number of groups that read along, each with its own connection
    #[arg(long, default_value_t = 1, value_name = "N", requires = "read_along")]
    groups: usize,
    /// Before the measurement, each producer sends one more record to each partition
    #[arg(long)]
    warm_up: bool,
    /// Print `ready` to standard error before the measurement. Wait for a line of input then, and
    /// again after the results, so that a profiler can leave out the setup
    #[arg(long)]
    pause: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: BenchProduceArgs) -> Result<()> {
    ensure!(args.producers > 0, "--producers is 0: use at least 1");
    ensure!(args.tasks != Some(0), "--tasks is 0: use at least 1");
    ensure!(args.groups > 0, "--groups is 0: use at least 1");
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
    for _ in 0..args.producers {
        // Connections are made before the measurement starts.
        producers.push(producer(&args).await?);
    }
    let groups = if args.read_along { args.groups } else { 0 };
    let join = |_| async { Reader::join(args.connect.connect().await?, &args.topic).await };
    let mut readers = try_join_all((0..groups).map(join)).await?;
    if args.warm_up {
        warm_up(&args, &producers, &mut readers).await?;
    }
    if args.pause {
        eprintln!("ready");
        await_line().await?;
    }
    let started = Instant::now();
    let reading = readers.into_iter().map(|mut reader| {
        let records = args.records;
        let task = tokio::spawn(async move {
            let latencies = reader.read(records, started).await?;
            anyhow::Ok((reader, latencies))
        });
        async { task.await.context("a group failed")? }
    });
    let producing = (0..).zip(producers).map(|(number, producer)| {
        let load = Load {
            args: Arc::clone(&args),
            shared: Arc::clone(&shared),
            producer,
            started,
            number,
        };
        load.spawn()
    });
    let (read, sent) = tokio::try_join!(try_join_all(reading), try_join_all(producing))?;
    let records = sent.iter().sum();
    let throughput = Throughput {
        records,
        bytes: records * args.record_bytes(),
        elapsed: started.elapsed(),
    };
    let mut latencies = shared.latencies.lock().clone();
    for (_, deliveries) in &read {
        latencies.add(deliveries)?;
    }
    report::print(args.json, &throughput, Some(&latencies))?;
    if args.pause {
        await_line().await?;
    }
    try_join_all(read.into_iter().map(|(reader, _)| reader.close())).await?;
    Ok(())
}

impl BenchProduceArgs {
    fn record_bytes(&self) -> u64 {
        (self.record_size + if self.keys { size_of::<u64>() } else { 0 }) as u64
    }

    /// Whether the records are at least a tick of the timer apart. The timer would delay each by
    /// about as long as a commit takes, so a thread paces them.
    fn is_sparse(&self) -> bool {
        self.rate.is_some_and(|rate| rate <= TIMER_RATE)
    }
}

/// Makes the connections to all leaders and the files of all partitions, and starts all fetches.
async fn warm_up(
    args: &BenchProduceArgs,
    producers: &[Producer],
    readers: &mut [Reader],
) -> Result<()> {
    let client = args.connect.connect().await?;
    let topic = client.admin().describe_topic(&args.topic).await?;
    let sends = producers.iter().flat_map(|producer| {
        let partitions = (0..).take(topic.partitions.len());
        partitions.map(|p| producer.send(Record::new(&args.topic).partition(p).value("")))
    });
    let records = try_join_all(sends).await?.len() as u64;
    for reader in readers {
        reader.read(records, Instant::now()).await?;
    }
    Ok(())
}

async fn await_line() -> Result<()> {
    spawn_blocking(|| stdin().read_line(&mut String::new())).await??;
    Ok(())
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
#[derive(Clone)]
struct Load {
    args: Arc<BenchProduceArgs>,
    shared: Arc<Shared>,
    producer: Producer,
    started: Instant,
    number: u64,
}

impl Load {
    /// Returns the number of acknowledged records.
    async fn spawn(self) -> Result<u64> {
        if let Some(tasks) = self.args.tasks {
            return self.run_tasks(tasks).await;
        }
        if !self.args.is_sparse() {
            let task = tokio::spawn(self.stream());
            return task.await.context("a producer failed")?;
        }
        let (runtime, (finish, finished)) = (Handle::current(), oneshot::channel());
        thread::Builder::new().spawn(move || drop(finish.send(runtime.block_on(self.stream()))))?;
        finished.await.context("a producer failed")?
    }

    async fn run_tasks(self, tasks: u64) -> Result<u64> {
        let (first, step) = (self.number * tasks, self.args.producers * tasks);
        let running = (first..first + tasks).map(|index| {
            let task = tokio::spawn(self.clone().await_each(index, step));
            async { task.await.context("a task failed")? }
        });
        let sent = try_join_all(running).await?;
        self.producer.close().await?;
        Ok(sent.iter().sum())
    }

    async fn await_each(self, mut index: u64, step: u64) -> Result<u64> {
        let (mut sent, mut now) = (0, Instant::now());
        while self.includes(index, now) {
            let key = index.to_be_bytes();
            self.producer.send(self.record(index, &key)).await?;
            let began = std::mem::replace(&mut now, Instant::now());
            self.shared.latencies.lock().record(now - began);
            (sent, index) = (sent + 1, index + step);
        }
        Ok(sent)
    }

    async fn stream(self) -> Result<u64> {
        let sample_every = match self.args.duration {
            Some(_) => TIMED_SAMPLE_EVERY,
            None => self.args.records.div_ceil(MAX_SAMPLES).max(1),
        };
        let mut pending = VecDeque::new();
        let (mut index, mut due) = (self.number, self.started);
        while self.includes(index, due) {
            due = self.due(index).await;
            let is_sample = (index / self.args.producers).is_multiple_of(sample_every);
            let due_header = encode_due(due - self.started);
            let headers = [(DUE_HEADER, Some(&due_header[..]))];
            let headers = &headers[..usize::from(is_sample && self.args.read_along)];
            let key = index.to_be_bytes();
            let record = self.record(index, &key).headers(headers);
            let delivery = self.producer.enqueue(record).await?;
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
        Ok(index / self.args.producers)
    }

    fn includes(&self, index: u64, now: Instant) -> bool {
        match self.args.duration {
            Some(duration) => now - self.started < duration,
            None => index < self.args.records,
        }
    }

    /// Waits until a record is due and returns the time from which its latency counts.
    async fn due(&self, index: u64) -> Instant {
        let Some(rate) = self.args.rate else {
            return Instant::now();
        };
        let due = self.started + Duration::from_secs_f64(index as f64 / rate as f64);
        let now = Instant::now();
        if now < due && self.args.is_sparse() {
            #[expect(clippy::disallowed_methods, reason = "this load has its own thread")]
            thread::sleep(due - now);
            // The broker is not to blame if this thread wakes late.
            return Instant::now();
        }
        if now < due {
            sleep_until(due).await;
        }
        due
    }

    fn record<'a>(&'a self, index: u64, key: &'a [u8]) -> Record<'a> {
        let record = Record::new(&self.args.topic).value(self.value(index));
        match self.args.keys {
            true => record.key(key),
            false => record,
        }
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
