//! `quipu topic delete` and `delete-records`.

use std::io::{Write, stdout};

use anyhow::{Context, Result};
use clap::Args;
use quipu_client::Client;
use quipu_notation::{
    Owners,
    deletion::{Before, Deletion},
};

use super::{figures, selection::Topics};
use crate::{
    confirm::{ConfirmArgs, SeenTopic},
    connect::ConnectArgs,
    table,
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
    #[arg(long, value_name = "OFFSET")]
    before: Before,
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
    let admin = client.admin();
    let deletion = Deletion::plan(&admin, &name, args.partition, args.before).await?;
    let deletion = deletion
        .context("an offset belongs to one partition: add --partition, or use @TIME or latest")?;
    let question = match args.partition {
        // The figures are left out, because a damaged partition may have none.
        Some(it) if !dry_run => format!("Delete records of partition {it} of topic {name}?"),
        _ => {
            let (deleted, kept) = deletion.count(&admin, &name).await?;
            if dry_run {
                return Ok(writeln!(
                    stdout(),
                    "would delete {deleted} record(s) of topic {name}, and keep {kept}"
                )?);
            }
            let effect = format!("{deleted} record(s) of topic {name}, and keep {kept}");
            confirm
                .require_answer()
                .context(format!("this would delete {effect}"))?;
            format!("Delete {effect}?")
        }
    };
    confirm.ask_about(&client, &name, &question).await?;
    for (partition, first) in deletion.0 {
        let start = admin.delete_records(&name, partition, first).await?;
        writeln!(
            stdout(),
            "partition {partition} of topic {name} starts at offset {start}"
        )?;
    }
    Ok(())
}

pub(super) async fn topics(TopicsArgs { topics, shared }: TopicsArgs) -> Result<()> {
    let client = shared.connect.connect().await?;
    let (owners, mut planned) = (Owners::read(&client).await?, Vec::new());
    // A misspelled name fails here, before any topic is deleted.
    for name in topics.resolve(&client).await? {
        planned.push(preview(&shared.connect, &client, &owners, name).await?);
    }
    if let ([(topic, what, owner)], true, false) =
        (&planned[..], topics.is_single(), shared.dry_run)
    {
        let question = format!("Delete {what}?{owner}");
        shared
            .confirm
            .ask_about(&client, &topic.name, &question)
            .await?;
        return delete(&client, &topic.name).await;
    }
    for (_, what, owner) in &planned {
        writeln!(
            stdout(),
            "{} {what}.{owner}",
            if shared.dry_run {
                "would delete"
            } else {
                "to delete:"
            }
        )?;
    }
    if shared.dry_run {
        return Ok(());
    }
    shared.confirm.require_answer()?;
    shared
        .confirm
        .ask(&format!("Delete {} topic(s)?", planned.len()))?;
    for (topic, ..) in &planned {
        topic.check(&client).await?;
        delete(&client, &topic.name).await?;
    }
    Ok(())
}

/// Returns the topic, its size in words, and a sentence about its owner.
async fn preview(
    connect: &ConnectArgs,
    client: &Client,
    owners: &Owners,
    name: String,
) -> Result<(SeenTopic, String, String)> {
    let described = figures::describe(connect, client, &name).await?;
    let (partitions, size) = (described.description.partitions.len(), described.size());
    let owner = match owners.get(&name) {
        Some(it) if it.has_messages && it.state != "deleted" => {
            format!(" This deletes the {} too.", it.description)
        }
        Some(it) => format!(" Its owner: {}.", it.description),
        None => String::new(),
    };
    let what = format!("topic {name} with {partitions} partition(s) and {size}");
    let id = described.description.topic.unwrap_or_default().id;
    Ok((SeenTopic { name, id }, what, table::escape(&owner)))
}

async fn delete(client: &Client, name: &str) -> Result<()> {
    client.admin().delete_topic(name).await?;
    Ok(writeln!(stdout(), "deleted topic {name}")?)
}
