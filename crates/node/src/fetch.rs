//! Fetching committed record batches.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason, Traffic};
use quipu_model::{Isolation, LeaderEpoch, Offset, PartitionId};
use quipu_replication::{Leadership, Partition};
use quipu_storage::{AbortedTransaction, ReadBatches, ReadError};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    isolation::{LogEnds, batch_places, read_stored, visible_batches},
    memory::{MemoryBudget, MemoryPermit},
    metrics::Metrics,
    node::{Node, RequestPartition},
    quotas::{QuotaClient, Quotas},
    read_starts::Reader,
};

/// A fetch request.
#[derive(Clone, Debug)]
pub struct Fetch<'a> {
    pub topic: &'a str,
    pub partition: PartitionId,
    pub offset: Offset,
    pub isolation: Isolation,
    /// The maximum number of bytes. It is limited to [`Fetch::MAX_BYTES`] and to the memory for
    /// fetch responses. The first batch is returned whatever its size.
    pub max_bytes: usize,
    /// The number of bytes to wait for.
    pub min_bytes: usize,
    /// The maximum time to wait for `min_bytes`.
    pub max_wait: Duration,
}

impl Fetch<'_> {
    /// The maximum number of bytes in one response.
    pub const MAX_BYTES: usize = 4 << 20;
    const MAX_WAIT: Duration = Duration::from_secs(300);
}

/// The result of a fetch.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// Complete batches. The first batch may start before the requested offset.
    pub batches: Bytes,
    /// The offset for the next fetch.
    pub next_offset: Offset,
    /// The aborted transactions that overlap the batches, in the order of their first offsets. The
    /// list is empty with [`Isolation::ReadUncommitted`].
    pub aborted: Vec<AbortedTransaction>,
    pub high_watermark: Offset,
    pub last_stable_offset: Offset,
    pub log_start: Offset,
    /// The newest leader epoch that this node knows.
    pub leader_epoch: LeaderEpoch,
    has_transactions: bool,
}

impl Fetched {
    fn new(
        partition: &Partition,
        ends: LogEnds,
        read: ReadBatches,
        aborted: Vec<AbortedTransaction>,
    ) -> Self {
        Self {
            batches: read.bytes,
            next_offset: read.next_offset,
            aborted,
            high_watermark: ends.high_watermark,
            last_stable_offset: ends.last_stable_offset,
            log_start: partition.start_offset(),
            leader_epoch: partition.leader().1,
            has_transactions: read.has_transactions,
        }
    }

    /// Returns the readable end at the time of the fetch: the high watermark or the last stable
    /// offset, depending on `isolation`.
    pub fn readable_end(&self, isolation: Isolation) -> Offset {
        let ends = LogEnds {
            high_watermark: self.high_watermark,
            last_stable_offset: self.last_stable_offset,
        };
        ends.readable(isolation)
    }

    /// Removes markers and aborted batches, for clients that do not filter. The result can end
    /// earlier than the fetch, and it can be empty although `next_offset` has advanced.
    #[must_use]
    pub fn into_visible(self) -> Self {
        let stored = ReadBatches {
            bytes: self.batches,
            next_offset: self.next_offset,
            has_transactions: self.has_transactions,
        };
        let visible = visible_batches(stored, self.aborted);
        Self {
            batches: visible.bytes,
            next_offset: visible.next_offset,
            aborted: Vec::new(),

            ..self
        }
    }
}

/// Reads the partitions of a node for consumers.
#[derive(Debug)]
pub struct Fetcher {
    pub node: Arc<Node>,
    /// Limits the memory of fetch responses that the clients have not received yet.
    pub fetch_memory: MemoryBudget,
    pub quotas: Quotas,
    pub metrics: Arc<Metrics>,
}

impl Fetcher {
    /// Returns batches from an offset on, as soon as there are enough bytes or the wait time has
    /// passed.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition or the offset is out of range.
    pub async fn fetch(&self, request: Fetch<'_>, reader: &Reader) -> Result<Fetched, BrokerError> {
        let started = Instant::now();
        let found = self.node.find(request.topic, request.partition)?;
        let partition = &found.running.partition;
        if let Some(error) = self.node.redirect_error(partition) {
            return Err(error);
        }
        found
            .topic
            .read_starts
            .note(request.partition, reader, request.offset);
        let mut high_watermark = partition.high_watermark();
        let max_bytes = self.fetch_bytes(request.max_bytes);
        let min_bytes = request.min_bytes.min(max_bytes);
        let deadline = started + request.max_wait.min(Fetch::MAX_WAIT);
        loop {
            let end = *high_watermark.borrow_and_update();
            let ends = LogEnds::at(partition, end);
            let read = read_below(
                partition,
                request.offset,
                max_bytes,
                request.isolation,
                ends,
            )
            .await;
            let (read, aborted) =
                read.map_err(|error| self.node.with_partition_name(partition.key(), error))?;
            let batches = &read.bytes;
            // Fail an empty fetch if the quorum is lost. Otherwise, a consumer at the end of the
            // log would keep polling a deposed leader.
            if batches.is_empty()
                && let Some(error) = self.node.no_quorum_error(partition)
            {
                return Err(error);
            }
            if batches.len() >= min_bytes || Instant::now() >= deadline {
                self.metrics
                    .fetched(started.elapsed(), batches.len() as u64);
                found.topic.traffic.fetched(batches.len());
                return Ok(Fetched::new(partition, ends, read, aborted));
            }
            tokio::select! {
                changed = high_watermark.changed() => if changed.is_err() {
                    return Err(self.node.stopped_error(request.topic));
                },
                () = tokio::time::sleep_until(deadline) => {}
                () = found.running.stopped.cancelled() => {
                    return Err(self.node.stopped_error(request.topic));
                }
            }
        }
    }

