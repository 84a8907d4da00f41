//! `quipu consume`.

mod decoding;
mod group;
mod last;

use std::pin::pin;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use futures::FutureExt;
use quipu_client::{Assignment, Client, StartOffset};
use quipu_options::{DecodeArgs, ReadArgs};

use self::decoding::Decoding;
use crate::{
    exporter,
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
  quipu consume orders --registry http://localhost:8081
  quipu consume orders --format json > orders.json
  quipu consume orders --from @-1h --format arrow > orders.arrows";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Print the last N records of all partitions together, in the order of their timestamps
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "to", "count", "group"])]
    last: Option<usize>,
    /// Read as a member of this consumer group. The group's members share the partitions, and the
    /// group continues after the last record that it has read; --from applies only to partitions
    /// without a stored offset
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["partition", "to"])]
    group: Option<String>,
    /// How to print a record
    #[arg(long, value_enum, default_value = "text")]
    format: ConsumeFormat,
    /// Begin each line with the record's timestamp; for --format text
    #[arg(long)]
    timestamps: bool,
    #[command(flatten)]
    decode: DecodeArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ConsumeFormat {
    /// Partition, offset, key and value, separated by tabs. A missing key or value is '-'; control
    /// characters and bytes that are not UTF-8 are escaped
    Text,
    /// One JSON object on each line, with all fields. `quipu produce --format json` reads it
    Json,
    /// The value and a newline
    Raw,
    /// An Arrow IPC stream with a column for each field, for DuckDB, Polars or pandas
    Arrow,
}

impl ConsumeArgs {
    /// Returns `None` for Arrow, which the exporter writes.
    fn printer(&self) -> Result<Option<Printer>> {
        let is_arrow = self.format == ConsumeFormat::Arrow;
        ensure!(
            !self.timestamps || self.format == ConsumeFormat::Text,
            "--timestamps works only with --format text; JSON and Arrow always include the timestamp"
        );
        ensure!(
            !is_arrow || (self.group.is_none() && self.last.is_none()),
            "--format arrow reads a range: use --from and --to instead of --group or --last"
        );
        let format = match self.format {
            ConsumeFormat::Text => Format::Text,
            ConsumeFormat::Json => Format::Json,
            ConsumeFormat::Raw => Format::Raw,
            ConsumeFormat::Arrow => return Ok(None),
        };
        let timestamps = self.timestamps;
        Ok(Some(Printer { format, timestamps }))
    }
}

pub(crate) async fn run(args: ConsumeArgs) -> Result<()> {
    let printer = args.printer()?.ok_or_else(exporter::execute)?;
    let mut decoding = Decoding::new(&args.decode, printer.format)?;
    let ConsumeArgs {
        read: mut args,
        group,
        last,
        ..
    } = args;
    let client = args.connect().await?;
    if let Some(group) = &group {
        return signals::finish_on_signal(|stop| {
            group::run(&args, &client, group, Output::new(printer), decoding, stop)
        })
        .await;
    }
    let admin = client.admin();
    let partitions = args.partitions(&admin).await?;
    let assignments = match last {
        Some(count) => {
            let ends =
                last::print(&args, &client, &partitions, count, printer, &mut decoding).await?;
            if !args.follow {
                return Ok(());
            }
            let rest = ends.into_iter();
            rest.map(|(partition, end)| {
                Assignment::new(&args.topic, partition, StartOffset::Offset(end))
            })
            .collect()
        }
        None => args.assignments(&admin, &partitions).await?,
    };
    print_records(&args, &client, assignments, Output::new(printer), decoding).await
}

/// Prints records until the end. No signal handler is installed, so SIGINT and SIGTERM end the
/// process immediately.
async fn print_records(
    args: &ReadArgs,
    client: &Client,
    assignments: Vec<Assignment>,
    mut out: Output,
    mut decoding: Decoding,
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
        let Some(mut chunk) = chunk.transpose()? else {
            break;
        };
        let count = usize::try_from(left).unwrap_or(usize::MAX);
        decoding.apply(&mut chunk, count).await?;
        out.print(&chunk, count)?;
        left = left.saturating_sub(chunk.records.len() as u64);
    }
    out.flush()?;
    Ok(())
}
