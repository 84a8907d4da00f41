//! `quipu group reset-offsets`.

mod file;

use std::{
    collections::BTreeSet,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args};
use futures::future::join_all;
use quipu_client::{Admin, Change, Client, ErrorReason, GroupOffset, StartOffset};

use crate::{
    confirm::{ConfirmArgs, lines},
    connect::ConnectArgs,
    dlq, table,
    terminal::stdout,
};

/// A lookup by time can wait for the bucket.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("position").required(true), after_help = "\
Examples:
  quipu group reset-offsets billing --topic orders --to earliest --dry-run
  quipu group reset-offsets billing --topic orders --to @-1h
  quipu group reset-offsets billing --topic orders --partition 1 --shift-by -10
  quipu group reset-offsets billing --to-file offsets.json
  quipu group reset-offsets billing --from-file offsets.json")]
pub(super) struct ResetArgs {
    /// The group's name
    name: String,
    /// Change the offsets in this topic. Can be repeated
    #[arg(long, value_name = "TOPIC", conflicts_with = "from_file")]
    topic: Vec<String>,
    /// Change the offsets in all topics that the group has offsets for
    #[arg(long, conflicts_with_all = ["topic", "from_file"])]
    all_topics: bool,
    /// Change only the offset in this partition. Requires exactly one --topic. Can be repeated
    #[arg(long, value_name = "P", requires = "topic")]
    partition: Vec<u32>,
    /// The new position: earliest, latest, an offset, -N (N offsets before the end of each
    /// partition) or @TIME (@-1h, @2026-11-24, @2026-11-24T10:00:00Z, or seconds or milliseconds
    /// since 1970)
    #[arg(
        long,
        value_name = "POSITION",
        group = "position",
        allow_hyphen_values = true
    )]
    to: Option<StartOffset>,
    /// Move the offsets by N records: forward, or back if N is negative
    #[arg(long, value_name = "N", group = "position", allow_hyphen_values = true)]
    shift_by: Option<i64>,
    /// Restore the offsets from a file that --to-file has written
    #[arg(long, value_name = "FILE", group = "position")]
    from_file: Option<PathBuf>,
    /// Save the current offsets to a file and change nothing
    #[arg(long, value_name = "FILE", group = "position")]
    to_file: Option<PathBuf>,
    /// Apply --from-file even if a topic has other records at the saved offsets
    #[arg(long, conflicts_with_all = ["to", "shift_by", "to_file"])]
    force: bool,
    /// Show the new offsets and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// A consumer group can have the name of a queue's group. Its offsets do not move the queue.
async fn check_queue(client: &Client, topic: &str, group: &str, has_offsets: bool) -> Result<()> {
    if dlq::is_queue(client, topic, group).await {
        ensure!(
            has_offsets,
            "group {group:?} is a queue, which has no offsets: create another queue on the topic to read it again"
        );
        eprintln!(
            "warning: group {group:?} is also a queue of topic {topic:?}, which these offsets do not move"
        );
    }
    Ok(())
}

pub(super) async fn run(mut args: ResetArgs) -> Result<()> {
    let client = args.connect.connect().await?;
    for topic in &mut args.topic {
        *topic = client.operations().resolve_topic(topic).await?;
    }
    let admin = client.admin();
    if let Some(path) = &args.to_file {
        return save(&client, &args, path).await;
    }
    let stored = admin.list_group_offsets(&args.name).await?;
    if let Some(StartOffset::Timestamp(time)) = args.to {
        eprintln!(
            "The time is {}.",
            quipu_notation::time_of_reset(time).map_err(anyhow::Error::msg)?
        );
    }
    let requested = match &args.from_file {
        Some(path) => file::read(&client, path, args.force).await?,
        None => new_offsets(&admin, &args, &stored).await?,
    };
    let topics = args
        .topic
        .iter()
        .chain(requested.iter().map(|it| &it.topic));
    for topic in BTreeSet::from_iter(topics) {
        check_queue(&client, topic, &args.name, !stored.is_empty()).await?;
    }
    ensure!(
        !requested.is_empty() || stored.is_empty(),
        "group {:?} has committed no offset in the selected partitions, so there is none to shift: give --topic and --to",
        args.name
    );
    ensure!(
        !requested.is_empty(),
        "group {:?} has no offsets to change: check its name, or give --topic and --to",
        args.name
    );
    let mut offsets = Vec::new();
    for offset in requested {
        let start = StartOffset::Offset(offset.offset);
        let resolving = admin.resolve_cursor(&offset.topic, offset.partition, start);
        let cursor = resolving.await?;
        let inside_log = cursor.offset;
        // A shift stops at the end. Any other offset beyond it would skip all unread records.
        ensure!(
            args.shift_by.is_some() || offset.offset <= inside_log,
            "offset {} is beyond the end of partition {} of topic {:?}, which is {inside_log}: {}. No offset was changed",
            offset.offset,
            offset.partition,
            offset.topic,
            match args.from_file {
                Some(_) => "check that the file belongs to this topic",
                None => "write a time as @TIME, and the end as latest",
            }
        );
        if args.from_file.is_some() && offset.offset < inside_log {
            eprintln!(
                "warning: the saved offset {} of partition {} of topic {:?} is deleted: the group continues at {inside_log}",
                offset.offset, offset.partition, offset.topic
            );
        }
        // The operator's choice accepts what the partition has lost so far.
        offsets.push(offset.at_cursor(cursor));
    }
    if args.from_file.is_some() {
        warn_of_unsaved(&stored, &offsets);
    }
    if stored.is_empty() {
        eprintln!(
            "warning: group {:?} has no offsets yet: check its name",
            args.name
        );
    }
    let change = Change::reset_offsets(&args.name, &offsets);
    if args.dry_run {
        match client.plans().prepare(&change).await {
            // The figures help to decide whether to stop the group.
            Err(error) if error.is(ErrorReason::GroupNotEmpty) => eprintln!("warning: {error}"),
            plan => eprintln!("would {}", lines(&plan?)),
        }
    } else {
        args.confirm.apply(&client, change).await?;
    }
    let row = |offset: &GroupOffset| {
        let previous = find(&stored, &offset.topic, offset.partition);
        [
            offset.topic.clone(),
            offset.partition.to_string(),
            offset.offset.to_string(),
            previous.map_or_else(|| "-".to_owned(), |it| it.offset.to_string()),
        ]
    };
    let rows: Vec<_> = offsets.iter().map(row).collect();
    table::write(
        &mut stdout(),
        ["TOPIC", "PARTITION", "OFFSET", "PREVIOUS"],
        &rows,
    )?;
    Ok(())
}

