//! `quipu queue list`, `describe` and `pending`.

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use anyhow::Result;
use clap::Args;
use futures::{StreamExt, stream};
use quipu_client::{
    Client, Offset, PendingRange, PendingState, Queue, QueueDescription, TimestampMs,
};
use quipu_notation::Owners;
use quipu_options::open_transaction_warning;
use serde_json::{Value, json};

use super::Target;
use crate::{dlq::printable, owner_column::OwnerColumn, table, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  quipu queue pending jobs --partition 0")]
pub(super) struct PendingArgs {
    #[command(flatten)]
    target: Target,
    /// Only messages of this partition
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// List at most N ranges of messages
    #[arg(long, default_value_t = 100, value_name = "N")]
    limit: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const MAX_CONCURRENT_TOPICS: usize = 32;

/// The queues whose length lacks the records behind an open transaction.
struct HeldBack<'a>(BTreeSet<(&'a str, &'a str)>);

impl<'a> HeldBack<'a> {
    /// Also prints a warning for each of their topics. The queues are sorted by topic.
    async fn find(client: &Client, queues: &'a [QueueDescription]) -> Self {
        let mut lookups = Vec::new();
        for of_topic in queues.chunk_by(|a, b| topic_of(a) == topic_of(b)) {
            lookups.push(Self::in_topic(client, of_topic));
        }
        let found = stream::iter(lookups).buffered(MAX_CONCURRENT_TOPICS);
        Self(found.concat().await)
    }

    async fn in_topic(
        client: &Client,
        queues: &'a [QueueDescription],
    ) -> BTreeSet<(&'a str, &'a str)> {
        let (admin, topic, mut held) = (client.admin(), topic_of(&queues[0]), BTreeSet::new());
        let described = admin.describe_topic(topic).await.unwrap_or_default();
        let partitions = Vec::from_iter(described.partitions.iter().map(|it| it.partition));
        let Some(warning) = open_transaction_warning(&admin, topic, &partitions).await else {
            return held;
        };
        for queue in queues {
            let (_, group) = names_of(queue);
            let described = Queue::with_group(client, topic, group).describe().await;
            let settings = described.unwrap_or_default().settings;
            let isolation = settings.get("share.isolation.level");
            if isolation.is_none_or(|it| it != "read_uncommitted") {
                held.insert((topic, group));
            }
        }
        if !held.is_empty() {
            eprintln!("{warning}");
        }
        held
    }

    fn contains(&self, queue: &QueueDescription) -> bool {
        self.0.contains(&names_of(queue))
    }
}

pub(super) async fn list(client: &Client, json: bool) -> Result<()> {
    let queues = Queue::list(client).await?;
    let held = HeldBack::find(client, &queues).await;
    let owners = Owners::read_with_groups(client).await?;
    match json {
        true => writeln!(
            stdout(),
            "{}",
            queues
                .iter()
                .map(|it| queue_json(it, &held, &owners))
                .collect::<Value>()
        )?,
        false => write_lengths(&queues, &held, &owners)?,
    }
    Ok(())
}

pub(super) async fn describe(client: &Client, queue: &Queue, json: bool) -> Result<()> {
    let queue = queue.describe().await?;
    warn_of_held_messages(&queue);
    let held = HeldBack::find(client, std::slice::from_ref(&queue)).await;
    let owners = Owners::read_with_groups(client).await?;
    if json {
        let mut object = queue_json(&queue, &held, &owners);
        object["settings"] = json!(queue.settings);
        return Ok(writeln!(stdout(), "{object}")?);
    }
    write_lengths(std::slice::from_ref(&queue), &held, &Owners::default())?;
    if let Some(label) = owners.label(topic_of(&queue)) {
        writeln!(stdout(), "\nowner: {}", table::escape(label))?;
    }
    if queue.settings.is_empty() {
        let note = "the settings are hidden: they need DescribeConfigs on the queue's group";
        return Ok(writeln!(stdout(), "\n{note}")?);
    }
    let mut settings: Vec<[String; 2]> = queue.settings.into_iter().map(Into::into).collect();
    settings.sort();
    writeln!(stdout())?;
    Ok(table::write(
        &mut stdout(),
        ["SETTING", "VALUE"],
        &settings,
    )?)
}

fn warn_of_held_messages(queue: &QueueDescription) {
    const LIMIT: &str = "share.partition.max.record.locks";
    let length = queue.length.unwrap_or_default();
    let max = queue.settings.get(LIMIT).and_then(|it| it.parse().ok());
    if let Some(max) = max.filter(|it: &u64| length.locked >= *it && length.waiting > 0) {
        eprintln!(
            "warning: consumers hold {} messages, and a partition with {max} delivers no more: let them hold fewer, or raise {LIMIT}",
            length.locked
        );
    }
}

fn topic_of(queue: &QueueDescription) -> &str {
    queue.queue.as_ref().map_or("", |name| name.topic.as_str())
}

fn names_of(queue: &QueueDescription) -> (&str, &str) {
    let group = queue.queue.as_ref().map_or("", |name| name.group.as_str());
    (topic_of(queue), group)
}

fn write_lengths(
    queues: &[QueueDescription],
    held: &HeldBack<'_>,
    owners: &Owners,
) -> io::Result<()> {
    let owner = OwnerColumn::of_groups(owners, queues.iter().map(names_of));
    let row = |queue: &QueueDescription| {
        let name = queue.queue.clone().unwrap_or_default();
        let length = queue.length.unwrap_or_default();
        [
            name.topic,
            printable(name.group.as_bytes(), usize::MAX),
            match (held.contains(queue), length.waiting) {
                (true, 0) => "unknown".to_owned(),
                (true, waiting) => format!("at least {waiting}"),
                (false, waiting) => waiting.to_string(),
            },
            length.locked.to_string(),
            length.delayed.to_string(),
            length.dead.to_string(),
            time(length.oldest_timestamp_ms),
            owner.group_cell(names_of(queue)),
        ]
    };
    let headings = [
        "TOPIC",
        "GROUP",
        "WAITING",
        "LOCKED",
        "DELAYED",
        "UNSTORED-DEAD",
        "OLDEST",
        owner.heading(),
    ];
    table::write(
        &mut stdout(),
        headings,
        &queues.iter().map(row).collect::<Vec<_>>(),
    )
}

fn time(ms: Option<i64>) -> String {
    ms.and_then(|ms| TimestampMs::new(ms).to_rfc3339())
        .unwrap_or_else(|| "-".to_owned())
}

fn queue_json(queue: &QueueDescription, held: &HeldBack<'_>, owners: &Owners) -> Value {
    let name = queue.queue.clone().unwrap_or_default();
    let length = queue.length.unwrap_or_default();
    let mut object = json!({
        "topic": name.topic,
        "group": name.group,
        "waiting": length.waiting,
        "locked": length.locked,
        "delayed": length.delayed,
        "unstored_dead": length.dead,
        "oldest_timestamp": length.oldest_timestamp_ms,
    });
    if held.contains(queue) {
        object["is_held_back"] = true.into();
    }
    owners.add_to(topic_of(queue), object)
}

pub(super) async fn pending(args: PendingArgs) -> Result<()> {
    let (client, queue) = args.target.connect().await?;
    // A misspelled group would otherwise appear to have no pending messages.
    let described = queue.describe().await?;
    let partitions = match args.partition {
        Some(partition) => vec![partition],
        None => {
            let topic = client.admin().describe_topic(topic_of(&described)).await?;
            topic.partitions.iter().map(|it| it.partition).collect()
        }
    };
    let mut found = Vec::new();
    for partition in partitions {
        let mut from = Offset::ZERO;
        while found.len() <= args.limit {
            let ranges = queue.pending(partition, from).await?;
            let Some(last) = ranges.last() else { break };
            from = Offset::new(last.end_offset);
            found.extend(ranges.into_iter().map(|range| (partition, range)));
        }
    }
    let shown = found.iter().take(args.limit);
    if args.json {
        writeln!(stdout(), "{}", shown.map(pending_json).collect::<Value>())?;
    } else {
        let headings = ["PARTITION", "OFFSETS", "DELIVERIES", "FAILURES", "STATE"];
        table::write(
            &mut stdout(),
            headings,
            &shown.map(pending_row).collect::<Vec<_>>(),
        )?;
    }
    if found.len() > args.limit {
        eprintln!("There are more: use --limit");
    }
    Ok(())
}

fn pending_row((partition, range): &(u32, PendingRange)) -> [String; 5] {
    let offsets = match range.end_offset.saturating_sub(1) {
        last if last == range.first_offset => last.to_string(),
        last => format!("{}-{last}", range.first_offset),
    };
    let state = match &range.state {
        None => "waiting".to_owned(),
        Some(PendingState::Locked(lock)) => {
            format!("locked for {} ms by {}", lock.remaining_ms, lock.member_id)
        }
        Some(PendingState::DelayedUntilMs(ms)) => format!("delayed until {}", time(Some(*ms))),
        Some(PendingState::Dead(cause)) => format!("dead: {cause}"),
    };
    [
        partition.to_string(),
        offsets,
        range.deliveries.to_string(),
        range.failures.to_string(),
        printable(state.as_bytes(), 100),
    ]
}

fn pending_json((partition, range): &(u32, PendingRange)) -> Value {
    let mut object = match &range.state {
        None => json!({"state": "waiting"}),
        Some(PendingState::Locked(lock)) => {
            json!({"state": "locked", "member": lock.member_id, "remaining_ms": lock.remaining_ms})
        }
        Some(PendingState::DelayedUntilMs(ms)) => json!({"state": "delayed", "until": ms}),
        Some(PendingState::Dead(cause)) => json!({"state": "dead", "cause": cause}),
    };
    object["partition"] = json!(partition);
    object["first_offset"] = range.first_offset.into();
    object["end_offset"] = range.end_offset.into();
    object["deliveries"] = range.deliveries.into();
    object["failures"] = range.failures.into();
    object
}
