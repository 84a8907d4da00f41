//! The buffer of a producer: for each partition, one open batch and the full batches that wait to
//! be sent.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, BatchHeader},
};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    CurrentTransaction, ProducerConfig, ProducerStatistics, Record,
    compressor::{Compressor, Contents},
    delivery::BatchState,
    unreported::UnreportedFailures,
};
use crate::{Result, error::Error, partition_for_key, topics::TopicSummary};

/// How often a producer that writes to a topic checks it for new partitions.
const PARTITION_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Records without a key stay with a partition for this many bytes, unless it has no more work.
/// An idle partition sends at once, so a move after each batch would leave all of them small.
const MIN_STICKY_BYTES: usize = 16 << 10;

/// The buffer, shared by the callers that send records and the producer's background task.
#[derive(Debug)]
pub(crate) struct Accumulator {
    pub(crate) config: ProducerConfig,
    /// The free space in the buffer, in bytes.
    pub(crate) buffer_space: Semaphore,
    /// The transaction to which all buffered records belong, if the producer is transactional.
    pub(crate) transaction: Option<Arc<CurrentTransaction>>,
    /// The background task changes them for each batch, before its callers learn the result.
    pub(crate) counters: Mutex<ProducerStatistics>,
    pub(crate) unreported: UnreportedFailures,
    topics: RwLock<Topics>,
    partitions: AtomicUsize,
    closed: AtomicBool,
}

#[derive(Debug, Default)]
struct Topics {
    known: HashMap<Box<str>, Arc<Topic>>,
    /// The partitions of topics that `forget_topic` removed. They may hold records, and a caller
    /// that looked up such a topic and then waited for buffer space can still add one.
    forgotten: Vec<Weak<Partition>>,
}

impl Topics {
    fn partitions(&self) -> impl Iterator<Item = Arc<Partition>> {
        let known = self.known.values().flat_map(|topic| &topic.partitions);
        let forgotten = self.forgotten.iter().filter_map(Weak::upgrade);
        known.cloned().chain(forgotten)
    }

    /// Removes the forgotten partitions of a topic that has `count` partitions, and returns them.
    fn take_forgotten(&mut self, name: &str, count: u32) -> Vec<Arc<Partition>> {
        let belongs = |it: &Arc<Partition>| *it.topic == *name && it.id < count;
        let mut taken = Vec::new();
        self.forgotten.retain(|partition| {
            let found = partition.upgrade().filter(belongs);
            let stays = found.is_none();
            taken.extend(found);
            stays
        });
        taken
    }
}

/// A topic to which records were sent.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) partitions: Vec<Arc<Partition>>,
    sticky: Arc<StickyPartition>,
    checked_at: Mutex<Instant>,
}

/// The partition for records without a key. It changes with a batch, if that is full or large,
/// and when all its records have their results.
#[derive(Debug, Default)]
struct StickyPartition {
    current: AtomicU32,
    partitions: AtomicU32,
}

/// The records of one partition that were not sent yet.
#[derive(Debug)]
pub(crate) struct Partition {
    /// A number that is unique among all partitions of the producer.
    pub(crate) index: usize,
    pub(crate) topic: Arc<str>,
    pub(crate) id: u32,
    sticky: Arc<StickyPartition>,
    /// The size of the largest batch that the broker is expected to accept.
    max_batch_bytes: AtomicUsize,
    pending: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    open: Option<PendingBatch>,
    full: VecDeque<PendingBatch>,
    /// The size of the previous batch, in bytes. The next batch allocates this much memory at once.
    expected_bytes: usize,
    /// The size of the batches since records without a key have last moved on.
    sticky_bytes: usize,
    /// The background task was notified and has not taken a batch since.
    sender_notified: bool,
    closed: bool,
}

/// A batch that was not sent yet.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    pub(crate) contents: Contents,
    pub(crate) state: Arc<BatchState>,
    pub(crate) reserved: Reserved,
    pub(crate) opened_at: Instant,
}

