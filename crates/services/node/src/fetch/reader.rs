//! Reads one partition for a consumer.

use std::{ops::RangeInclusive, pin::pin, sync::Arc};

use futures::FutureExt;
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Baseline, Isolation, LeaderEpoch, Offset, OffsetGaps, TopicId};
use quipu_replication::{Partition, Watched};
use quipu_storage::{AbortedTransaction, ReadBatches};
use tokio::time::sleep;

use super::{Fetch, Fetched, Fetcher, ROLE_CHECK_INTERVAL, ReadStop, losses};
use crate::{
    isolation::{LogEnds, batch_places, read_stored, without_empty_batches},
    node::{Node, ReadRole, RequestPartition},
    read_starts::Reader,
};

/// A consumer's position in a replica. It never reads a later topic with the same name.
#[derive(Clone, Debug)]
pub struct PartitionReader {
    pub(super) node: Arc<Node>,
    pub(super) found: RequestPartition,
    pub(super) offset: Offset,
    pub(super) baseline: Option<Baseline>,
    pub(super) isolation: Isolation,
    pub(super) max_bytes: usize,
    pub(super) rack: Box<str>,
    pub(super) session: u64,
    waits_for_bucket: bool,
}

impl Fetcher {
    /// Finds the replica for a request. The topic must have the id, if one is given. The reader
    /// ignores `min_bytes` and `max_wait`.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition.
    pub fn open(
        &self,
        request: &Fetch<'_>,
        topic_id: Option<TopicId>,
        client: &Reader,
    ) -> Result<PartitionReader, BrokerError> {
        let found = self.node.find(request.topic, request.partition)?;
        found.topic.check_id(topic_id)?;
        found
            .topic
            .read_starts
            .note(request.partition, client, request.offset);
        let reader = PartitionReader {
            baseline: None,
            node: Arc::clone(&self.node),
            found,
            offset: request.offset,
            isolation: request.isolation,
            max_bytes: request
                .max_bytes
                .min(Fetch::MAX_BYTES)
                .min(self.fetch_memory.total()),
            rack: request.rack.into(),
            session: client.session,
            waits_for_bucket: request.waits_for_bucket,
        };
        reader.role()?;
        Ok(reader)
    }
}

impl PartitionReader {
    /// With a baseline, reads fail after each loss that it does not accept. A stream then also
    /// begins with a message at once.
    #[must_use]
    pub fn checked(mut self, baseline: Option<Baseline>) -> Self {
        self.baseline = baseline.map(|it| losses::baseline_at(self.partition(), self.offset, it));
        self
    }

    /// Returns a read without batches, for a caller that has kept those of an earlier read.
    ///
    /// # Errors
    /// Returns the error of a read if the partition has lost records from the offset on.
    pub fn check(&self) -> Result<Fetched, BrokerError> {
        let (partition, from) = (self.partition(), self.offset);
        let read = match from < partition.start_offset() {
            true => Err(BrokerError::new(Reason::OffsetOutOfRange, "deleted")),
            false => Ok(self.nothing(LogEnds::of(partition), from, ReadStop::Limit)),
        };
        let baseline = self.baseline.unwrap_or(Baseline::ANY);
        losses::check_read(partition, from, baseline, read)
    }

    pub fn topic(&self) -> &str {
        self.found.topic.topic.name.as_str()
    }

    /// See [`Fetched::leader_epochs`].
    pub fn leader_epochs(&self) -> RangeInclusive<LeaderEpoch> {
        self.partition().leader_epochs()
    }

    pub(super) fn partition(&self) -> &Partition {
        &self.found.running.partition
    }

    pub(super) fn role(&self) -> Result<ReadRole, BrokerError> {
        self.check_running()?;
        self.node
            .read_role(self.partition(), &self.rack, self.offset)
    }

    pub(super) fn check_running(&self) -> Result<(), BrokerError> {
        match self.found.running.stopped.is_cancelled() {
            true => Err(self.stopped_error()),
            false => Ok(()),
        }
    }

    /// Fails if no new records would arrive here, for example on a deposed leader.
    pub(super) fn check_may_wait(&self) -> Result<(), BrokerError> {
        let error = self
            .node
            .waiting_error(self.partition(), &self.rack, self.offset);
        error.map_or(Ok(()), Err)
    }

    pub(super) fn stopped_error(&self) -> BrokerError {
        self.node.stopped_error(self.topic())
    }

    /// Reads what is readable at present, unless the client belongs on another node.
    pub(super) async fn read(&self, max_bytes: usize) -> Result<Fetched, BrokerError> {
        let (partition, role) = (self.partition(), self.role()?);
        let ends = LogEnds::of(partition);
        if let Some(replica) = self
            .node
            .nearest_replica(partition, &self.rack, self.offset)
        {
            return Ok(self.nothing(ends, self.offset, ReadStop::Nearer(replica)));
        }
        let fetched = self.read_as(role, ends, max_bytes).await?;
        if fetched.batches.is_empty() && matches!(fetched.stop, ReadStop::End) {
            self.check_may_wait()?;
        }
        Ok(fetched)
    }

