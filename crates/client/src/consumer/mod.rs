//! Consumers, which read records from partitions.
//!
//! Create a [`Consumer`] with [`Client::consumer`](crate::Client::consumer) and give it an
//! [`Assignment`] for each partition. It does not commit offsets. To share partitions between
//! processes or to resume after a restart, use [`groups`](crate::groups).

mod config;
mod fetcher;

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use quipu_model::{
    Offset, RecordBatch, TimestampMs,
    batch::{Record as StoredRecord, RecordHeader},
};
use tokio::{sync::mpsc, task::JoinHandle};

pub use self::config::{Assignment, ConsumerConfig, EndOffset, OffsetReset, StartOffset};
use self::fetcher::{ConnectionPool, FetchEvent, Fetcher};
use crate::{OffsetSpec, Result, admin::list_offset, cluster::Cluster, error::Error};

/// The maximum number of records for which memory is allocated before they are decoded.
const MAX_PREALLOCATED_RECORDS: usize = 4096;

/// A record that was read from a partition.
///
/// The key, value and headers refer to the received message without a copy. As long as one of them
/// exists, the whole message stays in memory. Copy them if you keep a few records for a long time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRecord {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The position of the record in the partition.
    pub offset: Offset,
    /// The timestamp that the producer set, by default the time at which the record was sent. If
    /// the topic uses `LogAppendTime`, this is the time at which the leader appended the batch.
    pub timestamp: TimestampMs,
    /// The key.
    pub key: Option<Bytes>,
    /// The value. In a compacted topic, a record without a value is a tombstone.
    pub value: Option<Bytes>,
    /// The headers, in their original order.
    pub headers: Vec<RecordHeader>,
}

/// The records of one batch, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerBatch {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The records. There is at least one.
    pub records: Vec<StoredRecord>,
}

/// Reads partitions that the application assigns. To share partitions between several processes,
/// use a [`GroupConsumer`](crate::GroupConsumer).
///
/// [`Consumer::recv`] returns single records, and [`Consumer::next_batch`] returns whole batches,
/// which is faster. A consumer is also a [`Stream`] of records. All of them return `None` when
/// every partition has reached its [end](EndOffset). If a partition has no end, they wait for new
/// records instead.
///
/// The records of a partition arrive in order. There is no order between partitions.
///
/// # Errors
///
/// If a connection breaks or a broker restarts, the consumer reconnects and continues without an
/// error. An error that it returns belongs to one partition. The consumer does not read that
/// partition until the application calls [`Consumer::seek`], and continues with the others. A
/// failed partition counts as one that has reached its end.
#[derive(Debug)]
pub struct Consumer {
    cluster: Arc<Cluster>,
    connections: Arc<ConnectionPool>,
    config: ConsumerConfig,
    /// Whether to wait for topics and partitions that a broker does not know.
    awaits_partitions: bool,
    partitions: Vec<AssignedPartition>,
    /// The partition to poll first, so that each gets its turn.
    next_partition: usize,
    /// The rest of the batch from which the stream returns single records.
    current: Option<CurrentBatch>,
}

#[derive(Debug)]
struct CurrentBatch {
    /// The index in the assigned partitions.
    at: usize,
    records: std::vec::IntoIter<StoredRecord>,
}

#[derive(Debug)]
struct AssignedPartition {
    topic: Arc<str>,
    partition: u32,
    /// The offset of the next record to return.
    position: Offset,
    end: Option<Offset>,
    paused: bool,
    /// `None` while paused, and after the end is reached.
    fetch_task: Option<FetchTask>,
    batches: VecDeque<RecordBatch>,
}

#[derive(Debug)]
struct FetchTask {
    messages: mpsc::Receiver<Result<FetchEvent>>,
    task: JoinHandle<()>,
}

impl Drop for FetchTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Consumer {
    pub(crate) fn new(cluster: Arc<Cluster>, config: ConsumerConfig) -> Self {
        Self {
            cluster,
            connections: Arc::default(),
            config,
            awaits_partitions: false,
            partitions: Vec::new(),
            next_partition: 0,
            current: None,
        }
    }

