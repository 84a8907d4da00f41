//! `quipu topic`.

mod alter;
mod delete;
mod differences;
mod figures;
mod selection;
mod unused;

use std::{
    collections::{BTreeMap, HashMap},
    io::Write,
    time::Duration,
};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use quipu_client::{
    Client, ErrorReason, NewTopic, PartitionDescription, PartitionExtent, Topic, TopicDescription,
};
use quipu_model::{IgnoredSetting, TopicNotes, units::parse_duration};
use quipu_notation::Owners;
use serde_json::{Value, json};

use crate::{
    connect::ConnectArgs,
    existing::{self, IfNotExists},
    owner_column::OwnerColumn,
    table,
    terminal::stdout,
    values::{parse_setting, to_map},
};

#[derive(Debug, Args)]
pub(crate) struct TopicArgs {
    #[command(subcommand)]
    command: TopicCommand,
}

#[derive(Debug, Subcommand)]
enum TopicCommand {
    /// Create a topic
    #[command(after_help = "\
Examples:
  quipu topic create orders --partitions 6 --if-not-exists
  quipu topic create orders --config retention.ms=7d --config retention.bytes=10GiB
  quipu topic create prices --config cleanup.policy=compact
  quipu topic create refunds --config quipu.team=payments --config 'quipu.purpose=Paid refunds'")]
    Create {
        /// The topic's name: 1 to 249 characters of a-z, A-Z, 0-9, '.', '_' and '-'
        name: String,
        /// The number of partitions [default: the cluster's num.partitions]
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
        /// The number of replicas of each partition [default: the cluster's, also when it grows: 3,
        /// or 1 with fewer than three nodes]
        #[arg(long, value_name = "N")]
        replication_factor: Option<u32>,
        /// A setting of the topic. Durations and sizes can have a unit. Can be repeated
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_setting)]
        config: Vec<(String, String)>,
        #[command(flatten)]
        existing: IfNotExists,
        #[command(flatten)]
        shared: Shared,
    },
    /// List topics
    #[command(after_help = "\
Examples:
  quipu topic list
  quipu topic list --match 'test-*' --unused 30d
  quipu topic list --internal --json")]
    List {
        /// Include internal topics
        #[arg(long)]
        internal: bool,
        /// List only the topics with such a name. * stands for any text
        #[arg(long = "match", value_name = "PATTERN")]
        pattern: Option<String>,
        /// List only the topics without a record or a group's commit in this time, such as 30d
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        unused: Option<Duration>,
        #[command(flatten)]
        shared: Shared,
    },
    /// Show a topic's settings and the state of its partitions
    #[command(after_help = "\
Examples:
  quipu topic describe orders
  quipu topic describe orders refunds --json
  quipu topic describe --match 'orders.*'")]
    Describe {
        #[command(flatten)]
        topics: selection::Topics,
        #[command(flatten)]
        shared: Shared,
    },
    /// Change a topic's settings or its number of replicas, or add partitions
    Alter(alter::AlterArgs),
    /// Delete the oldest records of a topic, or all of them
    DeleteRecords(delete::RecordsArgs),
    /// Delete topics and all their records, with the queues or the streams that own them. Several
    /// topics need a terminal or --yes
    Delete(delete::TopicsArgs),
    /// Bring a topic back from a restore point, also a deleted one
    Restore(crate::remote::RestoreTopicArgs),
    /// Give up the damaged batches of a partition that has no other replica, so that it goes on
    Salvage(crate::log::salvage::SalvageArgs),
}

