//! Streams a partition to a consumer.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_metadata::{BrokerError, Traffic};
use quipu_model::{LeaderEpoch, Offset, TopicId};
use quipu_replication::Watched;
use quipu_storage::ReadBatches;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Fetched, Fetcher, PartitionReader, ROLE_CHECK_INTERVAL, ReadStop, nearer_replica_error,
    reader::is_past_end,
};
use crate::{
    isolation::{LogEnds, batch_places},
    memory::{ClientMemory, MemoryPermit},
    node::ReadRole,
    quotas::QuotaClient,
};

/// A read from the disk serves several small messages, up to this size. Each read costs a switch of
/// threads, and checks whole blocks.
const READ_AHEAD_BYTES: usize = 1 << 20;
const MAX_MESSAGES_AHEAD: usize = 16;

impl Fetcher {
    /// Streams a partition, up to `end` if it is given. Between messages, the stream waits while
    /// the client exceeds its quota.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition, or if a replica in the client's
    /// rack does. If the offset is out of range, the first message reports it.
    pub fn fetch_stream(
        self: &Arc<Self>,
        client: QuotaClient,
        memory: ClientMemory,
        reader: PartitionReader,
        end: Option<Offset>,
    ) -> Result<FetchStream, BrokerError> {
        let starts = &reader.found.topic.read_starts;
        starts.note_stream(reader.partition().key().partition, reader.session);
        let mut stream = FetchStream {
            fetcher: Arc::clone(self),
            client,
            role: reader.role()?,
            epoch: reader.partition().leader().1,
            next_role_check: Instant::now(),
            owes_ends: reader.baseline.is_some(),
            high_watermark: reader.partition().high_watermark(),
            interruption: FuturesUnordered::new(),
            reader,
            end,
            messages_left: usize::MAX,
            memory,
            ahead: None,
            rest: None,
        };
        stream.check_role()?;
        Ok(stream)
    }
}

/// A message of a stream.
#[derive(Debug)]
pub struct Streamed {
    pub fetched: Fetched,
    pub throttle: Duration,
    /// Keep it until the batches are written to the socket.
    pub memory: MemoryPermit,
}

/// The stream of a consumer that follows a partition. While the consumer catches up, and if the
/// memory budget allows it, the stream holds the memory of its next messages.
#[derive(Debug)]
pub struct FetchStream {
    fetcher: Arc<Fetcher>,
    /// The client whose quota is charged.
    client: QuotaClient,
    reader: PartitionReader,
    role: ReadRole,
    /// The leader epoch at the start of the stream.
    epoch: LeaderEpoch,
    next_role_check: Instant,
    /// Whether the next message must not wait for records, so that the client learns its lag.
    owes_ends: bool,
    high_watermark: Watched<Offset>,
    /// Ends a wait for records when the role is due for a check. It outlasts many messages, and the
    /// set polls it only when it is woken, so a message needs no timer and no subscription.
    interruption: FuturesUnordered<BoxFuture<'static, bool>>,
    end: Option<Offset>,
    messages_left: usize,
    memory: ClientMemory,
    ahead: Option<ReadAhead>,
    /// The batches that were read ahead and did not fit into the last message.
    rest: Option<(Fetched, MemoryPermit)>,
}

/// The next batches of a consumer that catches up. They are read on another thread while the last
/// message is sent. Without this, waiting for the read between two messages left a quarter of the
/// processors idle.
#[derive(Debug)]
struct ReadAhead {
    read: AbortOnDropHandle<Result<Fetched, BrokerError>>,
    /// Held until the last of the batches is returned.
    memory: MemoryPermit,
}

impl FetchStream {
    pub fn topic_id(&self) -> TopicId {
        self.reader.found.topic.topic.id
    }

    /// Ends the stream after its next message, so that it reads nothing more.
    pub fn limit_to_one_message(&mut self) {
        self.messages_left = 1;
    }