/// The records of a batch, and the buffer space that they occupy.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserved {
    pub(crate) records: u64,
    pub(crate) bytes: usize,
}

/// The result of [`Partition::append`].
#[derive(Debug)]
pub(crate) struct Appended {
    pub(crate) batch: Arc<BatchState>,
    pub(crate) index: u32,
    /// Whether the caller has to notify the background task.
    pub(crate) notify_sender: bool,
}

fn capacity(config: &ProducerConfig) -> usize {
    config.buffer_bytes.min(Semaphore::MAX_PERMITS)
}

impl Accumulator {
    pub(crate) fn new(config: ProducerConfig) -> Self {
        Self {
            buffer_space: Semaphore::new(capacity(&config)),
            config,
            transaction: None,
            counters: Mutex::default(),
            unreported: UnreportedFailures::default(),
            topics: RwLock::default(),
            partitions: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn statistics(&self) -> ProducerStatistics {
        ProducerStatistics {
            buffered_bytes: capacity(&self.config) - self.buffer_space.available_permits(),
            ..*self.counters.lock()
        }
    }

    /// Makes a failed batch fail the commit of its transaction, or else the next flush.
    pub(crate) fn note_failure(&self, batch: &Arc<BatchState>, records: u64, error: &Error) {
        self.counters.lock().failed_records += records;
        match &self.transaction {
            Some(transaction) => transaction.fail(error),
            None => self.unreported.add(batch, records),
        }
    }

    /// Prevents the commit of the current transaction, if there is one.
    pub(crate) fn fail_transaction(&self, error: &Error) {
        if let Some(transaction) = &self.transaction {
            transaction.fail(error);
        }
    }

    pub(crate) fn topic(&self, name: &str) -> Option<Arc<Topic>> {
        self.topics.read().known.get(name).cloned()
    }

    /// Adopts the partitions and the limit that a broker has reported.
    pub(crate) fn update_topic(&self, name: &str, summary: TopicSummary) -> Result<Arc<Topic>> {
        let topic = self.add_topic(name, summary.partitions)?;
        if let Some(limit) = summary.max_batch_bytes {
            for partition in &topic.partitions {
                partition.max_batch_bytes.store(limit, Ordering::Relaxed);
            }
        }
        Ok(topic)
    }

    /// Adds a topic, or its new partitions. Returns the existing entry if it has all partitions.
    pub(crate) fn add_topic(&self, name: &str, partitions: u32) -> Result<Arc<Topic>> {
        let mut topics = self.topics.write();
        if self.closed.load(Ordering::Relaxed) {
            return Err(Error::closed());
        }
        let known = topics.known.get(name).cloned();
        let mut kept = match known {
            Some(topic) if topic.partitions.len() >= partitions as usize => return Ok(topic),
            Some(topic) => topic.partitions.clone(),
            None => Vec::new(),
        };
        kept.extend(topics.take_forgotten(name, partitions));
        let topic = Arc::new(Topic::new(name, partitions, kept, &self.partitions));
        topics.known.insert(name.into(), Arc::clone(&topic));
        Ok(topic)
    }

    /// Removes a topic whose metadata may have changed, so that the next record requests it again.
    /// Its buffered batches are still sent.
    pub(crate) fn forget_topic(&self, partition: &Partition) {
        let mut topics = self.topics.write();
        let same = |topic: &Arc<Topic>| {
            let known = topic.partitions.get(partition.id as usize);
            known.is_some_and(|known| known.index == partition.index)
        };
        if !topics.known.get(&*partition.topic).is_some_and(same) {
            return;
        }
        topics.forgotten.retain(|known| known.strong_count() > 0);
        if let Some(topic) = topics.known.remove(&*partition.topic) {
            let forgotten = topic.partitions.iter().map(Arc::downgrade);
            topics.forgotten.extend(forgotten);
        }
    }

    /// Returns all partitions to which records were or can be added.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.topics.read().partitions().collect()
    }

    /// Closes the buffer to new records. Returns `false` while a partition still holds records.
    pub(crate) fn close(&self) -> bool {
        let topics = self.topics.write();
        self.closed.store(true, Ordering::Relaxed);
        topics.partitions().all(|partition| partition.close())
    }
}

impl Topic {
    /// Reuses the partitions in `kept`. Their sequence numbers must continue, and records in a
    /// second buffer for the same partition would overtake theirs.
    fn new(name: &str, count: u32, kept: Vec<Arc<Partition>>, next_index: &AtomicUsize) -> Self {
        let name: Arc<str> = name.into();
        let sticky = kept
            .first()
            .map_or_else(Arc::default, |it| Arc::clone(&it.sticky));
        sticky.partitions.store(count, Ordering::Relaxed);
        sticky
            .current
            .store(rand::random_range(0..count.max(1)), Ordering::Relaxed);
        let mut kept: HashMap<_, _> = kept.into_iter().map(|it| (it.id, it)).collect();
        let new = |id| Partition {
            index: next_index.fetch_add(1, Ordering::Relaxed),
            topic: Arc::clone(&name),
            id,
            sticky: Arc::clone(&sticky),
            max_batch_bytes: AtomicUsize::new(usize::MAX),
            pending: Mutex::default(),
        };
        let partitions = (0..count).map(|id| kept.remove(&id).unwrap_or_else(|| new(id).into()));
        Self {
            partitions: partitions.collect(),
            sticky,
            checked_at: Mutex::new(Instant::now()),
        }
    }

