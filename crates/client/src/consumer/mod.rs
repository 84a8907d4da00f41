//! Consumers, which read records from partitions.
//!
//! Create a [`Consumer`] with [`Client::consumer`](crate::Client::consumer) and give it an
//! [`Assignment`] for each partition. It does not commit offsets. To share partitions between
//! processes or to resume after a restart, use [`groups`](crate::groups).

mod assign;
mod buffer;
mod caught_up;
mod config;
mod fetch_task;
mod fetcher;
mod following;
mod lookup;
mod loss;
mod outage;
mod pace;
mod partition;
mod progress;
mod record;
mod statistics;
mod topic_ids;

use std::{
    future::poll_fn,
    ops::Range,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use futures::Stream;
use quipu_model::{Cursor, Offset, TopicId, batch::Record as StoredRecord};
use tokio::{sync::watch, task::coop};

use self::{
    buffer::Buffer,
    caught_up::Reached,
    fetch_task::{Arrivals, FetchTask},
    fetcher::{ConnectionPool, Fetcher},
    following::FollowedTopic,
    outage::Outage,
    partition::AssignedPartition,
    progress::Published,
    statistics::FetchCounters,
    topic_ids::TopicIds,
};
pub use self::{
    config::{Assignment, ConsumerConfig, EndOffset, OffsetReset, StartOffset},
    lookup::PartitionEnd,
    record::{ConsumerBatch, ConsumerRecord},
    statistics::{ConsumerStatistics, PartitionProgress},
};
pub(crate) use self::{lookup::Lookup, outage::OutageWarnings};
use crate::{
    Result, StatisticsHandle,
    cluster::Cluster,
    error::{Error, ErrorReason},
};

/// A lookup by time can wait for the bucket.
pub(crate) const MAX_CONCURRENT_LOOKUPS: usize = 32;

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
/// If a connection breaks or a broker restarts, the consumer reconnects and continues. It logs a
/// warning if that takes more than 5 s. A partition with an end fails with
/// [`TimedOut`](crate::ErrorKind::TimedOut) once its attempts have failed for the client's
/// [`request_timeout`](crate::ClientConfig::request_timeout). One without an end keeps trying.
///
/// A partition fails with [`OffsetOutOfRange`](crate::ErrorReason::OffsetOutOfRange) if retention,
/// the removal of tombstones or a forced recovery has taken what the consumer has not read. See
/// [`OffsetReset`].
///
/// An error that the consumer returns belongs to one partition. The consumer does not read that
/// partition until the application calls [`Consumer::seek`], and continues with the others. A
/// failed partition counts as one that has reached its end.
///
/// If a topic is deleted, its partitions fail with
/// [`UnknownTopic`](crate::ErrorReason::UnknownTopic), even if it is created again. Once the
/// consumer has returned that error, [`Consumer::seek`] moves a partition to the new topic.
///
/// # Example
///
/// ```
/// use quipu_client::{Assignment, ConsumerConfig, StartOffset};
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("orders", 1).await?;
/// # let client = cluster.client();
/// # let producer = client.producer(Default::default()).await?;
/// # producer.send(quipu_client::Record::new("orders").value("1 loom")).await?;
/// # producer.send(quipu_client::Record::new("orders").value("2 apples")).await?;
/// let mut consumer = client.consumer(ConsumerConfig::default());
/// consumer.assign([Assignment::new("orders", 0, StartOffset::FromEnd(1))]).await?;
/// let last = consumer.recv().await.expect("the assignment has no end")?;
/// assert_eq!(last.text()?, "2 apples");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    cluster: Arc<Cluster>,
    connections: Arc<ConnectionPool>,
    buffer: Arc<Buffer>,
    arrivals: Arc<Arrivals>,
    config: ConsumerConfig,
    /// The group of a member, which waits for topics and partitions that a broker does not know.
    group: Option<Arc<str>>,
    partitions: Vec<AssignedPartition>,
    followed: Vec<FollowedTopic>,
    /// The positions for the futures of [`Consumer::caught_up`].
    reached: watch::Sender<Reached>,
    topic_ids: TopicIds,
    /// The partition to poll first, so that each gets its turn.
    next_partition: usize,
    /// The rest of the batch from which the stream returns single records.
    current: Option<CurrentBatch>,
    /// The index of the partition from which records were returned last.
    last_read: usize,
    /// Whether a partition has skipped offsets. This avoids a search for each record.
    has_skipped: bool,
    returned_records: u64,
    warnings: Arc<OutageWarnings>,
    counters: Arc<FetchCounters>,
    /// The progress for the handles of [`Consumer::statistics_handle`].
    published: Arc<parking_lot::Mutex<Published>>,
}

