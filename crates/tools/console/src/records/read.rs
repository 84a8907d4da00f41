//! Reads complete records forwards.

use std::time::Duration;

use quipu_client::{
    Assignment, Consumer, ConsumerConfig, EndOffset, ErrorReason, Offset, StartOffset, StoredRecord,
};
use quipu_model::units::parse_duration;
use quipu_notation::record_json::json_record;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    bookmark::{Bookmark, consumer_config},
    cursor::Cursor,
};
use crate::{
    error::{Error, Result},
    visit::Visit,
};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;
/// A response ends with the record that exceeds this size.
const MAX_BYTES: usize = 4 << 20;
const MAX_WAIT: Duration = Duration::from_secs(30);
/// How long a request without records waits for an open transaction that holds some back.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the first record at or after an offset.
pub(crate) async fn record_at(
    visit: &Visit,
    topic: &str,
    partition: u32,
    offset: u64,
) -> Result<StoredRecord> {
    let _turn = visit.reader().await?;
    // One record is no range, so any replica will do, and no loss concerns it.
    let mut consumer = visit.client().consumer(ConsumerConfig {
        awaits_transactions: false,
        allow_stale: true,
        ..ConsumerConfig::default()
    });
    let admin = visit.admin();
    let mut start = (admin.resolve_cursor(topic, partition, StartOffset::Earliest)).await?;
    start.offset = start.offset.max(Offset::new(offset));
    let rest =
        Assignment::new(topic, partition, StartOffset::Cursor(start)).until(EndOffset::Latest);
    consumer.assign([rest]).await?;
    let records = match consumer.next_batch().await {
        Some(Err(error)) if error.is(ErrorReason::OffsetOutOfRange) => {
            return Err(Error::not_found(error.loss().unwrap_or_default()));
        }
        Some(batch) => batch?.records,
        None => Vec::new(),
    };
    records.into_iter().next().ok_or_else(|| {
        Error::not_found(format_args!(
            "partition {partition} of topic {topic:?} has no committed record from offset {offset} on: if it ends later, look for an open transaction with `quipu txn list`"
        ))
    })
}

/// Returns records as JSON, and the cursor after them.
///
/// A partition starts at its offset in `cursor`, or else at the committed offset of `group`, or
/// else at the position `from`. `limit` bounds the records, and `wait` the time without any. Only
/// a reader that has all acknowledged records gets none.
pub(crate) async fn consume(visit: &Visit, topic: &str) -> Result<(Vec<Value>, Bookmark)> {
    let (admin, params) = (visit.admin().allowing_stale_offsets(), &visit.params);
    let limit = params.parse("limit")?.unwrap_or(DEFAULT_LIMIT);
    let wait = params
        .parse_with("wait", parse_duration)?
        .unwrap_or_default();
    if !(1..=MAX_LIMIT).contains(&limit) || wait > MAX_WAIT {
        return Err(Error::invalid(format_args!(
            "limit or wait is out of range: use 1 to {MAX_LIMIT} records and at most {MAX_WAIT:?}"
        )));
    }
    let deadline = Instant::now() + wait;
    let partitions = Cursor::partitions(visit, topic).await?;
    let config = consumer_config(params)?;
    let mut bookmark = starting_bookmark(visit, topic, &partitions, &config).await?;
    let mut consumer = visit.client().consumer(config.clone());
    let mut confirmed = None;
    loop {
        let turn = visit.reader().await?;
        let readable = Bookmark::nearest(&admin, topic, &partitions, StartOffset::Latest);
        let readable = readable.await?.offsets();
        let records = read(&mut consumer, topic, &mut bookmark, &readable, limit).await?;
        if !records.is_empty() {
            return Ok((records, bookmark));
        }
        if Instant::now() >= deadline {
            let end = match &confirmed {
                Some(end) => end,
                None => {
                    let end = Cursor::end(&admin, topic, &partitions, StartOffset::Latest, &config);
                    &*confirmed.insert(end.await?)
                }
            };
            let mut places = bookmark.places.iter();
            let behind = places.find(|(partition, it)| Some(it.offset) < end.get(**partition));
            let Some((partition, place)) = behind else {
                return Ok((records, bookmark));
            };
            if Instant::now() >= deadline + TRANSACTION_TIMEOUT {
                return Err(Error::unavailable(format_args!(
                    "an open transaction holds back partition {partition} from offset {}: ask again, or use skip_open_transactions=true",
                    place.offset
                )));
            }
        }
        drop(turn);
        sleep(POLL_INTERVAL).await;
    }
}