    /// Resolves when the offset at which a reader stops differs from `seen`, or when this node no
    /// longer serves the partition.
    pub async fn readable_end_changed(
        &self,
        topic: &str,
        partition: PartitionId,
        isolation: Isolation,
        seen: Offset,
    ) {
        let Ok(found) = self.node.find(topic, partition) else {
            return;
        };
        let mut high_watermark = found.running.partition.high_watermark();
        let mut leadership = found.running.partition.leadership();
        // Do not use `wait_for` here. It holds the read lock of the watch channel while it
        // evaluates the condition, and the condition takes the same lock again. If a sender waited
        // for the lock in between, both would deadlock.
        let elsewhere = async {
            while self.node.redirect_error(&found.running.partition).is_none()
                && leadership.changed().await.is_ok()
            {}
        };
        // The last stable offset moves when the high watermark passes a marker.
        let moved = async {
            loop {
                let now = *high_watermark.borrow_and_update();
                let end = LogEnds::at(&found.running.partition, now).readable(isolation);
                // An error means that the partition is not served any more.
                if end != seen || high_watermark.changed().await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = moved => {}
            () = elsewhere => {}
            () = found.running.stopped.cancelled() => {}
        }
    }

    /// Streams a partition from an offset on, up to `end` if it is given. Between messages, the
    /// stream waits while the client exceeds its quota.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition. If the offset is out of range,
    /// the first message reports it.
    pub fn fetch_stream(
        self: &Arc<Self>,
        client: QuotaClient,
        (topic, partition): (&str, PartitionId),
        offset: Offset,
        isolation: Isolation,
        max_bytes: usize,
        end: Option<Offset>,
    ) -> Result<FetchStream, BrokerError> {
        let found = self.node.find(topic, partition)?;
        if let Some(error) = self.node.redirect_error(&found.running.partition) {
            return Err(error);
        }
        Ok(FetchStream {
            fetcher: Arc::clone(self),
            client,
            high_watermark: found.running.partition.high_watermark(),
            leadership: found.running.partition.leadership(),
            found,
            next: offset,
            isolation,
            max_bytes: self.fetch_bytes(max_bytes),
            end,
            memory: None,
            ahead: None,
        })
    }

    /// Returns the maximum size of a response if the consumer requested `wanted` bytes.
    fn fetch_bytes(&self, wanted: usize) -> usize {
        wanted.min(Fetch::MAX_BYTES).min(self.fetch_memory.total())
    }
}

/// The interval at which a leader with waiting consumers checks that it still has a quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for a leader to confirm its leadership with a quorum.
const LEADERSHIP_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The stream of a consumer that follows a partition. It holds the memory of the last returned
/// message. While the consumer catches up, and if the memory budget allows it, it also holds the
/// memory of the next message.
#[derive(Debug)]
pub struct FetchStream {
    fetcher: Arc<Fetcher>,
    /// The client whose quota is charged.
    client: QuotaClient,
    found: RequestPartition,
    high_watermark: watch::Receiver<Offset>,
    leadership: watch::Receiver<Leadership>,
    next: Offset,
    isolation: Isolation,
    max_bytes: usize,
    end: Option<Offset>,
    /// The memory of the last message. It is released when the next message is requested, because
    /// the last one has then been written to the socket.
    memory: Option<MemoryPermit>,
    ahead: Option<ReadAhead>,
}

/// The next message of a consumer that catches up. It is read on another thread while the last
/// message is sent. Without this, waiting for the read between two messages left a quarter of the
/// processors idle.
#[derive(Debug)]
struct ReadAhead {
    read: AbortOnDropHandle<Result<ReadBatches, BrokerError>>,
    /// Held until the message is returned and its size is known.
    _memory: MemoryPermit,
}

impl FetchStream {
    /// Returns the next batches as soon as there are some, with the client's throttle time. Returns
    /// `None` after the last requested offset.
    ///
    /// # Errors
    /// Returns an error if the partition is no longer served or no longer contains the offset. The
    /// stream then ends.
    pub async fn next(&mut self) -> Result<Option<(Fetched, Duration)>, BrokerError> {
        self.memory = None;
        if self.end.is_some_and(|end| self.next >= end) {
            return Ok(None);
        }
        self.wait_for_quota().await;
        let ends = self.wait_for_batches().await?;
        let started = Instant::now();
        let (read, memory) = self.read(ends).await?;
        self.next = read.next_offset;
        self.memory = Some(memory);
        self.read_ahead(ends);
        let read = match self.end {
            Some(end) if read.next_offset > end => truncate_batches(read, end),
            _ => read,
        };
        let bytes = read.bytes.len();
        self.fetcher
            .metrics
            .fetched(started.elapsed(), bytes as u64);
        self.found.topic.traffic.fetched(bytes);
        let throttle = self
            .fetcher
            .quotas
            .charge(&self.client, Traffic::Fetch, bytes);
        let fetched = Fetched::new(&self.found.running.partition, ends, read, Vec::new());
        Ok(Some((fetched, throttle)))
    }

