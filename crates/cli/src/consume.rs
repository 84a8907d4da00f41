//! `quipu consume`.

mod decoding;
mod group;
pub(crate) mod key;
mod last;

use std::pin::pin;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use quipu_client::{Assignment, Baseline, Client, ConsumerBatch, Cursor, StartOffset};
use quipu_options::{DecodeArgs, ReadArgs, explain_read_error};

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
  quipu consume orders --where key=ada --last 1
  quipu consume orders --where city=Lima --where header.source=web --format csv > large.csv
  quipu consume orders refunds --follow
  quipu consume orders --from @-1h --timestamps
  quipu consume orders --from @-3h --to @-2h --merge-by-time
  quipu consume orders --partition 5 --from 100 --to 200
  quipu consume orders --group billing --follow
  quipu consume orders --isolation uncommitted
  quipu consume orders --decode
  quipu consume orders --registry http://localhost:8081
  quipu consume orders --format json > orders.json
  quipu consume orders --from @-1h --format arrow > orders.arrows";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Further topics to read. Each line of text then begins with its topic
    #[arg(value_name = "TOPIC", conflicts_with_all = ["last", "group", "merge_by_time"])]
    others: Vec<String>,
    /// Print the last N records of all partitions together, in the order of their timestamps
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "to", "count", "group", "exact_times", "merge_by_time"])]
    last: Option<usize>,
    /// Read as a member of this consumer group. The group's members share the partitions, and the
    /// group continues after the last record that it has read; --from applies only to partitions
    /// without a stored offset
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["partition", "to", "conditions", "exact_times", "merge_by_time"])]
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
    /// CSV for a spreadsheet. Text that would be a formula begins with an apostrophe
    Csv,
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
        ensure!(
            !is_arrow || self.others.is_empty(),
            "--format arrow has the columns of one topic: read each topic separately"
        );
        let format = match self.format {
            ConsumeFormat::Text => Format::Text,
            ConsumeFormat::Json => Format::Json,
            ConsumeFormat::Csv => Format::Csv,
            ConsumeFormat::Raw => Format::Raw,
            ConsumeFormat::Arrow => return Ok(None),
        };
        let timestamps = self.timestamps;
        Ok(Some(Printer {
            format,
            timestamps,
            topics: !self.others.is_empty(),
        }))
    }
}

pub(crate) async fn run(args: ConsumeArgs) -> Result<()> {
    let printer = args.printer()?.ok_or_else(exporter::execute)?;
    let mut decoding = Decoding::new(&args.decode, printer.format)?;
    let ConsumeArgs {
        read: mut args,
        others,
        group,
        last,
        decode,
        ..
    } = args;
    let client = args.connect().await?;
    decoding.connect(&client);
    let mut selector = args.selector(&client, &decode)?;
    if let Some(group) = &group {
        printer.print_heading()?;
        return signals::finish_on_signal(|stop| {
            group::run(&args, &client, group, printer, decoding, stop)
        })
        .await;
    }
    let out = Output::new(printer);
    let Some(count) = last else {
        let topics = select_topics(&args, &others, &client).await?;
        let mut streams = Vec::new();
        for (args, partitions) in &topics {
            streams.push(
                args.read(&client, partitions, args.selector(&client, &decode)?)
                    .await?,
            );
        }
        printer.print_heading()?;
        return print_records(
            stream::select_all(streams).boxed(),
            out,
            decoding,
            args.count,
        )
        .await;
    };
    let partitions = args.partitions(&client.admin()).await?;
    printer.print_heading()?;
    let steps = (&mut selector, &mut decoding);
    let ends = last::print(&args, &client, &partitions, count, printer, steps).await;
    let ends = ends.map_err(explain_read_error)?;
    if !args.follow {
        return Ok(());
    }
    let rest = ends.into_iter().map(|(partition, end)| {
        let start = StartOffset::Cursor(Cursor::with_baseline(end, Baseline::ANY));
        Assignment::new(&args.topic, partition, start)
    });
    let consumer = args.consumer(&client, rest.collect()).await?;
    let batches = stream::try_unfold(
        (consumer, selector),
        |(mut consumer, mut selector)| async move {
            let Some(mut batch) = consumer.next_batch().await.transpose()? else {
                return Ok(None);
            };
            selector.select(&mut batch).await?;
            anyhow::Ok(Some((batch, (consumer, selector))))
        },
    );
    print_records(
        batches.map_err(explain_read_error).boxed(),
        out,
        decoding,
        None,
    )
    .await
}

/// Returns the options and the partitions of each topic, once.
async fn select_topics(
    first: &ReadArgs,
    others: &[String],
    client: &Client,
) -> Result<Vec<(ReadArgs, Vec<u32>)>> {
    let mut topics = vec![(first.clone(), first.partitions(&client.admin()).await?)];
    for name in others {
        let mut args = first.clone();
        args.topic = client.operations().resolve_topic(name).await?;
        if topics.iter().all(|it| it.0.topic != args.topic) {
            let partitions = args.partitions(&client.admin()).await?;
            topics.push((args, partitions));
        }
    }
    Ok(topics)
}

/// Prints records until the end. No signal handler is installed, so SIGINT and SIGTERM end the
/// process immediately.
async fn print_records(
    mut batches: BoxStream<'_, Result<ConsumerBatch>>,
    mut out: Output,
    mut decoding: Decoding,
    count: Option<u64>,
) -> Result<()> {
    let mut left = count.map_or(usize::MAX, |it| usize::try_from(it).unwrap_or(usize::MAX));
    let mut closed = pin!(output::closed());
    loop {
        let chunk = match batches.next().now_or_never() {
            Some(chunk) => chunk,
            None => {
                // Prints the available records before waiting for more.
                out.flush()?;
                tokio::select! {
                    chunk = batches.next() => chunk,
                    () = &mut closed => return Ok(()),
                }
            }
        };
        let Some(mut chunk) = chunk.transpose()? else {
            return Ok(out.flush()?);
        };
        decoding.apply(&mut chunk, left).await?;
        out.print(&chunk, left)?;
        left = left.saturating_sub(chunk.records.len());
        // Each topic has its own count, and the others may wait for records.
        if left == 0 && out.has_several_topics() {
            return Ok(out.flush()?);
        }
    }
}
