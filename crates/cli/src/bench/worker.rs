//! `quipu bench worker`.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use anyhow::{Result, bail};
use clap::Args;
use quipu_client::{Assignment, EndOffset, Queue, StartOffset, Work, Worker, WorkerConfig};
use tokio::{
    sync::Notify,
    time::{Duration, Instant, timeout},
};

use super::{
    consume::consume,
    report::{self, Throughput},
};
use crate::connect::ConnectArgs;

/// The run fails if no record arrives for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  quipu bench worker
  quipu bench worker --topic orders --concurrency 256")]
pub(crate) struct BenchWorkerArgs {
    /// The topic to process, from its start to its current end
    #[arg(long, default_value = "bench")]
    topic: String,
    /// The group of the queue [default: a new one, which is deleted afterwards]
    #[arg(long)]
    group: Option<String>,
    /// The number of records processed at a time
    #[arg(long, default_value_t = 64, value_name = "N")]
    concurrency: usize,
    /// The number of records received in advance
    #[arg(long, default_value_t = 4096, value_name = "N")]
    prefetch: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// The records that the handler has received.
#[derive(Default)]
struct Count {
    records: AtomicU64,
    bytes: AtomicU64,
    goal: u64,
    reached: Notify,
}

pub(crate) async fn run(mut args: BenchWorkerArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    args.topic = client.operations().resolve_topic(&args.topic).await?;
    let admin = client.admin();
    let partitions = admin.describe_topic(&args.topic).await?.partitions.len();
    // Offsets do not give the number of records, because markers and aborted records have them too.
    let whole = |partition| {
        Assignment::new(&args.topic, partition, StartOffset::Earliest).until(EndOffset::Latest)
    };
    let assignments = (0..).take(partitions).map(whole).collect();
    let (goal, _) = consume(args.connect.clone(), assignments, None).await?;
    let count = Arc::new(Count {
        goal,
        ..Count::default()
    });
    let group = args.group.clone();
    let group = group.unwrap_or_else(|| format!("bench-{:016x}", rand::random::<u64>()));
    let group = client
        .operations()
        .resolve_group(&args.topic, &group)
        .await?;
    let config = WorkerConfig {
        concurrency: args.concurrency,
        prefetch: Some(args.prefetch),
        ..WorkerConfig::new(&group, args.topic.as_str())
    };
    let counting = Arc::clone(&count);
    let started = Instant::now();
    let worker = Worker::start(&client, config, move |work: Arc<Work>| {
        let count = Arc::clone(&counting);
        async move {
            count.add(&work);
            Ok(())
        }
    })
    .await?;
    count.wait().await?;
    worker.close().await?;
    let throughput = Throughput {
        records: count.records.load(Ordering::Relaxed),
        bytes: count.bytes.load(Ordering::Relaxed),
        elapsed: started.elapsed(),
    };
    if args.group.is_none() {
        // An unused queue would keep retention from deleting records.
        Queue::with_group(&client, &args.topic, &group)
            .delete()
            .await?;
    }
    report::print(args.json, &throughput, None)
}

impl Count {
    fn add(&self, work: &Work) {
        let value = work.record.value.as_ref();
        let bytes = value.map_or(0, |value| value.len() as u64);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.records.fetch_add(1, Ordering::Relaxed) + 1 >= self.goal {
            self.reached.notify_one();
        }
    }

    /// Waits until all records are processed. Fails if no record arrives for [`IDLE_TIMEOUT`].
    async fn wait(&self) -> Result<()> {
        let mut before = 0;
        while self.records.load(Ordering::Relaxed) < self.goal {
            let waited = timeout(IDLE_TIMEOUT, self.reached.notified()).await;
            let now = self.records.load(Ordering::Relaxed);
            if waited.is_err() && now == before {
                bail!(
                    "no record was processed for {IDLE_TIMEOUT:?}, after {now} of {}",
                    self.goal
                );
            }
            before = now;
        }
        Ok(())
    }
}
