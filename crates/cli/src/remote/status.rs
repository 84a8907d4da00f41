//! `quipu remote status`.

use std::io::Write;

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::operations::{BucketStatus, TopicTiers};
use quipu_model::units::format_bytes;
use serde_json::{Value, json};

use super::time_of;
use crate::{connect::ConnectArgs, table, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu remote status
  quipu remote status --points")]
pub(super) struct StatusArgs {
    /// List the time of each restore point
    #[arg(long)]
    points: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(args: StatusArgs) -> Result<()> {
    let status = args.connect.connect().await?.operations().bucket().await?;
    match args.json {
        true => writeln!(stdout(), "{}", to_json(&status))?,
        false => print(&status, args.points)?,
    }
    ensure!(
        status.problems.is_empty(),
        "the bucket has {} problem(s)",
        status.problems.len()
    );
    Ok(())
}

fn print(status: &BucketStatus, lists_points: bool) -> Result<()> {
    let mut out = stdout();
    if status.url.is_empty() {
        writeln!(
            out,
            "the cluster has no bucket: run `quipu cluster config --set quipu.bucket.url=URL`"
        )?;
    } else {
        let mode = if status.read_only { " (read-only)" } else { "" };
        writeln!(out, "bucket          {}{mode}", table::escape(&status.url))?;
        let range = status.points.first().zip(status.points.last());
        let points = range.map_or_else(
            || "none".to_owned(),
            |(first, last)| {
                format!(
                    "{}, from {} to {}",
                    status.points.len(),
                    time_of(first),
                    time_of(last)
                )
            },
        );
        writeln!(out, "restore points  {points}\n")?;
        if lists_points {
            let rows: Vec<_> = status
                .points
                .iter()
                .map(|it| [time_of(it), it.partitions_behind.to_string()])
                .collect();
            table::write(&mut out, ["TIME", "PARTITIONS BEHIND"], &rows)?;
        } else {
            let rows: Vec<_> = status.topics.iter().map(row).collect();
            table::write(
                &mut out,
                [
                    "TOPIC",
                    "ON DISK",
                    "IN BUCKET",
                    "OBJECTS",
                    "NOT UPLOADED",
                    "EVICTED RECORDS",
                ],
                &rows,
            )?;
        }
    }
    if status.read_only {
        writeln!(
            out,
            "note: new records have no backup, because quipu.bucket.read.only is set"
        )?;
    }
    if status.restoring_partitions > 0 {
        writeln!(
            out,
            "note: {} partition(s) are being restored",
            status.restoring_partitions
        )?;
    }
    for (kind, lines) in [("note", &status.notes), ("problem", &status.problems)] {
        lines
            .iter()
            .try_for_each(|line| writeln!(out, "{kind}: {}", table::escape(line)))?;
    }
    Ok(())
}

fn row(topic: &TopicTiers) -> [String; 6] {
    let size = |bytes: u64| format_bytes(bytes as f64);
    [
        topic.topic.clone(),
        size(topic.local_bytes),
        size(topic.bucket_bytes),
        topic.objects.to_string(),
        size(topic.pending_bytes),
        topic.evicted_records.to_string(),
    ]
}

fn to_json(status: &BucketStatus) -> Value {
    let topics = status.topics.iter().map(|it| {
        json!({
            "topic": it.topic,
            "partitions": it.partitions,
            "local_bytes": it.local_bytes,
            "bucket_bytes": it.bucket_bytes,
            "objects": it.objects,
            "pending_bytes": it.pending_bytes,
            "evicted_records": it.evicted_records,
        })
    });
    let points = status
        .points
        .iter()
        .map(|it| json!({"time": time_of(it), "partitions_behind": it.partitions_behind}));
    json!({
        "url": (!status.url.is_empty()).then_some(&status.url),
        "read_only": status.read_only,
        "points": points.collect::<Value>(),
        "topics": topics.collect::<Value>(),
        "restoring_partitions": status.restoring_partitions,
        "notes": status.notes,
        "problems": status.problems,
    })
}
