//! `quipu consume --last`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    io::{Write, stdout},
};

use anyhow::Result;
use quipu_client::{
    Assignment, Client, ConsumerBatch, EndOffset, Offset, OffsetSpec, StartOffset, TimestampMs,
};
use quipu_options::ReadArgs;

use super::decoding::Decoding;
use crate::format::Printer;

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
    fn add(&mut self, chunk: &ConsumerBatch) -> Result<()> {
        for record in &chunk.records {
            if self.lines.len() == self.count {
                let order = (record.timestamp, chunk.partition, record.offset);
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
                timestamp: record.timestamp,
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
    /// The offset from which the partition has been read.
    start: Offset,
    found: usize,
}

async fn search(
    args: &ReadArgs,
    client: &Client,
    mut searches: BTreeMap<u32, Search>,
    newest: &mut NewestRecords,
    decoding: &mut Decoding,
) -> Result<()> {
    let mut step = newest.count as u64;
    while !searches.is_empty() {
        let mut assignments = Vec::new();
        for (partition, search) in &mut searches {
            let end = search.start;
            search.start = Offset::new(end.get().saturating_sub(step)).max(search.earliest);
            let start = StartOffset::Offset(search.start);
            let assignment = Assignment::new(&args.topic, *partition, start);
            assignments.push(assignment.until(EndOffset::Offset(end)));
        }
        let mut consumer = client.consumer(args.consumer_config());
        consumer.assign(assignments).await?;
        while let Some(mut chunk) = consumer.next_batch().await.transpose()? {
            decoding.apply(&mut chunk, usize::MAX).await?;
            newest.add(&chunk)?;
            if let Some(search) = searches.get_mut(&chunk.partition) {
                search.found += chunk.records.len();
            }
        }
        searches.retain(|_, search| search.found < newest.count && search.start > search.earliest);
        step = step.saturating_mul(2);
    }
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
    decoding: &mut Decoding,
) -> Result<Vec<(u32, Offset)>> {
    let admin = client.admin();
    let held_back = args.transaction_warning(&admin, partitions).await;
    let (mut ends, mut searches) = (Vec::new(), BTreeMap::new());
    for partition in partitions {
        let earliest = admin.list_offset(&args.topic, *partition, OffsetSpec::Earliest);
        let search = Search {
            earliest: earliest.await?.offset,
            start: args.readable_end(&admin, *partition).await?,
            found: 0,
        };
        ends.push((*partition, search.start));
        searches.insert(*partition, search);
    }
    let mut newest = NewestRecords {
        count,
        printer,
        lines: BinaryHeap::new(),
    };
    search(args, client, searches, &mut newest, decoding).await?;
    let mut out = stdout().lock();
    // The heap contains reversed lines, so its ascending order is from the newest to the oldest.
    for Reverse(line) in newest.lines.into_sorted_vec().into_iter().rev() {
        out.write_all(&line.text)?;
    }
    out.flush()?;
    if let Some(warning) = held_back {
        eprintln!("{warning}");
    }
    Ok(ends)
}