#[derive(Debug, Args)]
struct Shared {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Shared {
    fn print(&self, topic: &Topic, owners: &Owners, done: &str) -> Result<()> {
        for name in IgnoredSetting::among(&topic.config) {
            eprintln!("warning: {name} is stored for Kafka's tools, but has no effect in Quipu");
        }
        let mut out = stdout();
        if self.json {
            writeln!(out, "{}", topic_json(topic, owners))?;
        } else {
            writeln!(
                out,
                "{done} topic {}: partitions {}, replicas {}",
                topic.name, topic.partitions, topic.replication_factor
            )?;
        }
        Ok(())
    }
}

pub(crate) async fn run(args: TopicArgs) -> Result<()> {
    match args.command {
        TopicCommand::Restore(args) => crate::remote::restore_topic(args).await,
        TopicCommand::Salvage(args) => crate::log::salvage::run(args).await,
        TopicCommand::Create {
            name,
            partitions,
            replication_factor,
            config,
            existing,
            shared,
        } => {
            let topic = NewTopic {
                name,
                partitions,
                replication_factor,
                config: to_map(config),
            };
            create(topic, existing, &shared).await
        }
        TopicCommand::List {
            internal,
            pattern,
            unused,
            shared,
        } => {
            let client = shared.connect.connect().await?;
            let mut topics = client.admin().list_topics(internal).await?;
            topics.retain(|it| {
                pattern
                    .as_ref()
                    .is_none_or(|pattern| selection::matches(pattern, &it.name))
            });
            match unused {
                Some(time) => unused::list(&client, topics, time, shared.json).await,
                None => list(&topics, &Owners::read(&client).await?, shared.json),
            }
        }
        TopicCommand::Describe { topics, shared } => {
            let client = shared.connect.connect().await?;
            let owners = Owners::read(&client).await?;
            for (index, name) in topics.resolve(&client).await?.iter().enumerate() {
                if index > 0 && !shared.json {
                    writeln!(stdout())?;
                }
                let described = figures::describe(&shared.connect, &client, name).await?;
                print_warnings(&client, name, HashMap::new()).await;
                describe(&described, &owners, shared.json)?;
            }
            Ok(())
        }
        TopicCommand::Alter(args) => alter::run(args).await,
        TopicCommand::DeleteRecords(args) => delete::records(args).await,
        TopicCommand::Delete(args) => crate::exit::require_end(delete::topics(args).await),
    }
}

async fn create(new: NewTopic, existing: IfNotExists, shared: &Shared) -> Result<()> {
    let client = shared.connect.connect().await?;
    match client.admin().create_topic(new.clone()).await {
        Err(error) if existing.keeps && error.is(ErrorReason::TopicAlreadyExists) => {}
        created => {
            let created = created?;
            print_warnings(&client, &created.name, HashMap::new()).await;
            return shared.print(&created, &Owners::default(), "created");
        }
    }
    let has_wishes =
        new.partitions.is_some() || new.replication_factor.is_some() || !new.config.is_empty();
    let topic = match client.admin().describe_topic(&new.name).await {
        // The right to create a topic does not include the right to describe it.
        Err(error) if error.is_forbidden() && !shared.json && !has_wishes => Topic::default(),
        described => {
            let failure = || format!("topic {} exists, and cannot be compared", new.name);
            described.with_context(failure)?.topic.unwrap_or_default()
        }
    };
    differences::check(&new, &topic)?;
    match shared.json {
        true => shared.print(&topic, &Owners::read(&client).await?, "found"),
        false => existing::report(&format_args!("topic {}", new.name)),
    }
}

/// `set` has the planned changes. A missing right only leaves the warnings out.
pub(crate) async fn print_warnings(client: &Client, topic: &str, set: HashMap<String, String>) {
    let reviewed = client.operations().review_topic(topic, set).await;
    for warning in reviewed.unwrap_or_default() {
        eprintln!("warning: {warning}");
    }
}

fn list(topics: &[Topic], owners: &Owners, json: bool) -> Result<()> {
    let mut out = stdout();
    if json {
        let topics: Vec<Value> = topics.iter().map(|it| topic_json(it, owners)).collect();
        writeln!(out, "{}", Value::from(topics))?;
        return Ok(());
    }
    let owner = OwnerColumn::new(owners, topics.iter().map(|it| it.name.as_str()));
    // Like the owner, the notes have no columns until a topic has some.
    let has_notes = topics
        .iter()
        .any(|it| it.config.keys().any(|name| TopicNotes::knows(name)));
    let note = |text: &str| {
        if has_notes && text.is_empty() {
            "-"
        } else {
            text
        }
        .to_owned()
    };
    let row = |topic: &Topic| {
        let notes = TopicNotes::of(&topic.config);
        [
            topic.name.clone(),
            topic.partitions.to_string(),
            topic.replication_factor.to_string(),
            topic.id.clone(),
            owner.cell(&topic.name),
            note(notes.team),
            note(notes.purpose),
        ]
    };
    let rows: Vec<_> = topics.iter().map(row).collect();
    let [team, purpose] = if has_notes {
        ["TEAM", "PURPOSE"]
    } else {
        [""; 2]
    };
    let headings = [
        "NAME",
        "PARTITIONS",
        "REPLICAS",
        "ID",
        owner.heading(),
        team,
        purpose,
    ];
    table::write(&mut out, headings, &rows)?;
    Ok(())
}

fn describe(description: &TopicDescription, owners: &Owners, json: bool) -> Result<()> {
    let mut out = stdout();
    let topic = description.topic.clone().unwrap_or_default();
    if json {
        let mut object = topic_json(&topic, owners);
        let partitions = description.partitions.iter().map(partition_json);
        object["partition_states"] = partitions.collect::<Vec<_>>().into();
        writeln!(out, "{object}")?;
        return Ok(());
    }
    writeln!(
        out,
        "topic {} ({}): partitions {}, replicas {}",
        topic.name, topic.id, topic.partitions, topic.replication_factor
    )?;
    if let Some(owner) = owners.get(&topic.name) {
        writeln!(out, "owner: {}", table::escape(&owner.description))?;
    }
    let ignored = IgnoredSetting::among(&topic.config);
    for (name, value) in topic.config.iter().collect::<BTreeMap<_, _>>() {
        let note = match ignored.contains(&name.as_str()) {
            true => " (no effect)",
            false => "",
        };
        writeln!(out, "  {name}={}{note}", table::escape(value))?;
    }
    let rows: Vec<_> = description.partitions.iter().map(partition_row).collect();
    let headings = [
        "PARTITION",
        "LEADER",
        "EPOCH",
        "REPLICAS",
        "START",
        "END",
        "BYTES",
        "STATE",
    ];
    table::write(&mut out, headings, &rows)?;
    Ok(())
}

fn partition_row(partition: &PartitionDescription) -> [String; 8] {
    let leader = partition.leader.as_ref();
    let numbers = |nodes: &[u64]| -> String {
        let nodes: Vec<_> = nodes.iter().map(u64::to_string).collect();
        nodes.join(",")
    };
    let extent = PartitionExtent::of(partition);
    let unknown = || "-".to_owned();
    let moving = !partition.leaving.is_empty() || !partition.joining.is_empty();
    let state = match partition.damage.as_str() {
        "" if moving => format!(
            "moving: joining {}, leaving {}",
            numbers(&partition.joining),
            numbers(&partition.leaving)
        ),
        "" if leader.is_none() => "no leader".to_owned(),
        "" => "online".to_owned(),
        damage => damage.to_owned(),
    };
    [
        partition.partition.to_string(),
        leader.map_or_else(|| "-".to_owned(), |node| node.id.to_string()),
        partition.leader_epoch.to_string(),
        numbers(&partition.replicas),
        extent.map_or_else(unknown, |it| it.start.to_string()),
        extent.map_or_else(unknown, |it| it.end.to_string()),
        extent.map_or_else(unknown, |it| it.size_bytes.to_string()),
        state,
    ]
}

fn topic_json(topic: &Topic, owners: &Owners) -> Value {
    let config: BTreeMap<_, _> = topic.config.iter().collect();
    let object = json!({
        "name": topic.name,
        "id": topic.id,
        "partitions": topic.partitions,
        "replication_factor": topic.replication_factor,
        "internal": topic.internal,
        "config": config,
    });
    owners.add_to(&topic.name, object)
}

fn partition_json(partition: &PartitionDescription) -> Value {
    let leader = partition.leader.as_ref();
    let extent = PartitionExtent::of(partition);
    json!({
        "partition": partition.partition,
        "leader": leader.map(|node| json!({"id": node.id, "address": node.address})),
        "leader_epoch": partition.leader_epoch,
        "replicas": partition.replicas,
        "leaving": partition.leaving,
        "joining": partition.joining,
        "log_start_offset": extent.map(|it| it.start.get()),
        "high_watermark": extent.map(|it| it.end.get()),
        "size_bytes": extent.map(|it| it.size_bytes),
        "damage": (!partition.damage.is_empty()).then_some(&partition.damage),
    })
}