/// A partition, and the offset of the next record.
pub(crate) type ReadPosition = ((Arc<str>, u32), Offset);

#[derive(Debug)]
struct CurrentBatch {
    /// The index in the assigned partitions.
    at: usize,
    records: std::vec::IntoIter<StoredRecord>,
}

impl Consumer {
    pub(crate) fn new(cluster: Arc<Cluster>, config: ConsumerConfig) -> Self {
        Self {
            cluster,
            connections: Arc::default(),
            buffer: Arc::default(),
            arrivals: Arc::default(),
            config,
            group: None,
            partitions: Vec::new(),
            followed: Vec::new(),
            reached: watch::Sender::new(Reached::new()),
            topic_ids: TopicIds::default(),
            next_partition: 0,
            current: None,
            last_read: 0,
            has_skipped: false,
            returned_records: 0,
            warnings: Arc::default(),
            counters: Arc::default(),
            published: Arc::default(),
        }
    }

    /// Creates a consumer for a group member. The coordinator assigns only partitions that exist,
    /// so a broker that does not know one of them will learn of it, unless the partition was
    /// deleted. In that case, the coordinator removes it from the assignment.
    pub(crate) fn for_group_member(
        cluster: Arc<Cluster>,
        group: &str,
        config: ConsumerConfig,
    ) -> Self {
        Self {
            group: Some(group.into()),
            ..Self::new(cluster, config)
        }
    }

    /// Limits the memory for the records that the consumer fetches ahead, in bytes over all
    /// partitions. Default: 64 MiB. Call this before the consumer reads.
    ///
    /// Batches arrive whole, so the consumer can exceed the limit by about one batch for each
    /// partition. Returned records do not count.
    ///
    /// # Errors
    /// Returns an error if `bytes` is less than 1 MiB.
    pub fn set_buffer_bytes(&mut self, bytes: usize) -> Result<()> {
        self.buffer.set_limit(bytes)
    }

