//! `quipu topic delete` and `delete-records`.

use std::io::Write;

use anyhow::{Context, Result};
use clap::Args;
use quipu_client::{Change, Client, DeleteBefore, OffsetSpec};
use quipu_notation::deletion::parse_before;

use super::selection::Topics;
use crate::{
    confirm::{ConfirmArgs, lines},
    connect::ConnectArgs,
    terminal::stdout,
};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu topic delete-records orders --before latest
  quipu topic delete-records orders --before @-7d --dry-run
  quipu topic delete-records orders --partition 1 --before 1000")]
pub(super) struct RecordsArgs {
    /// The topic's name, or that of its queue or stream
    name: String,
    /// The partition [default: all, which needs a terminal or --yes]
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// The first offset to keep, @TIME for the first record from then on, or latest to delete all
    /// records
    #[arg(long, value_name = "OFFSET", value_parser = parse_before)]
    before: DeleteBefore,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu topic delete orders
  quipu topic delete orders --yes
  quipu topic delete --match 'test-*' --dry-run")]
pub(super) struct TopicsArgs {
    #[command(flatten)]
    topics: Topics,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
struct Shared {
    /// Print what would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn records(args: RecordsArgs) -> Result<()> {
    let Shared {
        dry_run,
        confirm,
        connect,
    } = args.shared;
    let (client, name) = connect.connect_to(&args.name).await?;
    let change = Change::delete_records(&name, args.partition, args.before);
    let plan = client.plans().prepare(&change).await?;
    if dry_run {
        return Ok(writeln!(stdout(), "would {}", lines(&plan))?);
    }
    if args.partition.is_none() {
        let context = || format!("this would {}", lines(&plan));
        confirm.require_answer().with_context(context)?;
    }
    confirm.ask_for(&plan)?;
    client.plans().apply(&plan).await?;
    print_starts(&client, &name, args.partition).await
}

async fn print_starts(client: &Client, name: &str, only: Option<u32>) -> Result<()> {
    let admin = client.admin();
    let all = admin.describe_topic(name).await?.partitions.into_iter();
    for partition in all
        .map(|it| it.partition)
        .filter(|it| only.is_none_or(|only| only == *it))
    {
        let start = admin
            .list_offset(name, partition, OffsetSpec::Earliest)
            .await?
            .offset;
        writeln!(
            stdout(),
            "partition {partition} of topic {name} starts at offset {start}"
        )?;
    }
    Ok(())
}

pub(super) async fn topics(TopicsArgs { topics, shared }: TopicsArgs) -> Result<()> {
    let client = shared.connect.connect().await?;
    let names = topics.resolve(&client).await?;
    if let ([name], true, false) = (&names[..], topics.is_single(), shared.dry_run) {
        shared
            .confirm
            .apply(&client, Change::delete_topic(name))
            .await?;
        return Ok(writeln!(stdout(), "deleted topic {name}")?);
    }
    // A misspelled name fails here, before any topic is deleted.
    let mut plans = Vec::new();
    for name in &names {
        let change = shared.confirm.widened(Change::delete_topic(name));
        plans.push(client.plans().prepare(&change).await?);
    }
    let prefix = if shared.dry_run { "would" } else { "to" };
    for plan in &plans {
        writeln!(stdout(), "{prefix} {}", lines(plan))?;
    }
    if shared.dry_run {
        return Ok(());
    }
    shared.confirm.require_answer()?;
    (shared.confirm).ask(&format!("Delete {} topic(s)?", plans.len()))?;
    for (name, plan) in names.iter().zip(&plans) {
        client.plans().apply(plan).await?;
        writeln!(stdout(), "deleted topic {name}")?;
    }
    Ok(())
}
