//! `quipu bench consume`.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use quipu_client::{Assignment, ConsumerConfig, EndOffset, StartOffset};
use tokio::time::Instant;

use super::report::{self, Throughput};
use crate::connect::ConnectArgs;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  quipu bench consume
  quipu bench consume --topic orders --consumers 4")]
pub(crate) struct BenchConsumeArgs {
    /// The topic to read, from its start to its current end
    #[arg(long, default_value = "bench")]
    topic: String,
    /// Stop each consumer after N records
    #[arg(long, value_name = "N")]
    records: Option<u64>,
    /// The number of consumers, each with its own connection. They share the partitions
    #[arg(long, default_value_t = 1, value_name = "N")]
    consumers: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(mut args: BenchConsumeArgs) -> Result<()> {
    ensure!(args.consumers > 0, "--consumers is 0: use at least 1");
    let client = args.connect.connect().await?;
    args.topic = client.operations().resolve_topic(&args.topic).await?;
    let admin = client.admin();
    let partitions = admin.describe_topic(&args.topic).await?.partitions.len();
    let started = Instant::now();
    let tasks: Vec<_> = (0..args.consumers)
        .map(|number| {
            let mine = (0..).take(partitions).skip(number).step_by(args.consumers);
            let assignments: Vec<_> = mine
                .map(|p| {
                    Assignment::new(&args.topic, p, StartOffset::Earliest).until(EndOffset::Latest)
                })
                .collect();
            tokio::spawn(consume(args.connect.clone(), assignments, args.records))
        })
        .collect();
    let (mut records, mut bytes) = (0, 0);
    for task in tasks {
        let (r, b) = task.await.context("a consumer failed")??;
        records += r;
        bytes += b;
    }
    let throughput = Throughput {
        records,
        bytes,
        elapsed: started.elapsed(),
    };
    report::print(args.json, &throughput, None)
}

/// Reads the assigned partitions. Returns the number of records and the bytes of their keys and
/// values.
pub(super) async fn consume(
    connect: ConnectArgs,
    assignments: Vec<Assignment>,
    max_records: Option<u64>,
) -> Result<(u64, u64)> {
    let client = connect.connect().await?;
    let mut consumer = client.consumer(ConsumerConfig {
        awaits_transactions: false,
        ..ConsumerConfig::default()
    });
    consumer.assign(assignments).await?;
    let (mut records, mut bytes) = (0, 0);
    while max_records.is_none_or(|max_records| records < max_records) {
        let Some(chunk) = consumer.next_batch().await else {
            break;
        };
        for record in &chunk?.records {
            let len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len) as u64;
            records += 1;
            bytes += len(&record.key) + len(&record.value);
        }
    }
    Ok((records, bytes))
}