    /// Returns the next batches as soon as there are some, and the client has memory for them.
    /// Returns `None` after the last requested offset.
    ///
    /// # Errors
    /// Returns an error if the partition is no longer served or no longer contains the offset. The
    /// stream then ends.
    pub async fn next(&mut self) -> Result<Option<Streamed>, BrokerError> {
        if self.messages_left == 0 || self.end.is_some_and(|end| self.reader.offset >= end) {
            return Ok(None);
        }
        self.messages_left -= 1;
        self.wait_for_quota().await;
        let ends = self.wait_for_batches().await?;
        let turn = self
            .reader
            .found
            .running
            .stopped
            .run_until_cancelled(self.memory.response_turn());
        let turn = turn.await.ok_or_else(|| self.reader.stopped_error())?;
        // After the wait, a follower is most likely to have all that the client has received.
        self.check_role()?;
        let started = Instant::now();
        let mut fetched = self.read(ends).await?;
        let memory = turn.reserve(fetched.memory_bytes()).await?;
        self.reader.offset = fetched.next_offset;
        self.read_ahead(ends);
        if let Some(end) = self.end.filter(|end| fetched.next_offset > *end) {
            fetched.truncate(end);
        }
        let bytes = fetched.batches.len();
        self.fetcher.count(&self.reader, started.elapsed(), bytes);
        let throttle = self
            .fetcher
            .quotas
            .charge(&self.client, Traffic::Fetch, bytes);
        Ok(Some(Streamed {
            fetched,
            throttle,
            memory,
        }))
    }

    /// Ends the stream if a replica in the client's rack can take it over, or if this follower no
    /// longer serves the client.
    fn check_role(&mut self) -> Result<(), BrokerError> {
        if Instant::now() < self.next_role_check {
            return Ok(());
        }
        self.next_role_check = Instant::now() + ROLE_CHECK_INTERVAL;
        self.check_leader()?;
        let (node, partition) = (&self.fetcher.node, self.reader.partition());
        let nearest = node.nearest_replica(partition, &self.reader.rack, self.reader.offset);
        nearest.map_or(Ok(()), |replica| Err(nearer_replica_error(replica)))
    }

    /// Returns the visible batches at the next offset.
    async fn read(&mut self, ends: LogEnds) -> Result<Fetched, BrokerError> {
        let max_bytes = self.max_read_bytes();
        if let Some(ahead) = self.ahead.take() {
            let read = ahead
                .read
                .await
                .map_err(|_| self.reader.stopped_error())??;
            self.rest = Some((read, ahead.memory));
        }
        let Some((mut fetched, memory)) = self.rest.take() else {
            let reading = self.reader.read_as(self.role, ends, max_bytes);
            return Ok(reading.await?.into_visible());
        };
        self.rest = split_off(&mut fetched, max_bytes).map(|rest| (rest, memory));
        Ok(Fetched {
            high_watermark: ends.high_watermark,
            last_stable_offset: ends.last_stable_offset,
            ..fetched
        })
    }

    /// Waits until the client no longer exceeds its quota, or until the partition is no longer
    /// served.
    async fn wait_for_quota(&mut self) {
        tokio::select! {
            biased;
            () = self.fetcher.quotas.wait_for_quota(&self.client, Traffic::Fetch) => {}
            () = self.reader.found.running.stopped.cancelled() => {}
        }
    }

    /// Returns the maximum size of a message in bytes.
    fn max_read_bytes(&self) -> usize {
        let quotas = &self.fetcher.quotas;
        self.reader
            .max_bytes
            .min(self.memory.response_room())
            .min(quotas.max_burst_bytes(&self.client, Traffic::Fetch))
    }

