//! `quipu remote verify`.

use std::io::Write;

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_client::operations::{Operations, VerifyBucketRequest};
use quipu_model::units::format_bytes;

use crate::{connect::ConnectArgs, progress, table, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu remote verify
  quipu remote verify orders --all-bytes")]
pub(super) struct VerifyArgs {
    /// Check only this topic, and no restore points
    topic: Option<String>,
    /// Download the objects completely and check all records, instead of only the footers. That
    /// includes the objects that only restore points need
    #[arg(long)]
    all_bytes: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn run(args: VerifyArgs) -> Result<()> {
    let operations = args.connect.connect().await?.operations();
    let mut status = operations.bucket().await?;
    ensure!(
        !status.url.is_empty(),
        "the cluster has no bucket: run `quipu cluster config --set quipu.bucket.url=URL`"
    );
    if let Some(name) = &args.topic {
        let name = &operations.resolve_topic(name).await?;
        status.topics.retain(|it| it.topic == *name);
        ensure!(
            !status.topics.is_empty(),
            "unknown topic {name:?}: `quipu topic list` lists the topics"
        );
    }
    // The list is whole only for a user who may verify, and an empty one would never ask.
    if status.topics.is_empty()
        && let Err(error) = operations
            .verify_bucket(&VerifyBucketRequest::default())
            .await
        && error.is_forbidden()
    {
        return Err(error.into());
    }
    let total: u64 = status.topics.iter().map(|it| it.objects).sum();
    let (mut objects, mut bytes, mut problems) = (0, 0, 0);
    for (topic, partition) in status
        .topics
        .iter()
        .flat_map(|it| (0..it.partitions).map(|number| (&it.topic, number)))
    {
        let mut next = Some(0);
        while let Some(from_offset) = next {
            progress::show(&format!("{objects} of {total} objects"))?;
            let request = VerifyBucketRequest {
                topic: topic.clone(),
                partition,
                from_offset,
                all_bytes: args.all_bytes,
            };
            let verified = operations.verify_bucket(&request).await;
            progress::show("")?;
            let verified = verified
                .with_context(|| format!("cannot check partition {partition} of {topic}"))?;
            for problem in &verified.problems {
                writeln!(
                    stdout(),
                    "partition {partition} of {topic}: {}",
                    table::escape(problem)
                )?;
            }
            objects += verified.objects;
            bytes += verified.bytes;
            problems += verified.problems.len();
            next = verified.next_offset;
        }
    }
    let are_points_whole =
        args.topic.is_some() || verify_points(&operations, args.all_bytes).await?;
    ensure!(
        problems == 0,
        "{problems} of {objects} object(s) are missing or corrupt"
    );
    ensure!(
        are_points_whole,
        "the partitions have their objects, but restore points need objects that are missing or corrupt: put them back, or run `quipu remote save` and let these points expire"
    );
    let checked = if args.all_bytes {
        "are intact"
    } else {
        "are in the bucket"
    };
    let of_points = match args.all_bytes && args.topic.is_none() {
        true => ", and so are those of the restore points",
        false => "",
    };
    Ok(writeln!(
        stdout(),
        "all {objects} object(s) with {} {checked}{of_points}",
        format_bytes(bytes as f64)
    )?)
}

/// Prints the problems of the restore points. Returns whether there are none.
async fn verify_points(operations: &Operations, all_bytes: bool) -> Result<bool> {
    let (mut next, mut are_whole) = (Some(0), true);
    while let Some(from_offset) = next {
        progress::show("checking the restore points")?;
        let request = VerifyBucketRequest {
            from_offset,
            all_bytes,
            ..VerifyBucketRequest::default()
        };
        let verified = operations.verify_bucket(&request).await;
        progress::show("")?;
        let verified = verified.context("cannot check the restore points")?;
        for problem in &verified.problems {
            writeln!(stdout(), "{}", table::escape(problem))?;
        }
        are_whole &= verified.problems.is_empty();
        next = verified.next_offset;
    }
    Ok(are_whole)
}
