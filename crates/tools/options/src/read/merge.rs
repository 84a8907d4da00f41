//! Merges partitions by the timestamps of their records.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, VecDeque},
    sync::Arc,
};

use anyhow::Result;
use quipu_client::{ConsumerBatch, StoredRecord, TimestampMs};

use super::{
    times::TimeRange,
    windows::{WindowReader, Windows, memory_of},
};

/// The bytes that one refill reads in all partitions together.
const REFILL_BYTES: usize = 32 << 20;

/// Returns the bytes that one refill reads in each of these partitions.
pub(super) fn share(partitions: usize) -> usize {
    REFILL_BYTES / partitions.max(1)
}

/// The records of a partition that wait for their turn.
#[derive(Default)]
struct Queue {
    records: VecDeque<StoredRecord>,
    bytes: usize,
}

/// Returns the oldest of the next records of all partitions. A partition keeps its order. Its queue
/// holds at most one and a half [shares](share), and one batch.
pub(super) struct Merge<'a> {
    reader: WindowReader<'a>,
    topic: Arc<str>,
    times: TimeRange,
    unread: Windows,
    queues: BTreeMap<u32, Queue>,
    /// The first timestamp of each queue that has records.
    heads: BinaryHeap<Reverse<(TimestampMs, u32)>>,
    /// Whether a partition with unread records has an empty queue. Its next one may be the oldest.
    needs_refill: bool,
    /// The last timestamp that was returned.
    last: Option<TimestampMs>,
    has_warned: bool,
}

impl<'a> Merge<'a> {
    pub(super) fn new(
        reader: WindowReader<'a>,
        topic: &str,
        times: TimeRange,
        unread: Windows,
    ) -> Self {
        Self {
            reader,
            topic: topic.into(),
            times,
            unread,
            queues: BTreeMap::new(),
            heads: BinaryHeap::new(),
            needs_refill: true,
            last: None,
            has_warned: false,
        }
    }

    /// Returns the next records, which are in one partition. The batch is empty if a refill has
    /// found no record of the range.
    pub(super) async fn next(&mut self) -> Result<Option<ConsumerBatch>> {
        if self.needs_refill {
            self.refill().await?;
        }
        let (partition, records) = if self.needs_refill {
            (0, Vec::new())
        } else if let Some(Reverse((_, partition))) = self.heads.pop() {
            (partition, self.take_run(partition))
        } else {
            return Ok(None);
        };
        let topic = Arc::clone(&self.topic);
        Ok(Some(ConsumerBatch {
            topic,
            partition,
            records,
        }))
    }

    /// Takes records from a queue for as long as no other queue has an older one.
    fn take_run(&mut self, partition: u32) -> Vec<StoredRecord> {
        let rival = self.heads.peek().map(|it| it.0);
        let is_due =
            |it: &mut StoredRecord| rival.is_none_or(|rival| (it.timestamp, partition) < rival);
        let (queue, mut run) = (self.queues.entry(partition).or_default(), Vec::new());
        while let Some(record) = queue.records.pop_front_if(is_due) {
            queue.bytes -= memory_of(&record);
            let is_late = self.last.replace(record.timestamp) > Some(record.timestamp);
            if is_late && !std::mem::replace(&mut self.has_warned, true) {
                eprintln!(
                    "warning: the timestamps of partition {partition} are out of order at offset {}: the output keeps the order of each partition, so it is not sorted",
                    record.offset
                );
            }
            run.push(record);
        }
        match queue.records.front() {
            Some(next) => self.heads.push(Reverse((next.timestamp, partition))),
            None => self.needs_refill = self.unread.contains_key(&partition),
        }
        run
    }

    /// Reads all partitions whose queues are low, so that their round trips overlap.
    async fn refill(&mut self) -> Result<()> {
        let (queues, times, low) = (&mut self.queues, self.times, self.reader.limit / 2);
        let is_low =
            |partition: &u32, _: &mut _| queues.get(partition).is_none_or(|it| it.bytes <= low);
        let windows: Windows = self.unread.extract_if(.., is_low).collect();
        let mut add = |mut batch: ConsumerBatch| {
            times.filter(&mut batch.records);
            let queue = queues.entry(batch.partition).or_default();
            for record in batch.records {
                queue.bytes += memory_of(&record);
                queue.records.push_back(detached(record));
            }
        };
        let rest = self.reader.read(&windows, &mut add).await?;
        self.unread.extend(rest);
        let head = |partition: &u32| {
            Some(Reverse((
                queues.get(partition)?.records.front()?.timestamp,
                *partition,
            )))
        };
        self.heads = queues.keys().filter_map(head).collect();
        self.needs_refill = self
            .unread
            .keys()
            .any(|partition| head(partition).is_none());
        Ok(())
    }
}

/// Copies the bytes of a record, which would otherwise keep a whole response in memory.
fn detached(mut record: StoredRecord) -> StoredRecord {
    let headers = record
        .headers
        .iter_mut()
        .flat_map(|it| [Some(&mut it.key), it.value.as_mut()]);
    for bytes in headers
        .chain([record.key.as_mut(), record.value.as_mut()])
        .flatten()
    {
        *bytes = bytes.to_vec().into();
    }
    record
}
