//! The file of `--to-file` and `--from-file`: one JSON object for each partition.
//!
//! A topic with the same name and another id is either a restore, which has the same offsets, or a
//! copy, which may not. Each line therefore identifies one record, which shows the difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, stream};
use quipu_client::{
    Assignment, Client, ConsumerConfig, ConsumerRecord, EndOffset, GroupOffset, Offset,
    StartOffset, murmur2,
};
use quipu_options::files;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::MAX_CONCURRENT_LOOKUPS;

/// A read can wait for the bucket. The offsets are worth saving without its record.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The first unread record of a partition, or else one of the last that were read.
#[derive(Debug, Deserialize, Serialize)]
struct Landmark {
    offset: u64,
    time: Option<String>,
    /// Of the key and the value. A copy can have other timestamps and headers.
    hash: String,
}

fn hash(record: &ConsumerRecord) -> String {
    let [key, value] = [&record.key, &record.value].map(|it| murmur2(it.as_deref().unwrap_or(b"")));
    format!("{key:08x}{value:08x}")
}

/// Returns the first record from an offset on. It is `None` also if the client may not read it.
async fn first_record(client: &Client, of: &GroupOffset, from: u64) -> Option<ConsumerRecord> {
    let read = async {
        let start = StartOffset::Offset(Offset::new(from));
        let admin = client.admin();
        let start = admin
            .resolve_offset(&of.topic, of.partition, start)
            .await
            .ok()?;
        let assignment = Assignment::new(&of.topic, of.partition, StartOffset::Offset(start));
        let mut consumer = client.consumer(ConsumerConfig {
            fetch_max_bytes: 1,
            prefetch: 1,
            ..ConsumerConfig::default()
        });
        consumer
            .assign([assignment.until(EndOffset::Latest)])
            .await
            .ok()?;
        consumer.recv().await?.ok()
    };
    timeout(READ_TIMEOUT, read).await.ok()?
}

async fn landmark(client: &Client, of: &GroupOffset) -> Option<Landmark> {
    // The offset 0 skips nothing in any topic.
    let offset = Some(of.offset.get()).filter(|it| *it > 0)?;
    let searching = async {
        // The offsets before the end can be those of markers and of aborted records.
        let (mut from, mut step) = (offset, 1_u64);
        loop {
            let record = first_record(client, of, from).await;
            if record.is_some() || from == 0 {
                return record;
            }
            (from, step) = (offset.saturating_sub(step), step.saturating_mul(4));
        }
    };
    let record = timeout(2 * READ_TIMEOUT, searching).await.ok()??;
    Some(Landmark {
        offset: record.offset.get(),
        time: record.timestamp.to_rfc3339(),
        hash: hash(&record),
    })
}

async fn topic_ids(client: &Client) -> Result<BTreeMap<String, String>> {
    let topics = client.admin().list_topics(false).await?.into_iter();
    Ok(topics.map(|it| (it.name, it.id)).collect())
}

pub(super) async fn write(client: &Client, offsets: &[GroupOffset], path: &Path) -> Result<()> {
    let ids = &topic_ids(client).await?;
    let lines = stream::iter(offsets).map(|offset| async move {
        let line = json!({
            "topic": offset.topic,
            "topic_id": ids.get(&offset.topic),
            "partition": offset.partition,
            "offset": offset.offset.get(),
            "metadata": offset.metadata,
            "record": landmark(client, offset).await,
        });
        format!("{line}\n")
    });
    let lines: String = lines.buffered(MAX_CONCURRENT_LOOKUPS).collect().await;
    #[allow(clippy::disallowed_methods, reason = "the user's own file")]
    std::fs::write(path, lines).with_context(|| format!("cannot write {}", path.display()))
}

#[derive(Debug)]
struct Line {
    offset: GroupOffset,
    topic_id: Option<String>,
    record: Option<Landmark>,
}

/// Fails if a topic has another record at a saved offset, unless `is_forced`.
pub(super) async fn read(
    client: &Client,
    path: &Path,
    is_forced: bool,
) -> Result<Vec<GroupOffset>> {
    let (text, ids) = (files::read(path)?, topic_ids(client).await?);
    let (path, mut lines) = (path.display(), Vec::new());
    for (number, text) in (1..).zip(text.lines()) {
        if !text.trim().is_empty() {
            let line =
                parse(text).with_context(|| format!("line {number} of {path} is not an offset"))?;
            lines.push((number, line));
        }
    }
    ensure!(
        !lines.is_empty(),
        "{path} has no offsets: give a file that --to-file has written for a group with offsets"
    );
    let of_others = lines.iter().filter(|(_, line)| {
        let pair = line.topic_id.as_ref().zip(ids.get(&line.offset.topic));
        pair.is_some_and(|(saved, current)| saved != current)
    });
    let topics: BTreeSet<_> = of_others.clone().map(|it| &it.1.offset.topic).collect();
    let checks = stream::iter(of_others.filter(|_| !is_forced)).map(|(number, line)| async move {
        let saved = line.record.as_ref()?;
        let found = first_record(client, &line.offset, saved.offset).await?;
        let differs = found.offset.get() == saved.offset && hash(&found) != saved.hash;
        differs.then_some((number, &line.offset, saved))
    });
    let mut checks = checks.buffered(MAX_CONCURRENT_LOOKUPS);
    while let Some(check) = checks.next().await {
        if let Some((
            number,
            GroupOffset {
                topic, partition, ..
            },
            saved,
        )) = check
        {
            bail!(
                "line {number} of {path} belongs to another topic with the name {topic:?}: partition {partition} has a different record at offset {}, so the group could skip records. No offset was changed. In a copy that has kept its timestamps, continue with --topic {topic} --partition {partition} --to @{}. --force applies the file as it is",
                saved.offset,
                saved.time.as_deref().unwrap_or("TIME"),
            );
        }
    }
    drop(checks);
    for topic in topics {
        eprintln!(
            "warning: the offsets in {path} belong to another topic with the name {topic:?}: they fit a restore, but in a copy the group can skip records"
        );
    }
    Ok(lines.into_iter().map(|it| it.1.offset).collect())
}

fn parse(text: &str) -> Result<Line> {
    let line: Value = serde_json::from_str(text)?;
    let topic = line["topic"]
        .as_str()
        .context("the field topic is missing")?;
    let partition = line["partition"]
        .as_u64()
        .context("the field partition is missing")?;
    let offset = line["offset"]
        .as_u64()
        .context("the field offset is missing")?;
    Ok(Line {
        offset: GroupOffset {
            metadata: line["metadata"].as_str().unwrap_or_default().to_owned(),
            ..GroupOffset::new(topic, u32::try_from(partition)?, Offset::new(offset))
        },
        topic_id: line["topic_id"].as_str().map(str::to_owned),
        record: Deserialize::deserialize(&line["record"]).context("the field record is invalid")?,
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn saved_offsets_are_read_and_other_lines_are_refused() {
        let line = r#"{"topic":"t","partition":3,"offset":7,"metadata":"m"}"#;
        let offset = parse(line).unwrap().offset;
        assert_eq!((offset.partition, offset.offset.get()), (3, 7));
        for bad in ["", "{}", r#"{"topic":"t","partition":-1,"offset":7}"#] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