    /// Returns the batches at the next offset, and the permit for their memory.
    async fn read(&mut self, ends: LogEnds) -> Result<(ReadBatches, MemoryPermit), BrokerError> {
        let partition = &self.found.running.partition;
        let read = match self.ahead.take() {
            Some(ahead) => ahead.read.await.map_err(|_| self.stopped_error())?,
            None => {
                let max_bytes = self.max_read_bytes();
                read_visible(partition, self.next, max_bytes, self.isolation, ends).await
            }
        };
        let read = read.map_err(|error| {
            self.fetcher
                .node
                .with_partition_name(partition.key(), error)
        })?;
        let memory = self.fetcher.fetch_memory.take(read.bytes.len())?;
        Ok((read, memory))
    }

    /// Waits until the client no longer exceeds its quota, or until the partition is no longer
    /// served.
    async fn wait_for_quota(&self) {
        tokio::select! {
            () = self.fetcher.quotas.wait_for_quota(&self.client, Traffic::Fetch) => {}
            () = self.found.running.stopped.cancelled() => {}
        }
    }

    /// Returns the maximum size of a message in bytes.
    fn max_read_bytes(&self) -> usize {
        let quotas = &self.fetcher.quotas;
        self.max_bytes
            .min(quotas.max_burst_bytes(&self.client, Traffic::Fetch))
    }

    /// Starts to read the next message if it exists, if the read may have to wait for the disk, and
    /// if memory is available.
    fn read_ahead(&mut self, ends: LogEnds) {
        let readable = ends.readable(self.isolation);
        let end = self.end.unwrap_or(readable).min(readable);
        let partition = &self.found.running.partition;
        if self.next >= end || partition.is_cached(self.next) {
            return;
        }
        let (from, max_bytes) = (self.next, self.max_read_bytes());
        let Some(memory) = self.fetcher.fetch_memory.take_spare(max_bytes) else {
            return;
        };
        let (partition, isolation) = (partition.clone(), self.isolation);
        let read = async move { read_visible(&partition, from, max_bytes, isolation, ends).await };
        self.ahead = Some(ReadAhead {
            read: AbortOnDropHandle::new(tokio::spawn(read)),
            _memory: memory,
        });
    }

    /// Waits until the stream's next offset is readable. Returns at once if the offset is out of
    /// range, because the read then reports the error.
    async fn wait_for_batches(&mut self) -> Result<LogEnds, BrokerError> {
        loop {
            let end = *self.high_watermark.borrow_and_update();
            if self.found.running.stopped.is_cancelled() {
                return Err(self.stopped_error());
            }
            let partition = &self.found.running.partition;
            let ends = LogEnds::at(partition, end);
            if ends.readable(self.isolation) > self.next || is_past_end(partition, self.next, end) {
                return Ok(ends);
            }
            tokio::select! {
                changed = self.high_watermark.changed() => if changed.is_err() {
                    return Err(self.stopped_error());
                },
                () = self.found.running.stopped.cancelled() => {}
                // The other replicas may have elected a new leader while this node is disconnected
                // from them.
                () = tokio::time::sleep(QUORUM_CHECK_INTERVAL) => {
                    if let Some(error) = self.fetcher.node.no_quorum_error(&self.found.running.partition) {
                        return Err(error);
                    }
                }
                // If another replica leads now, a consumer at the end of the log must continue
                // there to receive new records.
                changed = self.leadership.changed() => {
                    if changed.is_err() {
                        return Err(self.stopped_error());
                    }
                    if let Some(error) = self.fetcher.node.redirect_error(&self.found.running.partition) {
                        return Err(error);
                    }
                }
            }
        }
    }