    /// Creates a consumer for a group member. The coordinator assigns only partitions that exist,
    /// so a broker that does not know one of them will learn of it, unless the partition was
    /// deleted. In that case, the coordinator removes it from the assignment.
    pub(crate) fn for_group_member(cluster: Arc<Cluster>, config: ConsumerConfig) -> Self {
        Self {
            awaits_partitions: true,
            ..Self::new(cluster, config)
        }
    }

    /// Replaces the assigned partitions and starts to read them.
    ///
    /// Positions that are not offsets, such as [`StartOffset::Latest`], are resolved now.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, if a partition does not exist or is
    /// assigned twice, or if its leader does not respond. In that case, the previous assignment
    /// stays in effect.
    pub async fn assign(
        &mut self,
        assignments: impl IntoIterator<Item = Assignment>,
    ) -> Result<()> {
        self.config.check()?;
        let mut partitions: Vec<AssignedPartition> = Vec::new();
        for assignment in assignments {
            let Assignment {
                topic, partition, ..
            } = &assignment;
            let same = |p: &AssignedPartition| *p.topic == **topic && p.partition == *partition;
            if partitions.iter().any(same) {
                return Err(Error::invalid(format_args!(
                    "{topic}/{partition} is assigned twice"
                )));
            }
            let position =
                resolve_start(&self.cluster, topic, *partition, assignment.start).await?;
            partitions.push(AssignedPartition {
                position,
                end: self.resolve_end(&assignment).await?,
                partition: *partition,
                topic: assignment.topic.into(),
                paused: false,
                fetch_task: None,
                batches: VecDeque::new(),
            });
        }
        for partition in &mut partitions {
            partition.fetch_task = self.spawn_fetch_task(partition);
        }
        self.partitions = partitions;
        self.next_partition = 0;
        self.current = None;
        Ok(())
    }

    /// Stops reading a partition until [`Consumer::resume`], and discards its buffered records.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned.
    pub fn pause(&mut self, topic: &str, partition: u32) -> Result<()> {
        let assigned = self.assigned(topic, partition)?;
        assigned.paused = true;
        assigned.fetch_task = None;
        assigned.batches.clear();
        self.drop_current(topic, partition);
        Ok(())
    }

    /// Continues to read a paused partition at its current position.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned.
    pub fn resume(&mut self, topic: &str, partition: u32) -> Result<()> {
        let assigned = self.assigned(topic, partition)?;
        if !std::mem::replace(&mut assigned.paused, false) {
            return Ok(());
        }
        self.restart_fetch(topic, partition);
        Ok(())
    }

    /// Changes the position in a partition. Its end stays the same.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned or its leader does not respond.
    pub async fn seek(&mut self, topic: &str, partition: u32, start: StartOffset) -> Result<()> {
        self.assigned(topic, partition)?;
        let position = resolve_start(&self.cluster, topic, partition, start).await?;
        self.drop_current(topic, partition);
        let assigned = self.assigned(topic, partition)?;
        assigned.position = position;
        assigned.fetch_task = None;
        assigned.batches.clear();
        if assigned.paused {
            return Ok(());
        }
        self.restart_fetch(topic, partition);
        Ok(())
    }

    /// Returns the offset of the next record that the consumer returns, or `None` if the partition
    /// is not assigned.
    pub fn position(&self, topic: &str, partition: u32) -> Option<Offset> {
        let at = self.partition_index(topic, partition)?;
        Some(self.partitions[at].position)
    }

    /// Returns the next record, or `None` when every partition has reached its end.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no record is lost.
    pub async fn recv(&mut self) -> Option<Result<ConsumerRecord>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Returns the records of the next batch, or `None` when every partition has reached its end.
    ///
    /// If [`Consumer::recv`] has returned a part of a batch, this returns the rest of it first.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no record is lost.
    pub async fn next_batch(&mut self) -> Option<Result<ConsumerBatch>> {
        let current = match self.current.take() {
            Some(current) if current.records.len() > 0 => current,
            _ => match poll_fn(|cx| self.poll_batch(cx)).await? {
                Ok(current) => current,
                Err(error) => return Some(Err(error)),
            },
        };
        let assigned = &mut self.partitions[current.at];
        let records: Vec<StoredRecord> = current.records.collect();
        if let Some(last) = records.last() {
            assigned.position = last.offset.plus(1);
        }
        Some(Ok(ConsumerBatch {
            topic: Arc::clone(&assigned.topic),
            partition: assigned.partition,
            records,
        }))
    }