async fn starting_bookmark(
    visit: &Visit,
    topic: &str,
    partitions: &[u32],
    config: &ConsumerConfig,
) -> Result<Bookmark> {
    let admin = visit.admin();
    let mut bookmark: Bookmark = visit.params.parse("cursor")?.unwrap_or_default();
    let from = visit.params.parse("from")?.unwrap_or(StartOffset::Earliest);
    // A response's cursor and a group have each partition that the topic had at their time.
    let mut is_whole = bookmark.topic_id.is_some();
    bookmark.topic_id = bookmark
        .topic_id
        .or(from.cursor().and_then(|it| it.topic_id));
    bookmark.identify(&admin, topic).await?;
    bookmark.offsets().check(&admin, topic).await?;
    if let Some(group) = visit.params.get("group") {
        let committed = match admin.list_group_offsets(group).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Vec::new(),
            committed => committed?,
        };
        for it in committed.iter().filter(|offset| offset.topic == topic) {
            bookmark.places.entry(it.partition).or_insert(it.cursor());
            is_whole = true;
        }
    }
    let last = bookmark.places.last_key_value().filter(|_| is_whole);
    if let Some((&last, &place)) = last.filter(|_| visit.params.get("partition").is_none()) {
        let first = quipu_client::Cursor {
            not_before: place.not_before,
            ..quipu_client::Cursor::default()
        };
        let added = partitions.iter().filter(|it| **it > last);
        bookmark.places.extend(added.map(|it| (*it, first)));
    }
    bookmark
        .places
        .retain(|number, _| partitions.contains(number));
    let mut others = partitions.to_vec();
    others.retain(|partition| !bookmark.places.contains_key(partition));
    if let Some(offset) = from.cursor().map(|it| it.offset) {
        for partition in &others {
            let end = admin.resolve_offset(topic, *partition, from).await?;
            if offset > end {
                return Err(Error::invalid(format_args!(
                    "from={offset} is past the end of partition {partition}, which is {end}: use a smaller offset, or @ before a time"
                )));
            }
        }
    }
    let others = Bookmark::start(&admin, topic, &others, from, config).await?;
    bookmark.places.extend(others.places);
    Ok(bookmark)
}

/// Reads one partition after another. Each gets at least an equal share of the remaining records.
async fn read(
    consumer: &mut Consumer,
    topic: &str,
    bookmark: &mut Bookmark,
    end: &Cursor,
    limit: usize,
) -> Result<Vec<Value>> {
    let mut behind: Vec<_> = (bookmark.places.iter())
        .filter_map(|(partition, it)| Some((*partition, it.offset, end.get(*partition)?)))
        .filter(|(_, offset, end)| offset < end)
        .collect();
    // If a response has no room for all partitions, a fixed order would starve the last ones.
    let first = rand::random_range(0..behind.len().max(1));
    behind.rotate_left(first);
    let backlog =
        |offset: Offset, end: Offset| (end.get() - offset.get()).min(limit as u64) as usize;
    let mut later: usize = behind.iter().map(|it| backlog(it.1, it.2)).sum();
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (left, (partition, offset, end)) in (1..=behind.len()).rev().zip(behind) {
        later -= backlog(offset, end);
        let room = limit - records.len();
        let quota = records.len() + room.div_ceil(left).max(room.saturating_sub(later));
        if records.len() == quota || bytes > MAX_BYTES {
            break;
        }
        let start = StartOffset::Cursor(bookmark.at(partition, offset));
        let range = Assignment::new(topic, partition, start);
        consumer
            .assign([range.until(EndOffset::Offset(end))])
            .await?;
        let offset = 'partition: loop {
            let Some(batch) = consumer.next_batch().await else {
                break end;
            };
            for record in batch?.records {
                let headers = record.headers.iter();
                let parts = headers.flat_map(|header| header.value.iter().chain([&header.key]));
                let parts = parts.chain(&record.key).chain(&record.value);
                bytes += parts.map(|part| part.len() + 16).sum::<usize>();
                let next = record.offset.plus(1);
                // The JSON is a copy, so the batch does not stay in memory.
                records.push(json!(json_record(topic, partition, &record)));
                if records.len() == quota || bytes > MAX_BYTES {
                    break 'partition next;
                }
            }
        };
        let place = consumer.cursor(topic, partition).unwrap_or_default();
        bookmark
            .places
            .insert(partition, quipu_client::Cursor { offset, ..place });
    }
    Ok(records)
}