fn warn_of_unsaved(stored: &[GroupOffset], saved: &[GroupOffset]) {
    for kept in stored {
        if find(saved, &kept.topic, kept.partition).is_none() {
            eprintln!(
                "warning: the file has no offset for partition {} of topic {:?}: the group stays at {}, and does not read the earlier records again",
                kept.partition, kept.topic, kept.offset
            );
        }
    }
}

fn find<'a>(offsets: &'a [GroupOffset], topic: &str, partition: u32) -> Option<&'a GroupOffset> {
    offsets
        .iter()
        .find(|it| it.topic == topic && it.partition == partition)
}

/// The partitions whose offsets change.
async fn partitions(
    admin: &Admin,
    args: &ResetArgs,
    stored: &[GroupOffset],
) -> Result<Vec<(String, u32)>> {
    let topics: BTreeSet<String> = match args.all_topics {
        true => stored.iter().map(|offset| offset.topic.clone()).collect(),
        false => args.topic.iter().cloned().collect(),
    };
    ensure!(
        args.all_topics || !topics.is_empty(),
        "no topic is given: use --topic TOPIC or --all-topics"
    );
    ensure!(
        args.partition.is_empty() || topics.len() == 1,
        "--partition works only with one --topic"
    );
    let mut partitions = Vec::new();
    for topic in topics {
        let known = admin.describe_topic(&topic).await?.partitions.len();
        let numbers: BTreeSet<u32> = match args.partition.is_empty() {
            true => (0..).take(known).collect(),
            false => args.partition.iter().copied().collect(),
        };
        partitions.extend(numbers.into_iter().map(|number| (topic.clone(), number)));
    }
    Ok(partitions)
}

/// The new offset of each partition.
async fn new_offsets(
    admin: &Admin,
    args: &ResetArgs,
    stored: &[GroupOffset],
) -> Result<Vec<GroupOffset>> {
    let mut offsets = Vec::new();
    for some in partitions(admin, args, stored)
        .await?
        .chunks(MAX_CONCURRENT_LOOKUPS)
    {
        let mut lookups = Vec::new();
        for (topic, partition) in some {
            lookups.push(new_offset(
                admin,
                args,
                stored,
                (topic.as_str(), *partition),
            ));
        }
        for found in join_all(lookups).await {
            offsets.extend(found?);
        }
    }
    Ok(offsets)
}

/// Returns `None` if a shift has no offset to start from.
async fn new_offset(
    admin: &Admin,
    args: &ResetArgs,
    stored: &[GroupOffset],
    (topic, partition): (&str, u32),
) -> Result<Option<GroupOffset>> {
    let offset = match (args.to, args.shift_by) {
        (Some(StartOffset::Offset(offset)), _) => offset,
        (Some(to), _) => admin.resolve_offset(topic, partition, to).await?,
        (None, Some(records)) => {
            let Some(known) = find(stored, topic, partition) else {
                return Ok(None);
            };
            let gaps = admin.partition_end(topic, partition).await?.gaps;
            match u64::try_from(records) {
                Ok(forwards) => gaps.after(known.offset, forwards),
                Err(_) => gaps.before(known.offset, records.unsigned_abs()),
            }
        }
        (None, None) => bail!("no position is given: use --to POSITION or --shift-by N"),
    };
    // The Rust client's metadata describes the group. That of others describes the old offset.
    let kept = find(stored, topic, partition).filter(|it| it.metadata.starts_with("quipu."));
    Ok(Some(GroupOffset {
        metadata: kept.map(|it| it.metadata.clone()).unwrap_or_default(),
        ..GroupOffset::new(topic, partition, offset)
    }))
}

async fn save(client: &Client, args: &ResetArgs, path: &Path) -> Result<()> {
    let mut offsets = client.admin().list_group_offsets(&args.name).await?;
    if !args.topic.is_empty() {
        offsets.retain(|offset| args.topic.contains(&offset.topic));
    }
    if offsets.is_empty() {
        let cause = format!(
            "group {:?} has no offsets to save: check its name and --topic",
            args.name
        );
        let has_contents = path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
        ensure!(
            !has_contents,
            "{cause}. {} was not replaced",
            path.display()
        );
        eprintln!("warning: {cause}");
    }
    if !args.dry_run {
        file::write(client, &offsets, path).await?;
        if quipu_options::files::is_standard_stream(path) {
            return Ok(());
        }
    }
    let verb = if args.dry_run { "would write" } else { "wrote" };
    writeln!(
        stdout(),
        "{verb} {} offsets to {}",
        offsets.len(),
        path.display()
    )?;
    Ok(())
}