    /// Returns `true` once per interval. The caller must then request the number of partitions.
    pub(crate) fn start_check(&self) -> bool {
        let (mut checked_at, now) = (self.checked_at.lock(), Instant::now());
        let is_due = now >= *checked_at + PARTITION_CHECK_INTERVAL;
        if is_due {
            *checked_at = now;
        }
        is_due
    }

    /// Chooses the partition of a record.
    pub(crate) fn partition_for(&self, record: &Record<'_>) -> Result<&Arc<Partition>> {
        let count = self.partitions.len() as u32;
        let id = match (record.partition, record.partitioning_key()) {
            (Some(id), _) => id,
            (None, Some(key)) => partition_for_key(key, count),
            // A newer entry of the topic may have chosen a partition that this one lacks.
            (None, None) => self.sticky.current.load(Ordering::Relaxed) % count,
        };
        self.partitions.get(id as usize).ok_or_else(|| {
            Error::invalid(format_args!(
                "topic {:?} has no partition {id}: it has {} partition(s)",
                record.topic,
                self.partitions.len()
            ))
        })
    }
}

impl StickyPartition {
    /// Moves on to the next partition, unless another caller has already left `from`.
    fn advance(&self, from: u32) {
        let next = (from + 1) % self.partitions.load(Ordering::Relaxed);
        // If this fails, another caller has moved on.
        let _ = self
            .current
            .compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl Partition {
    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.max_batch_bytes.load(Ordering::Relaxed)
    }

    /// Lowers the limit after a broker has rejected a batch of this size. The next check of the
    /// topic finds the exact limit.
    pub(crate) fn on_batch_too_large(&self, bytes: usize) {
        self.max_batch_bytes.fetch_min(bytes / 2, Ordering::Relaxed);
    }

    /// Adds a record for which `bytes` of buffer space are reserved.
    ///
    /// # Errors
    /// Returns an error if the producer is closed. The caller then releases the buffer space.
    pub(crate) fn append(
        &self,
        config: &ProducerConfig,
        record: &Record<'_>,
        timestamp: TimestampMs,
        bytes: usize,
    ) -> Result<Appended> {
        let mut pending = self.pending.lock();
        if pending.closed {
            return Err(Error::closed());
        }
        let limit = config.batch_bytes.min(self.max_batch_bytes());
        let fits = |open: &PendingBatch| open.contents.builder.len_bytes() + bytes <= limit;
        if pending.open.as_ref().is_some_and(|open| !fits(open)) {
            self.close_batch(&mut pending);
            self.move_on(&mut pending);
        }
        let opened = pending.open.is_none();
        // Without a margin, a few more bytes than last time would copy the whole batch.
        let expected = pending.expected_bytes + pending.expected_bytes / 16;
        let capacity = expected.min(limit).max(BatchHeader::LEN + bytes);
        let open = pending.open.get_or_insert_with(|| PendingBatch {
            contents: Contents::new(BatchBuilder::with_capacity(config.compression, capacity)),
            state: Arc::default(),
            reserved: Reserved::default(),
            opened_at: Instant::now(),
        });
        let index = record.append_to(&mut open.contents.builder, timestamp);
        open.reserved.records += 1;
        open.reserved.bytes += bytes;
        let batch = Arc::clone(&open.state);
        // Another record of this size would not fit. Waiting for a smaller one is not worth the
        // delay.
        let full = open.contents.builder.len_bytes() + bytes > limit;
        if full {
            self.close_batch(&mut pending);
            self.move_on(&mut pending);
        }
        // Notify the background task of a new batch, and of a full one.
        let notify_sender =
            (opened || full) && !std::mem::replace(&mut pending.sender_notified, true);
        Ok(Appended {
            batch,
            index,
            notify_sender,
        })
    }

    fn close_batch(&self, pending: &mut Pending) {
        if let Some(open) = pending.open.take() {
            pending.expected_bytes = open.contents.builder.len_bytes();
            pending.sticky_bytes += pending.expected_bytes;
            pending.full.push_back(open);
            if pending.sticky_bytes >= MIN_STICKY_BYTES {
                self.move_on(pending);
            }
        }
    }

    fn move_on(&self, pending: &mut Pending) {
        pending.sticky_bytes = 0;
        self.sticky.advance(self.id);
    }

    /// Is called when no batch of the partition is in flight any more.
    pub(crate) fn on_idle(&self) {
        let mut pending = self.pending.lock();
        if pending.open.is_none() && pending.full.is_empty() {
            self.move_on(&mut pending);
        }
    }

    /// Makes the open batch ready to be sent, even if it is not full.
    pub(crate) fn flush(&self) {
        self.close_batch(&mut self.pending.lock());
    }

    /// Takes the next batch that is full or flushed. The next new or full batch then notifies the
    /// background task again.
    pub(crate) fn take(&self) -> Option<PendingBatch> {
        let mut pending = self.pending.lock();
        pending.sender_notified = false;
        pending.full.pop_front()
    }

    /// Like [`Self::take`], but leaves a batch that is still being compressed.
    pub(crate) fn take_ready(&self) -> Option<PendingBatch> {
        let mut pending = self.pending.lock();
        pending.sender_notified = false;
        pending.full.pop_front_if(|it| it.contents.is_ready())
    }

    /// Passes the closed batches to the compressor.
    pub(crate) fn compress(&self, compressor: &Compressor) {
        for batch in &mut self.pending.lock().full {
            compressor.start(&mut batch.contents, self.index);
        }
    }

    /// Returns when the oldest batch was opened, and whether it still takes records.
    pub(crate) fn oldest(&self) -> Option<(Instant, bool)> {
        let pending = self.pending.lock();
        match pending.full.front() {
            Some(full) => Some((full.opened_at, false)),
            None => pending.open.as_ref().map(|open| (open.opened_at, true)),
        }
    }

    /// Returns the number of buffered records.
    pub(crate) fn records(&self) -> usize {
        let pending = self.pending.lock();
        let batches = pending.full.iter().chain(&pending.open);
        batches.map(|batch| batch.reserved.records as usize).sum()
    }

    /// Returns the state of each buffered batch.
    pub(crate) fn states(&self) -> Vec<Arc<BatchState>> {
        let pending = self.pending.lock();
        let batches = pending.full.iter().chain(&pending.open);
        batches.map(|batch| Arc::clone(&batch.state)).collect()
    }

    fn close(&self) -> bool {
        let mut pending = self.pending.lock();
        pending.closed = pending.open.is_none() && pending.full.is_empty();
        pending.closed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quipu_model::TimestampMs;

    use super::{Accumulator, Appended, Topic};
    use crate::producer::{ProducerConfig, Record};

    fn topic(partitions: u32) -> (ProducerConfig, Arc<Topic>) {
        let config = ProducerConfig {
            batch_bytes: 1024,
            ..ProducerConfig::default()
        };
        let accumulator = Accumulator::new(config.clone());
        (config, accumulator.add_topic("t", partitions).unwrap())
    }

    fn append(config: &ProducerConfig, topic: &Topic, record: &Record<'_>) -> (u32, Appended) {
        let partition = topic.partition_for(record).unwrap();
        let bytes = record.size();
        let appended = partition.append(config, record, TimestampMs::new(1), bytes);
        (partition.id, appended.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_batch_stays_until_it_is_flushed() {
        let (config, topic) = topic(1);
        let (_, appended) = append(&config, &topic, &Record::new("t").value(b"v"));
        assert!(appended.notify_sender, "the sender must learn of it");
        let partition = &topic.partitions[0];
        assert!(partition.take().is_none());
        partition.flush();
        assert_eq!(partition.take().unwrap().reserved.records, 1);
        assert!(partition.take().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn full_batches_are_ready_at_once_within_batch_bytes() {
        let (config, topic) = topic(1);
        let value = [7; 400];
        let sent: Vec<_> = (0..7)
            .map(|_| append(&config, &topic, &Record::new("t").value(value)).1)
            .collect();
        let mut batches = Vec::new();
        while let Some(batch) = topic.partitions[0].take() {
            assert!(batch.contents.builder.len_bytes() <= config.batch_bytes);
            batches.push(batch);
        }
        assert_eq!(batches.len(), 3, "each batch has room for two records");
        for (i, appended) in sent.iter().take(6).enumerate() {
            assert!(Arc::ptr_eq(&appended.batch, &batches[i / 2].state));
            assert_eq!(appended.index as usize, i % 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sender_is_notified_once_until_it_takes_a_batch() {
        let (config, topic) = topic(1);
        let record = Record::new("t").value([7; 300]);
        let notified = |_| append(&config, &topic, &record).1.notify_sender;
        assert_eq!((0..9).map(notified).filter(|n| *n).count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn records_without_key_change_partition_after_each_batch() {
        let (config, topic) = topic(3);
        let record = Record::new("t").value([7; 300]);
        let chosen: Vec<u32> = (0..12)
            .map(|_| append(&config, &topic, &record).0)
            .collect();
        let mut runs = chosen.clone();
        runs.dedup();
        assert!(runs.len() >= 4, "the partition changes: {chosen:?}");
        let mut seen = runs.clone();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen, [0, 1, 2], "all partitions are used: {chosen:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn closed_producer_rejects_records_for_forgotten_topics() {
        let accumulator = Accumulator::new(ProducerConfig::default());
        // A caller holds the topic while it waits for buffer space.
        let topic = accumulator.add_topic("t", 2).unwrap();
        accumulator.forget_topic(&topic.partitions[0]);
        let record = Record::new("t").value(b"v").partition(1);
        append(&accumulator.config, &topic, &record);
        assert!(!accumulator.close(), "a record must be sent first");
        topic.partitions[1].flush();
        let sent = topic.partitions[1].take();
        assert!(sent.is_some() && accumulator.close());
        for partition in &topic.partitions {
            let late = partition.append(&accumulator.config, &record, TimestampMs::new(1), 1);
            assert!(late.is_err(), "the record would never be sent");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_decides_partition_unless_one_is_given() {
        let (_, topic) = topic(6);
        let keyed = Record::new("t").key(b"21");
        let first = topic.partition_for(&keyed).unwrap().id;
        assert_eq!(topic.partition_for(&keyed).unwrap().id, first);
        let given = |partition| {
            topic
                .partition_for(&keyed.clone().partition(partition))
                .map(|p| p.id)
        };
        assert_eq!(given(5).unwrap(), 5);
        assert!(given(6).is_err());
    }
}