    /// Starts to read the next message if it exists, if the read may have to wait for the disk, and
    /// if memory is available.
    fn read_ahead(&mut self, ends: LogEnds) {
        let readable = ends.readable(self.reader.isolation);
        let end = self.end.unwrap_or(readable).min(readable);
        let partition = self.reader.partition();
        if self.rest.is_some()
            || self.messages_left == 0
            || self.reader.offset >= end
            || partition.is_cached(self.reader.offset)
        {
            return;
        }
        let message_bytes = self.max_read_bytes();
        let messages = READ_AHEAD_BYTES / message_bytes.max(1);
        let max_bytes = message_bytes * messages.clamp(1, MAX_MESSAGES_AHEAD);
        let Some(memory) = self.memory.take_spare(max_bytes) else {
            return;
        };
        let (mut reader, role) = (self.reader.clone(), self.role);
        reader.max_bytes = max_bytes;
        let read = async move { Ok(reader.read_as(role, ends, max_bytes).await?.into_visible()) };
        self.ahead = Some(ReadAhead {
            read: AbortOnDropHandle::new(tokio::spawn(read)),
            memory,
        });
    }

    /// Waits until the stream's next offset is readable. Returns at once if the offset is out of
    /// range, because the read then reports the error.
    async fn wait_for_batches(&mut self) -> Result<LogEnds, BrokerError> {
        let mut has_waited = false;
        loop {
            self.reader.check_running()?;
            let (partition, next) = (self.reader.partition(), self.reader.offset);
            let ends = LogEnds::of(partition);
            let end = ends.readable(self.reader.isolation);
            if std::mem::take(&mut self.owes_ends)
                || end > next
                || (self.role == ReadRole::Authority
                    && is_past_end(partition, next, ends.high_watermark))
            {
                return Ok(ends);
            }
            if has_waited {
                self.check_leader()?;
                // The other replicas may have elected a new leader while this node is disconnected
                // from them.
                if Instant::now() >= self.next_role_check {
                    self.reader.check_may_wait()?;
                }
                self.check_role()?;
            }
            self.wait_for_change(end).await?;
            has_waited = true;
        }
    }

    /// Waits until the readable end differs from `seen`, or the role is due for a check.
    async fn wait_for_change(&mut self, seen: Offset) -> Result<(), BrokerError> {
        if self.interruption.is_empty() {
            let interruption = timeout(ROLE_CHECK_INTERVAL, self.reader.interruption());
            self.reader.role()?;
            let interruption = async { interruption.await.unwrap_or(true) };
            self.interruption.push(Box::pin(interruption));
        }
        let is_running = tokio::select! {
            biased;
            Some(is_running) = self.interruption.next() => is_running,
            is_running = self.reader.moved(&mut self.high_watermark, seen) => is_running,
        };
        let stopped = || self.reader.stopped_error();
        is_running.then_some(()).ok_or_else(stopped)
    }

    /// A follower refers the client to each new leader, which then reports its commits at once.
    fn check_leader(&self) -> Result<(), BrokerError> {
        let (node, partition) = (&self.fetcher.node, self.reader.partition());
        let role = self.reader.role()?;
        let is_new = role != self.role || partition.leader().1 != self.epoch;
        match is_new && [role, self.role].contains(&ReadRole::Follower) {
            true => Err(node.ask_leader_error(partition)),
            false => Ok(()),
        }
    }
}

/// Removes and returns the batches that exceed `max_bytes`, but never the first one.
fn split_off(fetched: &mut Fetched, max_bytes: usize) -> Option<Fetched> {
    if fetched.batches.len() <= max_bytes {
        return None;
    }
    let (header, place) = batch_places(&fetched.batches)
        .skip(1)
        .find(|(_, place)| place.end > max_bytes)?;
    let mut rest = fetched.clone();
    fetched.batches = rest.batches.split_to(place.start);
    (fetched.next_offset, fetched.stop) = (header.base_offset, ReadStop::Limit);
    Some(rest)
}

/// Returns the batches that start before `end`.
pub(super) fn truncate_batches(mut read: ReadBatches, end: Offset) -> ReadBatches {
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