    /// Returns the assigned partitions.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (Arc<str>, u32)> {
        let partitions = self.partitions.iter();
        partitions.map(|assigned| (Arc::clone(&assigned.topic), assigned.partition))
    }

    pub(crate) fn has_partitions(&self) -> bool {
        !self.partitions.is_empty()
    }

    /// Adds a partition, starting at `position`.
    pub(crate) fn add(&mut self, topic: Arc<str>, partition: u32, position: Offset) {
        self.remove(&topic, partition);
        let mut assigned = AssignedPartition {
            topic,
            partition,
            position,
            end: None,
            paused: false,
            fetch_task: None,
            batches: VecDeque::new(),
        };
        assigned.fetch_task = self.spawn_fetch_task(&assigned);
        self.partitions.push(assigned);
    }

    /// Removes a partition if it is assigned, and discards its buffered records.
    pub(crate) fn remove(&mut self, topic: &str, partition: u32) {
        let Some(at) = self.partition_index(topic, partition) else {
            return;
        };
        self.drop_current(topic, partition);
        self.partitions.remove(at);
        if let Some(current) = &mut self.current
            && current.at > at
        {
            current.at -= 1;
        }
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<CurrentBatch>>> {
        let count = self.partitions.len();
        let mut pending = false;
        for step in 0..count {
            let at = (self.next_partition + step) % count;
            match self.partitions[at].poll_records(cx) {
                Poll::Ready(Some(records)) => {
                    // Stay with a partition until its message is processed, because the bytes are
                    // in the CPU cache.
                    self.next_partition = match self.partitions[at].batches.is_empty() {
                        true => at + 1,
                        false => at,
                    };
                    let records = records.map(|records| CurrentBatch {
                        at,
                        records: records.into_iter(),
                    });
                    return Poll::Ready(Some(records));
                }
                Poll::Ready(None) => {}
                Poll::Pending => pending = true,
            }
        }
        match pending {
            true => Poll::Pending,
            false => Poll::Ready(None),
        }
    }

    fn assigned(&mut self, topic: &str, partition: u32) -> Result<&mut AssignedPartition> {
        match self.partition_index(topic, partition) {
            Some(at) => Ok(&mut self.partitions[at]),
            None => Err(Error::invalid(format_args!(
                "{topic}/{partition} is not assigned to this consumer: assign it first"
            ))),
        }
    }

    fn partition_index(&self, topic: &str, partition: u32) -> Option<usize> {
        let mut partitions = self.partitions.iter();
        partitions.position(|p| *p.topic == *topic && p.partition == partition)
    }

    fn drop_current(&mut self, topic: &str, partition: u32) {
        let current = self.current.as_ref().map(|current| current.at);
        if current.is_some() && current == self.partition_index(topic, partition) {
            self.current = None;
        }
    }

    fn restart_fetch(&mut self, topic: &str, partition: u32) {
        if let Some(at) = self.partition_index(topic, partition) {
            self.partitions[at].fetch_task = self.spawn_fetch_task(&self.partitions[at]);
        }
    }

    /// Starts a task that reads the partition from its position. Returns `None` if the end is
    /// already reached.
    fn spawn_fetch_task(&self, assigned: &AssignedPartition) -> Option<FetchTask> {
        if assigned.end.is_some_and(|end| assigned.position >= end) {
            return None;
        }
        let fetcher = Fetcher {
            cluster: Arc::clone(&self.cluster),
            connections: Arc::clone(&self.connections),
            config: self.config.clone(),
            topic: Arc::clone(&assigned.topic),
            partition: assigned.partition,
            position: assigned.position,
            end: assigned.end,
            awaits_partition: self.awaits_partitions,
        };
        let (sender, messages) = mpsc::channel(self.config.prefetch);
        let task = tokio::spawn(fetcher.run(sender));
        Some(FetchTask { messages, task })
    }

    async fn resolve_end(&self, assignment: &Assignment) -> Result<Option<Offset>> {
        let at = match assignment.end {
            EndOffset::Never => return Ok(None),
            EndOffset::Offset(offset) => return Ok(Some(offset)),
            EndOffset::Latest => OffsetSpec::Latest,
            EndOffset::Timestamp(timestamp) => OffsetSpec::Timestamp(timestamp),
        };
        let found = list_offset(&self.cluster, &assignment.topic, assignment.partition, at).await?;
        Ok(Some(found.offset))
    }
}

