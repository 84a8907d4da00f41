//! The file of `--to-file` and `--from-file`: one JSON object for each partition.
//!
//! A topic with the same name and another id is either a restore, which has the same offsets, or a
//! copy, which may not. Each line therefore identifies one record, which shows the difference. A
//! copy that lacks records has that one at a lower offset, where the group would skip it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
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
    read_first(client, of, from).await.ok()?
}

async fn read_first(
    client: &Client,
    of: &GroupOffset,
    from: u64,
) -> Result<Option<ConsumerRecord>> {
    let read = async {
        let start = StartOffset::Offset(Offset::new(from));
        let admin = client.admin();
        let start = admin.resolve_cursor(&of.topic, of.partition, start).await?;
        let assignment = Assignment::new(&of.topic, of.partition, StartOffset::Cursor(start));
        let mut consumer = client.consumer(ConsumerConfig {
            fetch_max_bytes: 1,
            prefetch: 1,
            awaits_transactions: false,
            ..ConsumerConfig::default()
        });
        consumer
            .assign([assignment.until(EndOffset::Latest)])
            .await?;
        anyhow::Ok(consumer.recv().await.transpose()?)
    };
    timeout(READ_TIMEOUT, read).await?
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
    if files::is_standard_stream(path) {
        return Ok(write!(crate::terminal::stdout(), "{lines}")?);
    }
    #[allow(clippy::disallowed_methods, reason = "the user's own file")]
    std::fs::write(path, lines).with_context(|| format!("cannot write {}", path.display()))
}

#[derive(Debug)]
struct Line {
    offset: GroupOffset,
    topic_id: Option<String>,
    record: Option<Landmark>,
}

/// Fails unless the saved offset skips no unread record in a topic with another id.
async fn check_fit(client: &Client, line: &Line) -> Result<()> {
    let GroupOffset {
        topic,
        partition,
        offset,
        ..
    } = &line.offset;
    let admin = client.admin();
    if *offset
        <= admin
            .resolve_offset(topic, *partition, StartOffset::Earliest)
            .await?
    {
        return Ok(());
    }
    let saved = line
        .record
        .as_ref()
        .context("the file identifies none of its records")?;
    let at = Offset::new(saved.offset);
    let found = first_record(client, &line.offset, saved.offset).await;
    let found = found
        .filter(|it| it.offset == at)
        .with_context(|| format!("it has no readable record at offset {at}"))?;
    ensure!(
        hash(&found) == saved.hash,
        "it has a different record at offset {at}"
    );
    // Equal contents prove nothing if they repeat.
    let time = Some(found.timestamp).filter(|it| it.to_rfc3339() == saved.time);
    let start = time.map_or(StartOffset::Earliest, StartOffset::Timestamp);
    let mut earlier = client.consumer(ConsumerConfig::default());
    let range = Assignment::new(topic, *partition, start).until(EndOffset::Offset(at));
    earlier.assign([range]).await?;
    while let Some(other) = earlier.recv().await.transpose()? {
        let is_equal = (&other.key, &other.value) == (&found.key, &found.value)
            && time.is_none_or(|it| it == other.timestamp);
        ensure!(
            !is_equal,
            "the saved record can be that at offset {} or at {at}",
            other.offset
        );
    }
    Ok(())
}

/// Fails if a forced recovery has given the offset of the saved record to another one. A record
/// that is missing proves nothing here, because retention and compaction remove records.
async fn check_unchanged(client: &Client, line: &Line) -> Result<()> {
    let Some(saved) = &line.record else {
        return Ok(());
    };
    let found = read_first(client, &line.offset, saved.offset).await.unwrap_or_else(|error| {
        eprintln!("warning: the saved record of partition {} of topic {:?} cannot be compared, so after a forced recovery the group could skip records: {error}", line.offset.partition, line.offset.topic);
        None
    });
    let found = found.filter(|it| it.offset.get() == saved.offset);
    ensure!(
        found.is_none_or(|it| hash(&it) == saved.hash && it.timestamp.to_rfc3339() == saved.time),
        "it has a different record at offset {}",
        saved.offset
    );
    Ok(())
}

/// Fails if the offsets may not fit their topics, unless `is_forced`.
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
    let is_of_other = &|line: &Line| {
        let pair = line.topic_id.as_ref().zip(ids.get(&line.offset.topic));
        pair.is_some_and(|(saved, current)| saved != current)
    };
    let of_others = lines.iter().filter(|it| is_of_other(&it.1));
    let topics: BTreeSet<_> = of_others.map(|it| &it.1.offset.topic).collect();
    let identified = lines
        .iter()
        .filter(|it| !is_forced && it.1.topic_id.is_some());
    let checks = stream::iter(identified).map(|(number, line)| async move {
        if !is_of_other(line) {
            return (number, line, check_unchanged(client, line).await);
        }
        let checked = timeout(3 * READ_TIMEOUT, check_fit(client, line)).await;
        let checked = checked.context("its records could not be compared in time");
        (number, line, checked.flatten())
    });
    let mut checks = checks.buffered(MAX_CONCURRENT_LOOKUPS);
    while let Some((number, line, checked)) = checks.next().await {
        if let Err(doubt) = checked {
            let (topic, partition) = (&line.offset.topic, line.offset.partition);
            let time = line.record.as_ref().and_then(|it| it.time.as_deref());
            let origin = match is_of_other(line) {
                true => "belongs to another topic with the name",
                false => "is older than a recovery of topic",
            };
            bail!(
                "line {number} of {path} {origin} {topic:?}, and the group could skip records in partition {partition}: {doubt}. No offset was changed. If the records have kept their timestamps, continue with --topic {topic} --partition {partition} --to @{}. --force applies the file as it is, even if that skips records",
                time.unwrap_or("TIME"),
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
