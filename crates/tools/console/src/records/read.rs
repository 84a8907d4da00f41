//! Reads complete records forwards.

use std::time::Duration;

use quipu_client::{
    Assignment, Consumer, ConsumerConfig, EndOffset, ErrorReason, Offset, StartOffset, StoredRecord,
};
use quipu_model::units::parse_duration;
use quipu_notation::record_json::json_record;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::cursor::Cursor;
use crate::{
    error::{Error, Result},
    visit::Visit,
};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;
/// A response ends with the record that exceeds this size.
const MAX_BYTES: usize = 4 << 20;
const MAX_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the first record at or after an offset.
pub(crate) async fn record_at(
    visit: &Visit,
    topic: &str,
    partition: u32,
    offset: u64,
) -> Result<StoredRecord> {
    let _turn = visit.reader().await?;
    let mut consumer = visit.client().consumer(ConsumerConfig::default());
    let admin = visit.admin();
    let first = admin.resolve_offset(topic, partition, StartOffset::Earliest);
    let start = StartOffset::Offset(Offset::new(offset).max(first.await?));
    let rest = Assignment::new(topic, partition, start).until(EndOffset::Latest);
    consumer.assign([rest]).await?;
    let records = match consumer.next_batch().await {
        Some(Err(error)) if error.is(ErrorReason::OffsetOutOfRange) => {
            return Err(Error::not_found(error));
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
/// else at the position `from`. `limit` bounds the records, and `wait` the time without any.
pub(crate) async fn consume(visit: &Visit, topic: &str) -> Result<(Vec<Value>, Cursor)> {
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
    let mut cursor = starting_cursor(visit, topic, &partitions).await?;
    let mut consumer = visit.client().consumer(ConsumerConfig::default());
    loop {
        let turn = visit.reader().await?;
        let end = Cursor::resolve(&admin, topic, &partitions, StartOffset::Latest).await?;
        let records = read(&mut consumer, topic, &mut cursor, &end, limit).await?;
        if !records.is_empty() || Instant::now() >= deadline {
            return Ok((records, cursor));
        }
        drop(turn);
        sleep(POLL_INTERVAL).await;
    }
}

async fn starting_cursor(visit: &Visit, topic: &str, partitions: &[u32]) -> Result<Cursor> {
    let mut cursor: Cursor = visit.params.parse("cursor")?.unwrap_or_default();
    cursor.check(&visit.admin(), topic).await?;
    if let Some(group) = visit.params.get("group") {
        let committed = match visit.admin().list_group_offsets(group).await {
            Err(error) if error.is(ErrorReason::UnknownGroup) => Vec::new(),
            committed => committed?,
        };
        for it in committed.iter().filter(|offset| offset.topic == topic) {
            cursor.0.entry(it.partition).or_insert(it.offset);
        }
    }
    cursor.0.retain(|number, _| partitions.contains(number));
    check_deleted(visit, topic, &mut cursor).await?;
    let mut others = partitions.to_vec();
    others.retain(|partition| cursor.get(*partition).is_none());
    let from = visit.params.parse("from")?.unwrap_or(StartOffset::Earliest);
    if let StartOffset::Offset(offset) = from {
        for partition in &others {
            let admin = visit.admin();
            let end = admin.resolve_offset(topic, *partition, from).await?;
            if offset > end {
                return Err(Error::invalid(format_args!(
                    "from={offset} is past the end of partition {partition}, which is {end}: use a smaller offset, or @ before a time"
                )));
            }
        }
    }
    let others = Cursor::resolve(&visit.admin(), topic, &others, from).await?;
    cursor.0.extend(others.0);
    Ok(cursor)
}

/// Fails if records after the cursor were deleted. With `skip_deleted`, the cursor passes them.
async fn check_deleted(visit: &Visit, topic: &str, cursor: &mut Cursor) -> Result<()> {
    let skips = visit.params.flag("skip_deleted")?;
    let partitions: Vec<u32> = cursor.0.keys().copied().collect();
    let firsts = Cursor::resolve(&visit.admin(), topic, &partitions, StartOffset::Earliest).await?;
    for (partition, offset) in &mut cursor.0 {
        let first = firsts.get(*partition).unwrap_or(*offset);
        if *offset < first && !skips {
            return Err(Error::invalid(format_args!(
                "the offsets {offset} to {} of partition {partition} of topic {topic:?} were deleted before they were read: use skip_deleted=true to continue without them",
                first.get() - 1
            )));
        }
        *offset = first.max(*offset);
    }
    Ok(())
}

/// Reads one partition after another. Each gets at least an equal share of the remaining records.
async fn read(
    consumer: &mut Consumer,
    topic: &str,
    cursor: &mut Cursor,
    end: &Cursor,
    limit: usize,
) -> Result<Vec<Value>> {
    let mut behind: Vec<_> = (cursor.0.iter_mut())
        .filter_map(|(partition, offset)| Some((*partition, offset, end.get(*partition)?)))
        .filter(|(_, offset, end)| **offset < *end)
        .collect();
    // If a response has no room for all partitions, a fixed order would starve the last ones.
    let first = rand::random_range(0..behind.len().max(1));
    behind.rotate_left(first);
    let backlog =
        |offset: &Offset, end: Offset| (end.get() - offset.get()).min(limit as u64) as usize;
    let mut later: usize = behind.iter().map(|it| backlog(it.1, it.2)).sum();
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (left, (partition, offset, end)) in (1..=behind.len()).rev().zip(behind) {
        later -= backlog(offset, end);
        let room = limit - records.len();
        let quota = records.len() + room.div_ceil(left).max(room.saturating_sub(later));
        if records.len() == quota || bytes > MAX_BYTES {
            break;
        }
        let range = Assignment::new(topic, partition, StartOffset::Offset(*offset));
        consumer
            .assign([range.until(EndOffset::Offset(end))])
            .await?;
        *offset = 'partition: loop {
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
    }
    Ok(records)
}
