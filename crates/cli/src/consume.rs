//! `quipu consume`.

mod group;
mod last;

use std::pin::pin;

use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use futures::FutureExt;
use quipu_client::{
    Admin, Assignment, Client, ConsumerConfig, EndOffset, Isolation, Offset, OffsetSpec,
    StartOffset,
};

use crate::{
    connect::ConnectArgs,
    format::{Format, Printer},
    output::{self, Output},
    signals,
};

const EXAMPLES: &str = "\
Examples:
  quipu consume orders
  quipu consume orders --last 10 --follow
  quipu consume orders --from @-1h --timestamps
  quipu consume orders --partition 5 --from 100 --to 200
  quipu consume orders --group billing --follow
  quipu consume orders --isolation uncommitted
  quipu consume orders --format json > orders.json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    /// The topic to read
    topic: String,
    /// Read only this partition. Can be repeated
    #[arg(long, value_name = "P")]
    partition: Vec<u32>,
    /// Start at: earliest, latest, an offset, -N (N offsets before the end of each partition) or
    /// @TIME (@-1h, @2026-11-24T10:00:00Z or milliseconds since 1970)
    #[arg(
        long,
        value_name = "POSITION",
        default_value = "earliest",
        allow_hyphen_values = true
    )]
    from: StartOffset,
    /// Stop before: an offset, latest (the current end) or @TIME
    #[arg(long, value_name = "POSITION")]
    to: Option<StartOffset>,
    /// Print the last N records of all partitions together, in the order of their timestamps
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "to", "count", "group"])]
    last: Option<usize>,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Read as a member of this consumer group. The group's members share the partitions, and the
    /// group continues after the last record that it has read; --from applies only to partitions
    /// without a stored offset
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["partition", "to"])]
    group: Option<String>,
    /// Wait for new records at the end of the topic
    #[arg(long, short)]
    follow: bool,
    /// Which records of transactions to read
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "committed")]
    isolation: IsolationArg,
    /// How to print a record
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
    /// Begin each line with the record's timestamp; for --format text
    #[arg(long)]
    timestamps: bool,
    /// The client id, which determines the quota
    #[arg(long, value_name = "ID", default_value = "quipu-consume")]
    client_id: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum IsolationArg {
    /// Skip aborted transactions. A partition ends before its oldest open transaction
    Committed,
    /// Read the records of open and aborted transactions too
    Uncommitted,
}

impl ConsumeArgs {
    fn consumer_config(&self) -> ConsumerConfig {
        let isolation = match self.isolation {
            IsolationArg::Committed => Isolation::ReadCommitted,
            IsolationArg::Uncommitted => Isolation::ReadUncommitted,
        };
        ConsumerConfig {
            isolation,
            ..ConsumerConfig::default()
        }
    }

    /// Returns the offset up to which a partition can be read without waiting.
    async fn readable_end(&self, admin: &Admin, partition: u32) -> Result<Offset> {
        let at = match self.isolation {
            IsolationArg::Committed => OffsetSpec::LastStable,
            IsolationArg::Uncommitted => OffsetSpec::Latest,
        };
        Ok(admin.list_offset(&self.topic, partition, at).await?.offset)
    }

    fn printer(&self) -> Result<Printer> {
        ensure!(
            !self.timestamps || self.format == Format::Text,
            "--timestamps works only with --format text; JSON always includes the timestamp"
        );
        Ok(Printer {
            format: self.format,
            timestamps: self.timestamps,
        })
    }
}

pub(crate) async fn run(args: ConsumeArgs) -> Result<()> {
    let printer = args.printer()?;
    let client = args.connect.connect_as(&args.client_id).await?;
    if let Some(group) = &args.group {
        return signals::finish_on_signal(|stop| {
            group::run(&args, &client, group, Output::new(printer), stop)
        })
        .await;
    }
    let admin = client.admin();
    let partitions = partitions(&args, &admin).await?;
    let assignments = match args.last {
        Some(count) => {
            let ends = last::print(&args, &client, &partitions, count, printer).await?;
            if !args.follow {
                return Ok(());
            }
            let rest = ends.into_iter();
            rest.map(|(partition, end)| {
                Assignment::new(&args.topic, partition, StartOffset::Offset(end))
            })
            .collect()
        }
        None => assignments(&args, &admin, partitions).await?,
    };
    print_records(&args, &client, assignments, Output::new(printer)).await
}

/// Returns the partitions to read.
async fn partitions(args: &ConsumeArgs, admin: &Admin) -> Result<Vec<u32>> {
    let known = admin.describe_topic(&args.topic).await?.partitions.len();
    let mut partitions = args.partition.clone();
    partitions.sort_unstable();
    partitions.dedup();
    if partitions.is_empty() {
        partitions = (0..).take(known).collect();
    }
    for partition in &partitions {
        ensure!(
            (*partition as usize) < known,
            "topic {:?} has no partition {partition}: its partitions are 0 to {}",
            args.topic,
            known.saturating_sub(1)
        );
    }
    Ok(partitions)
}

async fn assignments(
    args: &ConsumeArgs,
    admin: &Admin,
    partitions: Vec<u32>,
) -> Result<Vec<Assignment>> {
    let mut assignments = Vec::new();
    for partition in partitions {
        if let (StartOffset::Offset(offset), false) = (args.from, args.follow) {
            let latest = admin.list_offset(&args.topic, partition, OffsetSpec::Latest);
            let latest = latest.await?.offset;
            ensure!(
                offset <= latest,
                "--from {offset} is past the end of partition {partition} of topic {:?}, which is {latest}: use a smaller offset, or --follow to wait",
                args.topic
            );
        }
        let end = end(args, admin, partition).await?;
        assignments.push(Assignment::new(&args.topic, partition, args.from).until(end));
    }
    Ok(assignments)
}

async fn end(args: &ConsumeArgs, admin: &Admin, partition: u32) -> Result<EndOffset> {
    Ok(match args.to {
        None if args.follow => EndOffset::Never,
        None | Some(StartOffset::Latest) => EndOffset::Latest,
        Some(StartOffset::Timestamp(time)) => EndOffset::Timestamp(time),
        Some(StartOffset::Offset(offset)) if args.follow => EndOffset::Offset(offset),
        Some(StartOffset::Offset(offset)) => {
            // Only `--follow` waits for records that do not exist yet.
            EndOffset::Offset(offset.min(args.readable_end(admin, partition).await?))
        }
        Some(StartOffset::Earliest | StartOffset::FromEnd(_)) => {
            bail!("--to takes an offset, latest or @TIME")
        }
    })
}

/// Prints records until the end. No signal handler is installed, so SIGINT and SIGTERM end the
/// process immediately.
async fn print_records(
    args: &ConsumeArgs,
    client: &Client,
    assignments: Vec<Assignment>,
    mut out: Output,
) -> Result<()> {
    let mut consumer = client.consumer(args.consumer_config());
    consumer.assign(assignments).await?;
    let mut closed = pin!(output::closed());
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 {
        let chunk = match consumer.next_batch().now_or_never() {
            Some(chunk) => chunk,
            None => {
                // Prints the available records before waiting for more.
                out.flush()?;
                tokio::select! {
                    chunk = consumer.next_batch() => chunk,
                    () = &mut closed => return Ok(()),
                }
            }
        };
        let Some(chunk) = chunk.transpose()? else {
            break;
        };
        out.print(&chunk, usize::try_from(left).unwrap_or(usize::MAX))?;
        left = left.saturating_sub(chunk.records.len() as u64);
    }
    out.flush()?;
    Ok(())
}
