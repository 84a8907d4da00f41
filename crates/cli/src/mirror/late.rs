//! `quipu mirror fetch-late`.

use std::{cell::Cell, io::Write};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::{StreamExt, stream};
use quipu_client::operations::{
    Operations,
    mirrors::{FetchLateRecordsRequest, MirrorState},
};
use serde_json::json;

use super::change::Selection;
use crate::{progress, table, terminal::stdout};

const MAX_CONCURRENT_PARTITIONS: usize = 4;
/// The first range can be that of an interrupted command. A live producer never lets them end.
const MAX_RANGES: usize = 2;

#[derive(Debug, Args)]
pub(super) struct LateArgs {
    /// Also fetch into compacted topics, where a late record replaces a newer value of its key
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    selection: Selection,
}

pub(super) async fn run(late: &LateArgs) -> Result<()> {
    let args = &late.selection;
    let (name, operations) = (&args.name, args.connect.connect().await?.operations());
    let mirror = operations.mirror(name).await?;
    let mut topics = args.topics(&mirror)?;
    topics.retain(|it| it.state() == MirrorState::Promoted);
    ensure!(
        !topics.is_empty(),
        "{} is not promoted, so the mirror still copies its records: see `quipu mirror status {name}`",
        args.subject()
    );
    let requests = topics.iter().flat_map(|topic| {
        // A partition that was added here has no figures of the source.
        let copied = topic.partitions.iter().filter(|it| it.leader > 0);
        let count = copied.clone().count() as u32;
        copied.map(move |it| {
            let request = FetchLateRecordsRequest {
                name: name.clone(),
                topic: topic.name.clone(),
                partition: it.partition,
                replaces_values: late.replace,
            };
            (request, count)
        })
    });
    let count = Cell::new(0);
    let fetching = stream::iter(requests).map(async |(request, partitions)| {
        let label = format!("{}/{}", request.topic, request.partition);
        let result = fetch(&operations, (&request, partitions), &count)
            .await
            .context(label);
        result.err().map(|it| format!("{it:#}"))
    });
    let problems: Vec<_> = fetching.buffered(MAX_CONCURRENT_PARTITIONS).collect().await;
    let (problems, mut out) = (Vec::from_iter(problems.into_iter().flatten()), stdout());
    progress::show("")?;
    match args.json {
        true => writeln!(
            out,
            "{}",
            json!({"records": count.get(), "problems": problems})
        )?,
        false => {
            writeln!(out, "fetched {} late record(s)", count.get())?;
            for problem in &problems {
                writeln!(out, "problem: {}", table::escape(problem))?;
            }
        }
    }
    ensure!(
        problems.is_empty(),
        "{} partition(s) still lack records of the source. Another run fetches no record twice",
        problems.len()
    );
    Ok(())
}

async fn fetch(
    operations: &Operations,
    (request, partitions): (&FetchLateRecordsRequest, u32),
    count: &Cell<u64>,
) -> Result<()> {
    let (mut ranges, mut deleted) = (0, 0);
    let last = loop {
        let part = operations.fetch_late_records(request).await?;
        count.update(|it| it + part.records);
        progress::show(&format!("fetched {} late record(s)", count.get()))?;
        deleted = part.deleted_records.max(deleted);
        ranges += usize::from(part.is_done);
        if part.is_done && (part.newer_records == 0 || ranges == MAX_RANGES) {
            break part;
        }
    };
    ensure!(
        deleted == 0,
        "the source has deleted {deleted} late record(s) before they were fetched"
    );
    ensure!(
        request.partition > 0 || last.source_partitions <= partitions,
        "the topic has got partitions from {partitions} on at the source: copy their records with a consumer"
    );
    let newer = last.newer_records;
    ensure!(
        newer == 0,
        "the source has {newer} newer record(s), or an open transaction: stop the producer, and run the command again"
    );
    Ok(())
}