/// Returns the offset at which reading starts.
pub(crate) async fn resolve_start(
    cluster: &Cluster,
    topic: &str,
    partition: u32,
    start: StartOffset,
) -> Result<Offset> {
    let look_up = |at| list_offset(cluster, topic, partition, at);
    Ok(match start {
        StartOffset::Offset(offset) => offset,
        StartOffset::Earliest => look_up(OffsetSpec::Earliest).await?.offset,
        StartOffset::Latest => look_up(OffsetSpec::Latest).await?.offset,
        StartOffset::Timestamp(time) => look_up(OffsetSpec::Timestamp(time)).await?.offset,
        StartOffset::FromEnd(records) => {
            let earliest = look_up(OffsetSpec::Earliest).await?.offset;
            let latest = look_up(OffsetSpec::Latest).await?.offset;
            Offset::new(latest.get().saturating_sub(records)).max(earliest)
        }
    })
}

impl AssignedPartition {
    /// Returns the records of the next batch, or `Ready(None)` at the end. While the partition is
    /// paused, this is always `Pending`.
    fn poll_records(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Vec<StoredRecord>>>> {
        if self.paused {
            return Poll::Pending;
        }
        loop {
            while let Some(batch) = self.batches.pop_front() {
                match self.records(&batch) {
                    // Compaction removed the records, or they are before the position.
                    Ok(records) if records.is_empty() => {
                        let next = batch.header().next_offset();
                        let next = self.end.map_or(next, |end| next.min(end));
                        self.position = self.position.max(next);
                    }
                    Ok(records) => return Poll::Ready(Some(Ok(records))),
                    Err(error) => {
                        self.batches.clear();
                        self.fetch_task = None;
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
            let Some(fetch_task) = &mut self.fetch_task else {
                return Poll::Ready(None);
            };
            match std::task::ready!(fetch_task.messages.poll_recv(cx)) {
                Some(Ok(FetchEvent::Batches(batches))) => self.batches.extend(batches),
                Some(Ok(FetchEvent::PositionReset(position))) => self.position = position,
                Some(Err(error)) => {
                    self.fetch_task = None;
                    return Poll::Ready(Some(Err(error)));
                }
                None => self.fetch_task = None,
            }
        }
    }

    /// Returns the records of a batch between the position and the end.
    fn records(&self, batch: &RecordBatch) -> Result<Vec<StoredRecord>> {
        if batch.header().is_control() {
            return Ok(Vec::new());
        }
        let bad = |error| {
            Error::malformed(format_args!(
                "{}/{}, batch at offset {}: {error}",
                self.topic,
                self.partition,
                batch.header().base_offset
            ))
        };
        // Limit the allocation: the count of a compressed batch may be wrong.
        let count = batch.header().record_count as usize;
        let mut records = Vec::with_capacity(count.min(MAX_PREALLOCATED_RECORDS));
        for record in batch.records().map_err(bad)? {
            let record = record.map_err(bad)?;
            if self.end.is_some_and(|end| record.offset >= end) {
                break;
            }
            if record.offset >= self.position {
                records.push(record);
            }
        }
        Ok(records)
    }
}

impl Stream for Consumer {
    type Item = Result<ConsumerRecord>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(current) = &mut self.current {
                let at = current.at;
                if let Some(record) = current.records.next() {
                    let assigned = &mut self.partitions[at];
                    assigned.position = record.offset.plus(1);
                    let record = ConsumerRecord {
                        topic: Arc::clone(&assigned.topic),
                        partition: assigned.partition,
                        offset: record.offset,
                        timestamp: record.timestamp,
                        key: record.key,
                        value: record.value,
                        headers: record.headers,
                    };
                    return Poll::Ready(Some(Ok(record)));
                }
                self.current = None;
            }
            match std::task::ready!(self.poll_batch(cx)) {
                None => return Poll::Ready(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(current)) => self.current = Some(current),
            }
        }
    }
}