    /// Stops reading a partition until [`Consumer::resume`], and discards its buffered records.
    ///
    /// # Errors
    /// Returns an error if the partition is not assigned.
    pub fn pause(&mut self, topic: &str, partition: u32) -> Result<()> {
        let assigned = self.assigned(topic, partition)?;
        assigned.paused = true;
        assigned.stop_fetching();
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

    /// Returns the offset at which the consumer continues, or `None` if the partition is not
    /// assigned. The position also moves past transaction markers and aborted records.
    pub fn position(&self, topic: &str, partition: u32) -> Option<Offset> {
        let at = self.partition_index(topic, partition)?;
        Some(self.partitions[at].position)
    }

    /// Returns the position in the form in which to store it, or `None` if the partition is not
    /// assigned. Unlike an offset, a cursor lets a later consumer notice what it misses.
    pub fn cursor(&self, topic: &str, partition: u32) -> Option<Cursor> {
        let at = self.partition_index(topic, partition)?;
        Some(self.partitions[at].cursor())
    }

    /// Returns the consumer's counters, and its lag in each partition. This sends no request.
    pub fn statistics(&self) -> ConsumerStatistics {
        self.progress().statistics(&self.counters)
    }

    /// Returns a handle with which other tasks read [`Consumer::statistics`]. It counts the records
    /// of a batch when the application asks for the record after them.
    pub fn statistics_handle(&self) -> StatisticsHandle<ConsumerStatistics> {
        let (counters, published) = (Arc::clone(&self.counters), Arc::clone(&self.published));
        self.publish_progress();
        StatisticsHandle::new(move || published.lock().statistics(&counters))
    }

    fn progress(&self) -> Published {
        let partitions = self.partitions.iter().map(AssignedPartition::reading);
        Published {
            returned_records: self.returned_records,
            partitions: partitions.collect(),
        }
    }

    fn publish_progress(&self) {
        if Arc::strong_count(&self.published) > 1 {
            *self.published.lock() = self.progress();
        }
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
        poll_fn(|cx| self.poll_next_batch(cx)).await
    }

    pub(crate) fn poll_next_batch(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<ConsumerBatch>>> {
        let budget = std::task::ready!(coop::poll_proceed(cx));
        let current = match self.current.take() {
            Some(current) if current.records.len() > 0 => current,
            _ => match std::task::ready!(self.poll_batch(cx)?) {
                Some(current) => current,
                None => return Poll::Ready(None),
            },
        };
        budget.made_progress();
        let assigned = &mut self.partitions[current.at];
        assigned.finish_batch();
        self.last_read = current.at;
        self.returned_records += current.records.len() as u64;
        Poll::Ready(Some(Ok(ConsumerBatch {
            topic: Arc::clone(&assigned.topic),
            partition: assigned.partition,
            records: current.records.collect(),
        })))
    }

    /// Returns the partition of the records that the consumer has just returned, and its position.
    pub(crate) fn last_read(&self) -> Option<ReadPosition> {
        let assigned = self.partitions.get(self.last_read)?;
        Some((assigned.name(), assigned.position))
    }

    pub(crate) fn topic_id(&self, topic: &str, partition: u32) -> Option<TopicId> {
        let at = self.partition_index(topic, partition)?;
        self.partitions[at].topic_id.get().copied()
    }

    /// Reports the offsets that positions have passed without a record since the last call.
    pub(crate) fn drain_skipped(&mut self, mut report: impl FnMut((Arc<str>, u32), Range<Offset>)) {
        if !std::mem::take(&mut self.has_skipped) {
            return;
        }
        for assigned in &mut self.partitions {
            if let Some(skipped) = assigned.skipped.take() {
                report(assigned.name(), skipped);
            }
        }
    }

    /// Returns the assigned partitions and their positions.
    pub(crate) fn positions(&self) -> impl Iterator<Item = ((Arc<str>, u32), Offset)> {
        self.partitions.iter().map(|it| (it.name(), it.position))
    }

    /// Adds a partition of a group member. `is_oldest` says that the member wants the first record
    /// that the partition retains.
    pub(crate) fn add(
        &mut self,
        (topic, partition): (Arc<str>, u32),
        start: Cursor,
        is_oldest: bool,
    ) {
        self.remove(&topic, partition);
        let id = Arc::new(start.topic_id.map_or_else(OnceLock::new, OnceLock::from));
        let mut assigned = AssignedPartition::new(topic, id, partition, start);
        assigned.move_to(start, is_oldest);
        self.start_reading(assigned);
    }

    fn start_reading(&mut self, mut assigned: AssignedPartition) {
        self.buffer.set_partitions(self.partitions.len() + 1);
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
        self.buffer.set_partitions(self.partitions.len());
        if let Some(current) = &mut self.current
            && current.at > at
        {
            current.at -= 1;
        }
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<CurrentBatch>>> {
        self.poll_new_partitions(cx);
        let polled = self.poll_partitions(cx);
        self.publish_positions();
        self.publish_progress();
        polled
    }

    fn poll_partitions(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<CurrentBatch>>> {
        if let Some(woken) = self.arrivals.take(cx) {
            let tasks = self.partitions.iter_mut().flat_map(|it| &mut it.fetch_task);
            tasks.for_each(|it| it.note(woken));
        }
        let count = self.partitions.len();
        let mut pending = false;
        for step in 0..count {
            let at = (self.next_partition + step) % count;
            let polled = self.partitions[at].poll_records();
            self.has_skipped |= self.partitions[at].skipped.is_some();
            match polled {
                Poll::Ready(Some(records)) => {
                    if records
                        .as_ref()
                        .is_err_and(|it| it.is(ErrorReason::UnknownTopic))
                    {
                        let failed = &self.partitions[at];
                        self.topic_ids.forget(&failed.topic, &failed.topic_id);
                    }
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
        if assigned.is_at_end() {
            return None;
        }
        let fetcher = Fetcher {
            cluster: Arc::clone(&self.cluster),
            connections: Arc::clone(&self.connections),
            buffer: Arc::clone(&self.buffer),
            config: self.config.clone(),
            topic: Arc::clone(&assigned.topic),
            topic_id: Arc::clone(&assigned.topic_id),
            partition: assigned.partition,
            position: assigned.position,
            end: assigned.end,
            group: self.group.clone(),
            outage: Outage::default(),
            pace: pace::Pace::default(),
            warnings: Arc::clone(&self.warnings),
            counters: Arc::clone(&self.counters),
            observed: Arc::clone(&assigned.observed),
        };
        Some(FetchTask::spawn(fetcher, &self.arrivals))
    }
}

impl Stream for Consumer {
    type Item = Result<ConsumerRecord>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A caller that never waits for anything else must still let other tasks run.
        let budget = std::task::ready!(coop::poll_proceed(cx));
        loop {
            if let Some(current) = &mut self.current {
                let at = current.at;
                if let Some(record) = current.records.next() {
                    budget.made_progress();
                    let is_last = current.records.len() == 0;
                    self.last_read = at;
                    self.returned_records += 1;
                    let assigned = &mut self.partitions[at];
                    assigned.position = record.offset.plus(1);
                    if is_last {
                        assigned.finish_batch();
                    }
                    let topic = Arc::clone(&assigned.topic);
                    let record = ConsumerRecord::new(topic, assigned.partition, record);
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