    /// Reads up to `ends`. Returns no batches if the reader must wait for its offset.
    pub(super) async fn read_as(
        &self,
        role: ReadRole,
        ends: LogEnds,
        max_bytes: usize,
    ) -> Result<Fetched, BrokerError> {
        let (partition, from) = (self.partition(), self.offset);
        let named = |error| self.node.with_partition_name(partition.key(), error);
        if role == ReadRole::Authority && is_past_end(partition, from, ends.high_watermark) {
            return Err(named(unreadable_offset_error(partition, from).await));
        }
        let mut read = self.read_records(ends, max_bytes.min(self.max_bytes)).await;
        if let Some(baseline) = self.baseline {
            read = losses::check_read(partition, from, baseline, read);
        }
        // The log of the leader can start earlier.
        if let Err(error) = &read
            && error.reason == Reason::OffsetOutOfRange
            && partition.confirmed_high_watermark().await.is_err()
        {
            let message = format!("{}: ask the leader", error.message);
            return Err(named(BrokerError::new(Reason::NotLeader, message)));
        }
        read.map_err(named)
    }

    /// Passes over the empty batches that compaction has left. If a response has only such batches,
    /// librdkafka concludes that the next record is too large.
    async fn read_records(&self, ends: LogEnds, max_bytes: usize) -> Result<Fetched, BrokerError> {
        let (partition, end, mut from) =
            (self.partition(), ends.readable(self.isolation), self.offset);
        loop {
            let mut reading = pin!(read_stored(
                partition,
                from,
                max_bytes,
                self.isolation,
                ends
            ));
            // Most reads are ready at once, and need not take the log's lock for the question.
            let (read, aborted) = match reading.as_mut().now_or_never() {
                Some(ready) => ready?,
                None if self.waits_for_bucket || !partition.is_evicted(from) => reading.await?,
                None => return Ok(self.nothing(ends, from, ReadStop::Downloading)),
            };
            let read = without_empty_batches(read);
            if read.bytes.is_empty() || read.next_offset >= end {
                return Ok(self.fetched(ends, read, aborted, ReadStop::End));
            }
            if !read.has_empty_batches || batch_places(&read.bytes).any(|it| it.0.record_count > 0)
            {
                return Ok(self.fetched(ends, read, aborted, ReadStop::Limit));
            }
            from = read.next_offset;
        }
    }

    /// Resolves when the readable end differs from `seen`, or when the role of this node may have
    /// changed.
    ///
    /// # Errors
    /// Returns an error if this node no longer serves the reader.
    pub(super) async fn changed(&self, seen: Offset) -> Result<(), BrokerError> {
        let mut high_watermark = self.partition().high_watermark();
        let interruption = self.interruption();
        let role = self.role()?;
        let is_running = tokio::select! {
            is_running = self.moved(&mut high_watermark, seen) => is_running,
            is_running = interruption => is_running,
            // No event notifies a follower that it has fallen behind.
            () = sleep(ROLE_CHECK_INTERVAL), if role == ReadRole::Follower => true,
        };
        is_running.then_some(()).ok_or_else(|| self.stopped_error())
    }

    /// Resolves when the readable end differs from `seen`. Returns whether the replica still runs.
    pub(super) async fn moved(&self, high_watermark: &mut Watched<Offset>, seen: Offset) -> bool {
        // The last stable offset moves when the high watermark passes a marker.
        loop {
            // A borrowed value must not wait for the lock of the log.
            let now = *high_watermark.borrow_and_update();
            if LogEnds::at(self.partition(), now).readable(self.isolation) != seen {
                return true;
            }
            if high_watermark.changed().await.is_err() {
                return false;
            }
        }
    }

    /// Resolves when the leadership has changed since this call. Returns whether the replica still
    /// runs.
    pub(super) fn interruption(&self) -> impl Future<Output = bool> + Send + use<> {
        let mut leadership = self.partition().leadership();
        let stopped = self.found.running.stopped.clone();
        async move {
            tokio::select! {
                changed = leadership.changed() => changed.is_ok(),
                () = stopped.cancelled() => false,
            }
        }
    }

    /// Resolves when a read can have another result than `last`. See [`Self::changed`].
    pub(super) async fn outdates(&self, last: &Fetched) -> Result<(), BrokerError> {
        if matches!(last.stop, ReadStop::Downloading) {
            // The next read gets the batches, or the error.
            drop(Box::pin(self.partition().read(last.next_offset, 0)).await);
            return Ok(());
        }
        self.changed(last.readable_end(self.isolation)).await
    }

    fn nothing(&self, ends: LogEnds, next: Offset, stop: ReadStop) -> Fetched {
        self.fetched(ends, ReadBatches::empty(next), Vec::new(), stop)
    }

    fn fetched(
        &self,
        ends: LogEnds,
        read: ReadBatches,
        aborted: Vec<AbortedTransaction>,
        stop: ReadStop,
    ) -> Fetched {
        Fetched {
            batches: read.bytes,
            next_offset: read.next_offset,
            aborted,
            high_watermark: ends.high_watermark,
            last_stable_offset: ends.last_stable_offset,
            log_start: self.partition().start_offset(),
            leader_epochs: self.leader_epochs(),
            stop,
            baseline: self.baseline,
            gaps: OffsetGaps::default(),
            has_transactions: read.has_transactions,
            is_mapped: read.is_mapped,
        }
    }
}

/// Returns the error for an offset past the end of the local log. A consumer that receives "out of
/// range" may reset its position, so only a confirmed leader returns that error. A leader that was
/// deposed without knowing it lacks the records of its successor.
async fn unreadable_offset_error(partition: &Partition, from: Offset) -> BrokerError {
    let end = partition.confirmed_high_watermark().await;
    let high_watermark = *partition.high_watermark().borrow();
    if end.is_ok_and(|end| is_past_end(partition, from, end)) {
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
pub(super) fn is_past_end(partition: &Partition, from: Offset, high_watermark: Offset) -> bool {
    let ready = || partition.leadership().borrow().ready;
    from > high_watermark && (from > partition.end_offset() || !ready())
}
