//! `quipu group`.

mod list;
mod reset;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
};

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use quipu_client::{
    Admin, Change, Client, GroupDescription, GroupListing, GroupOffset, MemberDescription, Offset,
    OffsetSpec, PartitionEnd, monitor::StatisticsQuery,
};
use serde_json::{Value, json};

use crate::{
    confirm::{ConfirmArgs, PlanArgs},
    connect::ConnectArgs,
    table,
    terminal::stdout,
    units::format_seconds,
};

#[derive(Debug, Args)]
pub(crate) struct GroupArgs {
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// List consumer groups, queues and the groups of Redis streams, with their lags
    #[command(after_help = "\
Examples:
  quipu group list
  quipu group list --topic orders")]
    List {
        /// List only the groups that read this topic, with their lag in it
        #[arg(long, value_name = "NAME")]
        topic: Option<String>,
        #[command(flatten)]
        shared: Shared,
    },
    /// Show a group's members, and its offset and lag in each partition
    #[command(after_help = "\
Examples:
  quipu group describe billing")]
    Describe {
        /// The group's name
        name: String,
        #[command(flatten)]
        shared: Shared,
    },
    /// Change the offsets of a group that has no members
    ResetOffsets(reset::ResetArgs),
    /// Delete the offsets of a group in a topic that none of its members reads
    #[command(after_help = "\
Examples:
  quipu group delete-offsets billing --topic old-orders")]
    DeleteOffsets {
        /// The group's name
        name: String,
        /// The topic that the group has left
        #[arg(long)]
        topic: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Delete a group that has no members, and its offsets
    #[command(after_help = "\
Examples:
  quipu group delete billing")]
    Delete {
        /// The group's name
        name: String,
        #[command(flatten)]
        confirm: PlanArgs,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

#[derive(Debug, Args)]
struct Shared {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: GroupArgs) -> Result<()> {
    match args.command {
        GroupCommand::List { topic, shared } => {
            list::run(&shared.connect.connect().await?, topic, shared.json).await
        }
        GroupCommand::Describe { name, shared } => {
            let client = shared.connect.connect().await?;
            let group = match client.admin().describe_group(&name).await {
                Ok(group) => group,
                Err(error) => return Err(list::explain(&client, &name, error).await),
            };
            let mut progress = progress(&client.admin(), &name, &group).await?;
            let is_partial = add_measurements(&client, name, &mut progress).await;
            describe(&group, (&progress, is_partial), shared.json)?;
            for of_topic in progress.chunk_by(|a, b| a.topic == b.topic) {
                let lagging = of_topic.iter().filter(|it| it.lag() > Some(0));
                let partitions: Vec<_> = lagging.map(|it| it.partition).collect();
                quipu_options::warn_of_open_transactions(
                    &client.admin(),
                    &of_topic[0].topic,
                    &partitions,
                )
                .await;
            }
            Ok(())
        }
        GroupCommand::ResetOffsets(args) => reset::run(args).await,
        GroupCommand::DeleteOffsets {
            name,
            topic,
            confirm,
            connect,
        } => {
            let (client, topic) = connect.connect_to(&topic).await?;
            delete_offsets(&client.admin(), &name, &topic, &confirm).await
        }
        GroupCommand::Delete {
            name,
            confirm,
            connect,
        } => {
            let client = connect.connect().await?;
            if confirm
                .apply(&client, Change::delete_group(&name))
                .await?
                .is_some()
            {
                writeln!(stdout(), "deleted group {}", table::escape(&name))?;
            }
            Ok(())
        }
    }
}

async fn delete_offsets(
    admin: &Admin,
    group: &str,
    topic: &str,
    confirm: &ConfirmArgs,
) -> Result<()> {
    let stored = admin.list_group_offsets(group).await?;
    let of_topic = stored.iter().filter(|it| it.topic == topic);
    let partitions: Vec<_> = of_topic.map(|it| (topic, it.partition)).collect();
    ensure!(
        !partitions.is_empty(),
        "group {group} has no offsets in topic {topic}: see `quipu group describe`"
    );
    let what = format!(
        "{} offset(s) of group {} in topic {topic}",
        partitions.len(),
        table::escape(group)
    );
    confirm.ask(&format!("Delete {what}?"))?;
    admin.delete_group_offsets(group, &partitions).await?;
    Ok(writeln!(stdout(), "deleted {what}")?)
}

fn kind(group: &GroupListing) -> &'static str {
    match group.kind().as_str_name() {
        "CONSUMER" => "consumer",
        "CLASSIC" => "classic",
        "SHARE" => "share",
        _ => "-",
    }
}

fn listing_json(group: &GroupListing) -> Value {
    json!({
        "group": group.group,
        "kind": kind(group),
        "state": group.state,
        "members": group.members,
    })
}

/// A group's progress in one partition.
struct Progress {
    topic: String,
    partition: u32,
    stored: Option<GroupOffset>,
    /// Without a stored offset: where the owner began to read, or else the start of the log.
    start: Option<Offset>,
    /// The end of the partition. `None` if it has no leader.
    end: Option<PartitionEnd>,
    member: Option<String>,
    /// The age of the first unread record. `None` if the broker has not measured it.
    lag_seconds: Option<f64>,
}

impl Progress {
    fn lag(&self) -> Option<u64> {
        let stored = self.stored.as_ref().map(|stored| stored.offset);
        Some(self.end.as_ref()?.lag(stored.or(self.start)?))
    }
}

/// The progress in each partition of the topics that have a stored offset or an owner.
async fn progress(admin: &Admin, name: &str, group: &GroupDescription) -> Result<Vec<Progress>> {
    let mut partitions = BTreeMap::new();
    for offset in admin.list_group_offsets(name).await? {
        let key = (offset.topic.clone(), offset.partition);
        partitions.insert(key, (Some(offset), None));
    }
    for member in &group.members {
        for owned in &member.owned {
            for partition in &owned.partitions {
                let key = (owned.topic.clone(), *partition);
                partitions.entry(key).or_default().1 = Some(member.id.clone());
            }
        }
    }
    let topics: BTreeSet<_> = partitions.keys().map(|it| it.0.clone()).collect();
    for topic in admin.list_topics(false).await? {
        if topics.contains(&topic.name) {
            for partition in 0..topic.partitions {
                partitions
                    .entry((topic.name.clone(), partition))
                    .or_default();
            }
        }
    }
    let is_share_group = group.group.as_ref().is_some_and(|it| kind(it) == "share");
    let mut all = Vec::new();
    for ((topic, partition), (stored, member)) in partitions {
        // A partition without a leader is shown without its end.
        let end = admin
            .allowing_stale_offsets()
            .partition_end(&topic, partition)
            .await;
        let mut start = None;
        if stored.is_none() && end.is_ok() && !is_share_group {
            let earliest = admin.list_offset(&topic, partition, OffsetSpec::Earliest);
            start = earliest.await.ok().map(|start| start.offset);
        }
        all.push(Progress {
            start,
            end: end.ok(),
            topic,
            partition,
            stored,
            member,
            lag_seconds: None,
        });
    }
    Ok(all)
}

/// Returns whether the group also reads a topic that the user may not describe.
async fn add_measurements(client: &Client, group: String, progress: &mut [Progress]) -> bool {
    let query = StatisticsQuery {
        group,
        ..StatisticsQuery::default()
    };
    // The committed offsets are worth showing without the measurements.
    let report = client.monitor().report(&query).await.unwrap_or_default();
    let mut measured = BTreeMap::new();
    for group in &report.statistics.groups {
        for it in &group.partitions {
            measured.insert((&*group.topic, it.partition), it);
        }
    }
    for it in progress {
        let Some(measured) = measured.get(&(&*it.topic, it.partition)) else {
            continue;
        };
        let offset = Offset::new(measured.committed_offset);
        match &it.stored {
            // The measurement can be older than the commit.
            Some(stored) if stored.offset != offset => continue,
            Some(_) => {}
            None => it.start = it.start.max(Some(offset)),
        }
        it.lag_seconds = Some(measured.lag_seconds);
    }
    report.partial_groups.contains(&query.group)
}

fn describe(
    group: &GroupDescription,
    (progress, has_hidden_topics): (&[Progress], bool),
    json: bool,
) -> Result<()> {
    let mut out = stdout();
    let listing = group.group.clone().unwrap_or_default();
    if json {
        let mut object = listing_json(&listing);
        object["coordinator"] = group.coordinator.as_ref().map(|node| node.id).into();
        object["assignor"] = group.assignor.as_str().into();
        object["epoch"] = group.epoch.into();
        let members = group.members.iter().map(member_json);
        object["members"] = members.collect::<Vec<_>>().into();
        let partitions = progress.iter().map(progress_json);
        object["partitions"] = partitions.collect::<Vec<_>>().into();
        if has_hidden_topics {
            object["has_hidden_topics"] = true.into();
        }
        writeln!(out, "{object}")?;
        return Ok(());
    }
    let lag: u64 = progress.iter().filter_map(Progress::lag).sum();
    let lag = match progress.iter().filter(|it| it.end.is_none()).count() {
        0 if has_hidden_topics => {
            format!("at least {lag} (the user may not describe all its topics)")
        }
        0 => lag.to_string(),
        unknown => format!("at least {lag} (unknown in {unknown} partition(s))"),
    };
    writeln!(
        out,
        "group {}: {} {}, members {}, lag {lag}",
        table::escape(&listing.group),
        // A group has no kind until a member joins. Scripts know the dash, but it puzzles people.
        match kind(&listing) {
            "-" if stdout().is_terminal() => "(no member has joined)",
            kind => kind,
        },
        listing.state,
        listing.members
    )?;
    let rows: Vec<_> = progress.iter().map(progress_row).collect();
    let headings = [
        "TOPIC",
        "PARTITION",
        "OFFSET",
        "END",
        "LAG",
        "AGE",
        "MEMBER",
        "METADATA",
    ];
    table::write(&mut out, headings, &rows)?;
    if !group.members.is_empty() {
        let rows: Vec<_> = group.members.iter().map(member_row).collect();
        let headings = [
            "MEMBER",
            "INSTANCE",
            "CLIENT",
            "EPOCH",
            "PARTITIONS",
            "REVOKING",
        ];
        writeln!(out)?;
        table::write(&mut out, headings, &rows)?;
    }
    Ok(())
}

fn progress_row(progress: &Progress) -> [String; 8] {
    let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
    let stored = progress.stored.as_ref();
    [
        progress.topic.clone(),
        progress.partition.to_string(),
        number(stored.map(|stored| stored.offset.get())),
        number(progress.end.as_ref().map(|it| it.offset.get())),
        number(progress.lag()),
        progress.lag_seconds.map_or("-".to_owned(), format_seconds),
        progress.member.clone().unwrap_or_else(|| "-".to_owned()),
        // The metadata can contain any text, including control characters.
        stored.map_or(String::new(), |stored| {
            stored.metadata.escape_debug().to_string()
        }),
    ]
}

fn progress_json(progress: &Progress) -> Value {
    let stored = progress.stored.as_ref();
    json!({
        "topic": progress.topic,
        "partition": progress.partition,
        "offset": stored.map(|stored| stored.offset.get()),
        "end": progress.end.as_ref().map(|it| it.offset.get()),
        "lag": progress.lag(),
        "lag_seconds": progress.lag_seconds,
        "member": progress.member,
        "metadata": stored.map(|stored| stored.metadata.as_str()),
        "committed_at": stored.map(|stored| stored.committed_at.get()),
    })
}

fn member_row(member: &MemberDescription) -> [String; 6] {
    let count = |topics: &[quipu_client::TopicPartitions]| {
        let partitions = topics.iter().map(|topic| topic.partitions.len());
        partitions.sum::<usize>().to_string()
    };
    [
        member.id.escape_debug().to_string(),
        member.instance_id.escape_debug().to_string(),
        member.client_id.escape_debug().to_string(),
        member.epoch.to_string(),
        count(&member.owned),
        count(&member.revoking),
    ]
}

fn member_json(member: &MemberDescription) -> Value {
    let partitions = |topics: &[quipu_client::TopicPartitions]| {
        let topics = topics.iter();
        let topics = topics.map(|topic| (topic.topic.clone(), topic.partitions.clone().into()));
        Value::Object(topics.collect())
    };
    json!({
        "id": member.id,
        "instance_id": member.instance_id,
        "client_id": member.client_id,
        "rack": member.rack,
        "epoch": member.epoch,
        "topics": member.topics,
        "pattern": member.pattern,
        "owned": partitions(&member.owned),
        "revoking": partitions(&member.revoking),
    })
}
