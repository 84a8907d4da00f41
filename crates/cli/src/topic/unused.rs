//! `quipu topic list --unused`.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    io::Write,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{
    Admin, Client, OffsetSpec, Queue, TimestampMs, Topic, monitor::StatisticsQuery,
};
use quipu_model::TopicNotes;
use quipu_notation::Owners;
use serde_json::{Value, json};

use crate::{table, terminal::stdout};

const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// The search for the last record ends this close to it.
const PRECISION_MS: i64 = 60_000;

/// A topic without a record in the time.
struct Quiet {
    topic: Topic,
    /// `None` if the topic has no record.
    last_record: Option<TimestampMs>,
    /// Whether it has ever had one.
    was_written: bool,
}

pub(super) async fn list(
    client: &Client,
    topics: Vec<Topic>,
    time: Duration,
    json: bool,
) -> Result<()> {
    let since = UNIX_EPOCH.elapsed()?.saturating_sub(time);
    let (admin, since) = (&client.admin(), TimestampMs::new(since.as_millis() as i64));
    let (commits, owners) = (last_commits(admin).await?, Owners::read(client).await?);
    // A queue or a stream can have readers that commit no offsets.
    let queues = Queue::list(client).await?.into_iter();
    let queued: HashSet<_> = queues.filter_map(|it| Some(it.queue?.topic)).collect();
    let hidden = topics_with_hidden_readers(client).await?;
    let candidates = topics.into_iter().filter(|it| {
        owners.get(&it.name).is_none()
            && !queued.contains(&it.name)
            && !hidden.contains(&it.name)
            && commits.get(&it.name).is_none_or(|it| it.0 < since)
    });
    let checks = stream::iter(candidates).map(|topic| async move {
        let failure = format!("cannot tell whether topic {} is used", topic.name);
        check(admin, topic, since).await.context(failure)
    });
    let quiet: Vec<_> = checks
        .buffered(MAX_CONCURRENT_LOOKUPS)
        .try_collect()
        .await?;
    let quiet = quiet
        .iter()
        .flatten()
        .map(|it| (it, commits.get(&it.topic.name)));
    eprintln!(
        "note: this omits queues, streams, and topics with groups that the user may not describe. It does not see readers without a group"
    );
    let mut out = stdout();
    if json {
        let objects = quiet.map(|(it, commit)| {
            json!({
                "name": it.topic.name,
                "team": TopicNotes::of(&it.topic.config).team,
                "was_written": it.was_written,
                "last_record_ms": it.last_record.map(TimestampMs::get),
                "last_commit_ms": commit.map(|it| it.0.get()),
                "last_group": commit.map(|it| &it.1),
            })
        });
        return Ok(writeln!(out, "{}", objects.collect::<Value>())?);
    }
    let text = |time: TimestampMs| time.to_rfc3339().unwrap_or_default();
    let rows = quiet.map(|(it, commit)| {
        let missing = if it.was_written { "deleted" } else { "never" };
        let team = Some(TopicNotes::of(&it.topic.config).team).filter(|it| !it.is_empty());
        [
            it.topic.name.clone(),
            it.last_record.map_or(missing.to_owned(), text),
            commit.map_or("-".to_owned(), |it| text(it.0)),
            commit.map_or("-", |it| &it.1).to_owned(),
            team.unwrap_or("-").to_owned(),
        ]
    });
    let headings = ["NAME", "LAST RECORD", "LAST COMMIT", "BY GROUP", "TEAM"];
    Ok(table::write(&mut out, headings, &rows.collect::<Vec<_>>())?)
}

async fn topics_with_hidden_readers(client: &Client) -> Result<BTreeSet<String>> {
    let report = client.monitor().report(&StatisticsQuery::default()).await?;
    if let Some(node) = report.statistics.missing_nodes.first() {
        bail!("cannot tell which topics are read, because node {node} does not respond");
    }
    Ok(report.partial_topics)
}

/// Returns the time and the group of the newest commit in each topic.
async fn last_commits(admin: &Admin) -> Result<HashMap<String, (TimestampMs, String)>> {
    let groups = stream::iter(admin.list_groups().await?).map(|it| async move {
        anyhow::Ok((admin.list_group_offsets(&it.group).await?, it.group))
    });
    let (mut groups, mut newest) = (groups.buffered(MAX_CONCURRENT_LOOKUPS), HashMap::new());
    while let Some((offsets, group)) = groups.try_next().await? {
        for it in offsets {
            let entry = newest
                .entry(it.topic)
                .or_insert((it.committed_at, group.clone()));
            if it.committed_at > entry.0 {
                *entry = (it.committed_at, group.clone());
            }
        }
    }
    Ok(newest)
}

/// Uses only lookups by time, which need no right to read records.
async fn check(admin: &Admin, topic: Topic, since: TimestampMs) -> Result<Option<Quiet>> {
    let first_from = async |partition, ms| {
        let at = OffsetSpec::Timestamp(TimestampMs::new(ms));
        admin.list_offset(&topic.name, partition, at).await
    };
    let (mut last, mut was_written) = (None, false);
    for partition in 0..topic.partitions {
        let name = &topic.name;
        if admin.may_be_written_since(name, partition, since).await? {
            return Ok(None);
        }
        was_written |= admin.partition_end(name, partition).await?.offset.get() > 0;
        // No record is as new as `end`.
        let (mut from, mut end) = (last.map_or(0, |it| it + 1), since.get());
        while from < end {
            match first_from(partition, from).await?.timestamp {
                Some(found) => last = Some(found.get().max(from)),
                None => end = from,
            }
            from = match last {
                Some(last) if end - last > PRECISION_MS => last.midpoint(end),
                _ => end,
            };
        }
    }
    let last_record = last.map(TimestampMs::new);
    Ok(Some(Quiet {
        topic,
        last_record,
        was_written,
    }))
}
