//! `quipu cluster restore` and `quipu topic restore`.

use std::{collections::BTreeSet, io::Write, time::Duration};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::operations::{
    Operations, RestoreCluster, RestoreRequest, RestoreScope, RestoreTopic,
};
use quipu_model::{
    TimestampMs,
    units::{format_bytes, parse_time},
};
use quipu_storage::io::{Clock, SystemClock};

use super::{bucket_url, connect_to_ask, time_of};
use crate::{confirm::ApproveArgs, connect::ConnectArgs, progress, table, terminal::stdout};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster restore --from s3://backups/orders
  quipu cluster restore --from s3://backups/orders --at -2h --dry-run
  quipu cluster restore --from s3://backups/orders --take-over")]
pub(crate) struct RestoreClusterArgs {
    /// The bucket of the old cluster, as in its quipu.bucket.url
    #[arg(long, value_name = "URL")]
    from: String,
    /// Become the owner of the bucket, because the old cluster is gone for good. Without this, the
    /// restore is a drill that changes nothing in the bucket
    #[arg(long)]
    take_over: bool,
    /// Take over without asking whether the old cluster is running. If it is, it loses its backup,
    /// and its evicted records after one restore window
    #[arg(long, requires = "take_over")]
    force: bool,
    /// Leave out users and push subscriptions, because their key is lost
    #[arg(long)]
    without_secrets: bool,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu topic restore orders
  quipu topic restore orders --at -1h --as orders-before")]
pub(crate) struct RestoreTopicArgs {
    /// The name of the topic in the restore point, or that of its queue or stream
    name: String,
    /// Give the restored topic another name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
struct Shared {
    /// Use the newest restore point up to this time, such as 2026-12-01T10:00:00Z or -2h. For a
    /// cluster, only its exact time selects an incomplete point [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_at, allow_hyphen_values = true)]
    at: Option<TimestampMs>,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

fn parse_at(text: &str) -> Result<TimestampMs, String> {
    parse_time(text, SystemClock::default().now())
}

pub(crate) async fn restore_cluster(args: RestoreClusterArgs) -> Result<()> {
    let scope = RestoreCluster {
        url: bucket_url(&args.from)?,
        take_over: args.take_over,
        without_secrets: args.without_secrets,
    };
    restore(RestoreScope::Cluster(scope), &args.shared, args.force).await
}

pub(crate) async fn restore_topic(args: RestoreTopicArgs) -> Result<()> {
    let scope = RestoreTopic {
        name: args.name,
        new_name: args.new_name.unwrap_or_default(),
    };
    restore(RestoreScope::Topic(scope), &args.shared, false).await
}

async fn restore(scope: RestoreScope, args: &Shared, is_forced: bool) -> Result<()> {
    let mut operations = args.connect.connect().await?.operations();
    let takes_over = matches!(&scope, RestoreScope::Cluster(it) if it.take_over);
    let mut request = RestoreRequest {
        scope: Some(scope),
        at_ms: args.at.map(TimestampMs::get),
        dry_run: true,
    };
    let plan = operations.restore(&request).await?;
    let point = plan.point.unwrap_or_default();
    writeln!(
        stdout(),
        "the restore point of {} has {} topic(s) with {}",
        time_of(&point),
        plan.topics,
        format_bytes(plan.bytes as f64)
    )?;
    plan.notes.iter().for_each(|note| eprintln!("note: {note}"));
    if takes_over {
        eprintln!(
            "note: the old cluster loses the bucket, and later records in it are deleted one restore window after the take-over"
        );
    }
    if args.approve.dry_run {
        eprintln!("nothing was changed");
        return Ok(());
    }
    if takes_over {
        args.approve.ask("Take over the bucket?")?;
    }
    (request.at_ms, request.dry_run) = (Some(point.time_ms), false);
    if takes_over && !is_forced {
        operations = connect_to_ask(&args.connect).await?;
    }
    match is_forced {
        true => operations.force_restore(&request).await?,
        false => operations.restore(&request).await?,
    };
    wait(&operations, plan.partitions).await?;
    Ok(writeln!(
        stdout(),
        "the restore is complete: check its objects with `quipu remote verify`"
    )?)
}

/// The cluster continues if the command is interrupted.
async fn wait(operations: &Operations, total: u32) -> Result<()> {
    let mut shown = BTreeSet::new();
    loop {
        let status = operations.bucket().await?;
        progress::show("")?;
        if status.restoring_partitions == 0 && !status.url.is_empty() {
            return Ok(());
        }
        let failed = status.failed_restores.join("; ");
        ensure!(failed.is_empty(), "{}", table::escape(&failed));
        for problem in status
            .problems
            .into_iter()
            .filter(|it| shown.insert(it.clone()))
        {
            eprintln!(
                "warning: {}; the cluster keeps trying",
                table::escape(&problem)
            );
        }
        progress::show(&format!(
            "{} of {total} partitions restored",
            total.saturating_sub(status.restoring_partitions)
        ))?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
