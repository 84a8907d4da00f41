//! Reads partitions for consumers. A [`PartitionReader`] reads one partition, and knows when to
//! read again. The long poll and the stream are built on it.

pub(crate) mod losses;
mod poll;
mod reader;
mod stream;

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_metadata::{BrokerError, NodeAddress, Reason};
use quipu_model::{Baseline, Isolation, LeaderEpoch, Offset, OffsetGaps, PartitionId, TopicId};
use quipu_storage::{AbortedTransaction, ReadBatches};

pub use self::{
    poll::PollLimits,
    reader::PartitionReader,
    stream::{FetchStream, Streamed},
};
use crate::{
    isolation::{LogEnds, visible_batches},
    memory::MemoryBudget,
    metrics::Metrics,
    node::Node,
    quotas::Quotas,
    read_starts::Reader,
};

/// The interval at which a waiting or streaming reader checks that it is on the right node.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The number of bytes to wait for at the end of the log.
    pub min_bytes: usize,
    /// The maximum time to wait for `min_bytes`.
    pub max_wait: Duration,
    /// The rack of the client. Empty if the client reads from the leader.
    pub rack: &'a str,
    /// If `false`, a fetch of evicted records starts their download, and returns no batches until
    /// they have arrived. A request for several partitions must not wait for one of them.
    pub waits_for_bucket: bool,
}

impl Fetch<'_> {
    /// The maximum number of bytes in one response.
    pub const MAX_BYTES: usize = 4 << 20;
}

/// The reason why a read has returned no further batches.
#[derive(Clone, Debug)]
pub enum ReadStop {
    /// No further record is readable yet.
    End,
    /// The read has reached its limit or the end of a segment. A wait would not make it longer.
    Limit,
    /// The batches are on their way from the bucket.
    Downloading,
    /// The client should read from this replica in its rack. There are no batches.
    Nearer(NodeAddress),
}

/// The result of a fetch.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// Complete batches. The first batch may start before the requested offset. Only the last one
    /// can be without records.
    pub batches: Bytes,
    /// The offset for the next fetch.
    pub next_offset: Offset,
    /// The aborted transactions that overlap the batches, in the order of their first offsets. The
    /// list is empty with [`Isolation::ReadUncommitted`].
    pub aborted: Vec<AbortedTransaction>,
    pub high_watermark: Offset,
    pub last_stable_offset: Offset,
    pub log_start: Offset,
    /// The epochs of the leader, up to the newest that this node knows. A leader wins a new epoch
    /// each time it wakes, and a client that knows an earlier one has missed nothing.
    pub leader_epochs: RangeInclusive<LeaderEpoch>,
    pub stop: ReadStop,
    /// The baseline for the next fetch, if this one had one.
    pub baseline: Option<Baseline>,
    /// The gaps of the partition, if the fetch had a baseline.
    pub gaps: OffsetGaps,
    has_transactions: bool,
    is_mapped: bool,
}

impl Fetched {
    /// A protocol may copy batches below this size into its own buffer.
    pub const MIN_UNCOPIED_BYTES: usize = 32 << 10;

    /// Returns the memory that the batches take until they are sent. Mapped bytes take none.
    pub fn memory_bytes(&self) -> usize {
        match self.batches.len() {
            Self::MIN_UNCOPIED_BYTES.. if self.is_mapped => 0,
            bytes => bytes,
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

    /// Leaves the batches for a later fetch from the same offset.
    pub fn withhold(&mut self, reader: &PartitionReader) {
        if !self.batches.is_empty() {
            (self.batches, self.aborted) = (Bytes::new(), Vec::new());
            (self.next_offset, self.stop) = (reader.offset, ReadStop::Limit);
        }
    }

    /// Keeps the batches that start before `end`.
    fn truncate(&mut self, end: Offset) {
        let all = ReadBatches {
            bytes: std::mem::take(&mut self.batches),
            ..ReadBatches::empty(self.next_offset)
        };
        let kept = stream::truncate_batches(all, end);
        (self.batches, self.next_offset) = (kept.bytes, kept.next_offset);
    }

    /// Turns the reference to a nearer replica into an error, for protocols without a field for it.
    ///
    /// # Errors
    /// Returns [`Reason::NotLeader`] with that replica as the leader.
    pub fn or_redirect(self) -> Result<Self, BrokerError> {
        match self.stop {
            ReadStop::Nearer(replica) => Err(nearer_replica_error(replica)),
            _ => Ok(self),
        }
    }

    /// Removes markers and aborted batches, for clients that do not filter. The result can end
    /// earlier than the fetch, and it can be empty although `next_offset` has advanced.
    #[must_use]
    pub fn into_visible(self) -> Self {
        let stored = ReadBatches {
            bytes: self.batches,
            has_transactions: self.has_transactions,
            is_mapped: self.is_mapped,
            ..ReadBatches::empty(self.next_offset)
        };
        let visible = visible_batches(stored, self.aborted);
        Self {
            batches: visible.bytes,
            is_mapped: visible.is_mapped,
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
    /// Returns batches from an offset on, as soon as there are enough bytes, more records follow
    /// them, or the wait time has passed. The topic must have the id, if one is given. See
    /// [`PartitionReader::checked`] for the baseline.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition or the offset is out of range.
    pub async fn fetch(
        &self,
        request: Fetch<'_>,
        topic_id: Option<TopicId>,
        baseline: Option<Baseline>,
        client: &Reader,
    ) -> Result<Fetched, BrokerError> {
        let reader = self.open(&request, topic_id, client)?.checked(baseline);
        let limits = PollLimits {
            min_bytes: request.min_bytes,
            max_bytes: reader.max_bytes,
            max_wait: request.max_wait,
        };
        let fetched = self.poll(&[reader], limits).await.pop();
        let fetched = fetched.filter(|_| !self.node.stop.is_cancelled());
        fetched.unwrap_or_else(|| Err(BrokerError::shutting_down()))
    }

    /// Counts bytes that a client receives.
    fn count(&self, reader: &PartitionReader, took: Duration, bytes: usize) {
        self.metrics.fetched(took, bytes as u64);
        reader.found.topic.traffic.fetched(bytes);
        reader.partition().count_served(bytes as u64);
    }
}

fn nearer_replica_error(replica: NodeAddress) -> BrokerError {
    let message = format!(
        "node {} has a replica in the rack of the client: read there",
        replica.id
    );
    BrokerError {
        leader: Some(replica),
        ..BrokerError::new(Reason::NotLeader, message)
    }
}