    fn stopped_error(&self) -> BrokerError {
        self.fetcher
            .node
            .stopped_error(self.found.topic.topic.name.as_str())
    }
}

/// Like [`read_below`], but removes markers and aborted batches.
async fn read_visible(
    partition: &Partition,
    from: Offset,
    max_bytes: usize,
    isolation: Isolation,
    ends: LogEnds,
) -> Result<ReadBatches, BrokerError> {
    let (read, aborted) = read_below(partition, from, max_bytes, isolation, ends).await?;
    Ok(visible_batches(read, aborted))
}

/// Reads batches from `from` on. Returns no batches if the reader must wait for that offset.
async fn read_below(
    partition: &Partition,
    from: Offset,
    max_bytes: usize,
    isolation: Isolation,
    ends: LogEnds,
) -> Result<(ReadBatches, Vec<AbortedTransaction>), BrokerError> {
    if is_past_end(partition, from, ends.high_watermark) {
        return Err(unreadable_offset_error(partition, from).await);
    }
    match read_stored(partition, from, max_bytes, isolation, ends).await {
        Err(ReadError::Damaged(damage)) if !partition.is_sole_voter() => {
            // The damage was just discovered. Another replica takes over the leadership soon.
            Err(BrokerError::new(Reason::NotLeader, damage.to_string()))
        }
        read => Ok(read?),
    }
}

/// Returns the end of a partition. Returns `None` if this node cannot confirm that it is the
/// leader, or does not know the high watermark yet.
pub(crate) async fn confirmed_high_watermark(partition: &Partition) -> Option<Offset> {
    let epoch = partition.leader().1;
    partition
        .confirm_leadership(epoch, LEADERSHIP_CONFIRMATION_TIMEOUT)
        .await
        .ok()?;
    let ready = partition.leadership().borrow().ready;
    ready.then(|| *partition.high_watermark().borrow())
}

/// Returns the error for an offset past the end of the local log. A consumer that receives "out of
/// range" may reset its position, so only a confirmed leader returns that error. A leader that was
/// deposed without knowing it lacks the records of its successor.
async fn unreadable_offset_error(partition: &Partition, from: Offset) -> BrokerError {
    let end = confirmed_high_watermark(partition).await;
    let high_watermark = *partition.high_watermark().borrow();
    if end.is_some_and(|end| is_past_end(partition, from, end)) {
        return BrokerError::new(
            Reason::OffsetOutOfRange,
            format!(
                "offset {from} is out of range: partition {} holds offsets {} to {high_watermark}",
                partition.key(),
                partition.start_offset()
            ),
        );
    }
    BrokerError::new(
        Reason::NotLeader,
        format!(
            "this node is not the leader of {} and knows offsets only up to {high_watermark}: send the request to the leader, or retry shortly",
            partition.key()
        ),
    )
}

/// Returns whether a fetch must not wait for this offset, because the offset is past the end of the
/// log or this node does not know the high watermark. An offset between the high watermark and the
/// end of the log is valid: with `acks=1`, a client learns of records before they are committed.
fn is_past_end(partition: &Partition, from: Offset, high_watermark: Offset) -> bool {
    let ready = || partition.leadership().borrow().ready;
    from > high_watermark && (from > partition.end_offset() || !ready())
}

/// Returns the batches that start before `end`.
fn truncate_batches(mut read: ReadBatches, end: Offset) -> ReadBatches {
    let dropped = batch_places(&read.bytes).find(|(header, _)| header.base_offset >= end);
    if let Some((header, place)) = dropped {
        read.bytes.truncate(place.start);
        read.next_offset = header.base_offset;
    }
    read
}

#[cfg(test)]
mod tests {
    use quipu_model::{
        LeaderEpoch, Offset, TimestampMs,
        batch::{BatchBuilder, Compression},
    };

    use super::{ReadBatches, truncate_batches};

    #[test]
    fn truncates_only_between_batches() {
        let batch = |base: u64| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.append(TimestampMs::new(1), None, Some(b"a"), &[]);
            builder.append(TimestampMs::new(1), None, Some(b"b"), &[]);
            let batch = builder.build().unwrap();
            batch
                .stamped(Offset::new(base), LeaderEpoch::new(1))
                .into_bytes()
        };
        let one = batch(0).len();
        let all = ReadBatches {
            bytes: [batch(0), batch(2), batch(4)].concat().into(),
            ..ReadBatches::empty(Offset::new(6))
        };
        for (end, kept) in [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (9, 3)] {
            let read = truncate_batches(all.clone(), Offset::new(end));
            assert_eq!(read.bytes.len(), kept * one, "{end}");
            assert_eq!(read.next_offset.get(), 2 * kept as u64, "{end}");
        }
    }
}
