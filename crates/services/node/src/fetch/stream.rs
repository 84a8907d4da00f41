//! Streams a partition to a consumer.

use std::{sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Traffic};
use quipu_model::{Isolation, LeaderEpoch, Offset, TopicId};
use quipu_replication::{Leadership, Partition, Watched};
use quipu_storage::ReadBatches;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{
    Fetch, Fetched, Fetcher, ROLE_CHECK_INTERVAL, is_past_end, nearer_replica_error, read_below,
    truncate_batches,
};
use crate::{
    isolation::{LogEnds, visible_batches},
    memory::MemoryPermit,
    node::{ReadRole, RequestPartition},
    quotas::QuotaClient,
};

impl Fetcher {
    /// Streams a partition, up to `end` if it is given. The stream ignores the request's
    /// `min_bytes` and `max_wait`. Between messages, it waits while the client exceeds its quota.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition, or if a replica in the client's
    /// rack does. If the offset is out of range, the first message reports it.
    pub fn fetch_stream(
        self: &Arc<Self>,
        client: QuotaClient,
        request: &Fetch<'_>,
        end: Option<Offset>,
    ) -> Result<FetchStream, BrokerError> {
        let found = self.node.find(request.topic, request.partition)?;
        let partition = &found.running.partition;
        let mut stream = FetchStream {
            fetcher: Arc::clone(self),
            client,
            high_watermark: partition.high_watermark(),
            leadership: partition.leadership(),
            role: self
                .node
                .read_role(partition, request.rack, request.offset)?,
            epoch: partition.leader().1,
            rack: request.rack.into(),
            next_role_check: Instant::now(),
            found,
            next: request.offset,
            isolation: request.isolation,
            max_bytes: self.fetch_bytes(request.max_bytes),
            end,
            memory: None,
            ahead: None,
        };
        stream.check_role()?;
        Ok(stream)
    }
}

/// The stream of a consumer that follows a partition. It holds the memory of the last returned
/// message. While the consumer catches up, and if the memory budget allows it, it also holds the
/// memory of the next message.
#[derive(Debug)]
pub struct FetchStream {
    fetcher: Arc<Fetcher>,
    /// The client whose quota is charged.
    client: QuotaClient,
    found: RequestPartition,
    high_watermark: Watched<Offset>,
    leadership: Watched<Leadership>,
    role: ReadRole,
    /// The leader epoch at the start of the stream.
    epoch: LeaderEpoch,
    rack: Box<str>,
    next_role_check: Instant,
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
    pub fn topic_id(&self) -> TopicId {
        self.found.topic.topic.id
    }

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
        // After the wait, a follower is most likely to have all that the client has received.
        self.check_role()?;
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
        self.found.running.partition.count_served(bytes as u64);
        let throttle = self
            .fetcher
            .quotas
            .charge(&self.client, Traffic::Fetch, bytes);
        let fetched = Fetched::new(&self.found.running.partition, ends, read, Vec::new());
        Ok(Some((fetched, throttle)))
    }

    /// Ends the stream if a replica in the client's rack can take it over, or if this follower no
    /// longer serves the client.
    fn check_role(&mut self) -> Result<(), BrokerError> {
        if Instant::now() < self.next_role_check {
            return Ok(());
        }
        self.next_role_check = Instant::now() + ROLE_CHECK_INTERVAL;
        self.check_leader()?;
        let (node, partition) = (&self.fetcher.node, &self.found.running.partition);
        let nearest = node.nearest_replica(partition, &self.rack, self.next);
        nearest.map_or(Ok(()), |replica| Err(nearer_replica_error(replica)))
    }

    /// Returns the batches at the next offset, and the permit for their memory.
    async fn read(&mut self, ends: LogEnds) -> Result<(ReadBatches, MemoryPermit), BrokerError> {
        let partition = &self.found.running.partition;
        let read = match self.ahead.take() {
            Some(ahead) => ahead.read.await.map_err(|_| self.stopped_error())?,
            None => {
                let max_bytes = self.max_read_bytes();
                read_visible(
                    partition,
                    self.next,
                    max_bytes,
                    self.isolation,
                    ends,
                    self.role,
                )
                .await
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
        let (partition, isolation, role) = (partition.clone(), self.isolation, self.role);
        let read =
            async move { read_visible(&partition, from, max_bytes, isolation, ends, role).await };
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
            if ends.readable(self.isolation) > self.next
                || (self.role == ReadRole::Authority && is_past_end(partition, self.next, end))
            {
                return Ok(ends);
            }
            tokio::select! {
                changed = self.high_watermark.changed() => if changed.is_err() {
                    return Err(self.stopped_error());
                },
                () = self.found.running.stopped.cancelled() => {}
                // The other replicas may have elected a new leader while this node is disconnected
                // from them.
                () = tokio::time::sleep(ROLE_CHECK_INTERVAL) => {
                    if let Some(error) = self.fetcher.node.waiting_error(&self.found.running.partition, &self.rack, self.next) {
                        return Err(error);
                    }
                    self.check_role()?;
                }
                // If another replica leads now, a consumer at the end of the log must continue
                // there to receive new records.
                changed = self.leadership.changed() => {
                    if changed.is_err() {
                        return Err(self.stopped_error());
                    }
                    self.check_leader()?;
                }
            }
        }
    }

    /// A follower refers the client to each new leader, which then reports its commits at once.
    fn check_leader(&self) -> Result<(), BrokerError> {
        let (node, partition) = (&self.fetcher.node, &self.found.running.partition);
        let role = node.read_role(partition, &self.rack, self.next)?;
        let is_new = role != self.role || partition.leader().1 != self.epoch;
        match is_new && [role, self.role].contains(&ReadRole::Follower) {
            true => Err(node.ask_leader_error(partition)),
            false => Ok(()),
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
    role: ReadRole,
) -> Result<ReadBatches, BrokerError> {
    let (read, aborted) = read_below(partition, from, max_bytes, isolation, ends, role).await?;
    Ok(visible_batches(read, aborted))
}
