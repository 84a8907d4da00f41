//! `quipu consume --last`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    io::{Write, stdout},
};

use anyhow::Result;
use quipu_client::{
    Assignment, Baseline, Client, ConsumerBatch, Cursor, EndOffset, Offset, OffsetGaps, OffsetSpec,
    StartOffset, TimestampMs,
};
use quipu_notation::RangeReader;
use quipu_options::{ReadArgs, Selector};

use super::decoding::Decoding;
use crate::format::Printer;

/// A search for rare records would take long in steps that begin with one offset.
const FIRST_SEARCH_STEP: u64 = 1024;

/// A printed record. Lines sort by timestamp, then by position.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    timestamp: TimestampMs,
    partition: u32,
    offset: Offset,
    text: Vec<u8>,
}

/// The newest records so far. They are stored as text, because a record would keep its complete
/// fetch response in memory.
struct NewestRecords {
    count: usize,
    printer: Printer,
    lines: BinaryHeap<Reverse<Line>>,
}

impl NewestRecords {
    /// With a `floor`, no record sorts before an earlier one of its partition.
    fn add(&mut self, chunk: &ConsumerBatch, mut floor: Option<&mut TimestampMs>) -> Result<()> {
        for record in &chunk.records {
            let timestamp = floor.as_deref_mut().map_or(record.timestamp, |floor| {
                *floor = record.timestamp.max(*floor);
                *floor
            });
            if self.lines.len() == self.count {
                let order = (timestamp, chunk.partition, record.offset);
                match self.lines.peek() {
                    Some(Reverse(it)) if (it.timestamp, it.partition, it.offset) < order => {
                        self.lines.pop()
                    }
                    _ => continue,
                };
            }
            let mut text = Vec::new();
            let (topic, partition) = (&chunk.topic, chunk.partition);
            self.printer.write(&mut text, topic, partition, record)?;
            self.lines.push(Reverse(Line {
                timestamp,
                partition,
                offset: record.offset,
                text,
            }));
        }
        Ok(())
    }
}

/// The search for the last records of a partition. It reads backwards in growing steps, because
/// markers, aborted transactions and compaction leave offsets without records.
struct Search {
    earliest: Offset,
    gaps: OffsetGaps,
    /// The offset from which the partition has been read.
    start: Offset,
    found: usize,
    /// The newest timestamp among the matches of the current step.
    newest_match: TimestampMs,
}

async fn search(
    args: &ReadArgs,
    client: &Client,
    mut searches: BTreeMap<u32, Search>,
    newest: &mut NewestRecords,
    (selector, decoding): (&mut Selector, &mut Decoding),
) -> Result<()> {
    let is_search = selector.has_conditions();
    let mut step = (newest.count as u64).max(if is_search { FIRST_SEARCH_STEP } else { 0 });
    let key = selector.stored_key();
    let mut by_key = RangeReader::new(client, &args.topic, args.consumer_config(), key).await?;
    while !searches.is_empty() {
        let mut assignments = Vec::new();
        for (partition, search) in &mut searches {
            let end = search.start;
            search.newest_match = TimestampMs::NONE;
            search.start = search.gaps.before(end, step).max(search.earliest);
            // The search takes the records that exist, so no loss concerns it.
            let start = Cursor::with_baseline(search.start, Baseline::ANY);
            if by_key.has_index() {
                by_key.add(*partition, start, end);
                continue;
            }
            let assignment = Assignment::new(&args.topic, *partition, StartOffset::Cursor(start));
            assignments.push(assignment.until(EndOffset::Offset(end)));
        }
        let mut consumer = client.consumer(args.consumer_config());
        consumer.assign(assignments).await?;
        while let Some(mut chunk) = match by_key.next_batch().await? {
            None => consumer.next_batch().await.transpose()?,
            found => found,
        } {
            selector.select(&mut chunk).await?;
            decoding.apply(&mut chunk, usize::MAX).await?;
            if let Some(search) = searches.get_mut(&chunk.partition) {
                // The last record of a key is the one that compaction keeps, whatever its time.
                newest.add(&chunk, is_search.then_some(&mut search.newest_match))?;
                search.found += chunk.records.len();
            }
        }
        searches.retain(|_, search| search.found < newest.count && search.start > search.earliest);
        step = step.saturating_mul(2);
    }
    selector.clear_progress();
    Ok(())
}

/// Prints the last records of all partitions, sorted by timestamp. Returns the end offset of each
/// partition.
pub(super) async fn print(
    args: &ReadArgs,
    client: &Client,
    partitions: &[u32],
    count: usize,
    printer: Printer,
    steps: (&mut Selector, &mut Decoding),
) -> Result<Vec<(u32, Offset)>> {
    let admin = client.admin();
    let any_replica = admin.allowing_stale_offsets();
    let (mut ends, mut searches) = (Vec::new(), BTreeMap::new());
    for partition in partitions {
        let earliest = admin.list_offset(&args.topic, *partition, OffsetSpec::Earliest);
        let search = Search {
            earliest: earliest.await?.offset,
            start: args.readable_end(&admin, *partition).await?,
            gaps: any_replica
                .partition_end(&args.topic, *partition)
                .await?
                .gaps,
            found: 0,
            newest_match: TimestampMs::NONE,
        };
        ends.push((*partition, search.start));
        searches.insert(*partition, search);
    }
    let mut newest = NewestRecords {
        count,
        printer,
        lines: BinaryHeap::new(),
    };
    search(args, client, searches, &mut newest, steps).await?;
    let mut out = stdout().lock();
    // The heap contains reversed lines, so its ascending order is from the newest to the oldest.
    for Reverse(line) in newest.lines.into_sorted_vec().into_iter().rev() {
        out.write_all(&line.text)?;
    }
    out.flush()?;
    Ok(ends)
}
