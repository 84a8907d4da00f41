//! Checks that a search by key finds the same records as a scan, with and without an index.

use std::ops::Range;

use bytes::Bytes;
use quipu_model::{Offset, RecordBatch, batch::split_batches};
use quipu_replication::Partition;
use quipu_storage::{Direction, KeyQuery};

use super::{Check, violated};
use crate::{keyed_records::KEYS, rng::Rng};

const NAME: &str = "key index";
const MAX_SEARCHED_OFFSETS: u64 = 300;

/// Searches some committed offsets of a replica. A read that fails proves nothing.
pub(crate) async fn check(partition: &Partition, rng: &mut Rng) -> Check {
    let committed = *partition.high_watermark().borrow();
    let start = partition.start_offset().min(committed);
    let start = start.plus(rng.within(0..committed.since(start) + 1));
    let query = KeyQuery {
        key: Bytes::copy_from_slice(&rng.within(0..KEYS).to_be_bytes()),
        offsets: start..committed.min(start.plus(MAX_SEARCHED_OFFSETS)),
        direction: match rng.per_mille(500) {
            true => Direction::Forward,
            false => Direction::Backward,
        },
        max_bytes: rng.within(0..4000) as usize,
    };
    let before = scan(partition, &query).await;
    let found = search(partition, query.clone()).await;
    // Compaction or a copy can have changed the log meanwhile.
    let after = scan(partition, &query).await;
    match (before, found) {
        (Some(scanned), Some(found)) if after.as_ref() == Some(&scanned) && found != scanned => {
            let key = partition.key();
            let detail = format!("{query:?} finds {found:?} in {key}, but a scan {scanned:?}");
            violated(NAME, detail)
        }
        _ => Ok(()),
    }
}

async fn scan(partition: &Partition, query: &KeyQuery) -> Option<Vec<Offset>> {
    let (mut next, mut offsets) = (query.offsets.start, Vec::new());
    while next < query.offsets.end {
        let read = partition.read(next, 32 << 10).await.ok()?;
        next = Some(read.next_offset).filter(|it| *it > next)?;
        for batch in split_batches(read.bytes) {
            offsets.extend(offsets_in(&batch.ok()?, &query.key, &query.offsets)?);
        }
    }
    Some(offsets)
}

async fn search(partition: &Partition, mut query: KeyQuery) -> Option<Vec<Offset>> {
    let mut batches = Vec::new();
    while !query.offsets.is_empty() {
        let found = partition.key_batches(query.clone()).await.ok()?;
        batches.extend(found.batches);
        query.offsets = found.rest;
    }
    if query.direction == Direction::Backward {
        batches.reverse();
    }
    let each = batches
        .iter()
        .map(|it| offsets_in(&it.batch, &query.key, &it.offsets));
    Some(each.collect::<Option<Vec<_>>>()?.concat())
}

fn offsets_in(batch: &RecordBatch, key: &[u8], offsets: &Range<Offset>) -> Option<Vec<Offset>> {
    let mut found = Vec::new();
    let visited = batch.visit(|record| {
        if record.key == Some(key) && offsets.contains(&record.offset) {
            found.push(record.offset);
        }
    });
    visited.ok().map(|()| found)
}
