//! Reads a partition on its leader.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::{Baseline, Isolation, Offset, PartitionId, PartitionKey, TimestampMs, TopicId};
use quipu_node::{
    Fetch, LeaderCall, OffsetQuery, PeerChannel, PeerReply, RangeQuery, Reader, decode_baseline,
    encode_baseline,
};
use quipu_proto::peer::v1::{ReadPartition, read_partition::Start, records_call};
use tokio::time::Instant;

use crate::{LEADER_TIMEOUT, Plain, find_topic, peer, until_stop};

const MAX_WAIT: Duration = Duration::from_secs(10);

/// The place at which a read starts.
#[derive(Clone, Copy, Debug)]
pub enum ReadFrom {
    Offset(Offset),
    /// This offset, or the log start offset if that is later.
    NotBefore(Offset),
    /// The first record with this timestamp or a later one, or else the end.
    Time(TimestampMs),
    /// Like `Time`, but fails if deleted records can have such a timestamp.
    WholeTime(TimestampMs),
    Latest,
}

/// A read of one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionRead {
    pub from: ReadFrom,
    /// `None` if a node of release 0.6 has sent the read. Its client could not keep a baseline.
    pub baseline: Option<Baseline>,
    pub isolation: Isolation,
    /// The first batch is returned whatever its size. With 0, the read only checks for losses.
    pub max_bytes: usize,
    /// The maximum time to wait for a record. It is limited to 10 s.
    pub max_wait: Duration,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct ReadBatches {
    /// Complete batches, without markers and aborted records. The first one may start earlier than
    /// `offsets`.
    pub batches: Bytes,
    /// From the offset at which the read started to that for the next read.
    pub offsets: Range<Offset>,
    /// The high watermark. Open transactions can keep a reader from it for a while.
    pub end: Offset,
    /// The baseline for the next read.
    pub baseline: Baseline,
}

/// A read for a leader.
pub(crate) struct Read<'a> {
    plain: &'a Plain,
    request: PartitionRead,
    /// The end of the wait, for all attempts.
    until: Instant,
}

impl<'a> Read<'a> {
    pub(crate) fn new(plain: &'a Plain, request: PartitionRead) -> Self {
        Self {
            plain,
            request,
            until: Instant::now() + request.max_wait.min(MAX_WAIT),
        }
    }

    /// Returns `None` if a later version has sent an unknown start.
    pub(crate) fn decode(plain: &'a Plain, read: &ReadPartition) -> Option<Self> {
        let request = PartitionRead {
            from: match read.start? {
                Start::Offset(offset) => ReadFrom::Offset(Offset::new(offset)),
                Start::NotBefore(offset) => ReadFrom::NotBefore(Offset::new(offset)),
                Start::TimestampMs(time) if read.refuse_deleted => {
                    ReadFrom::WholeTime(TimestampMs::new(time))
                }
                Start::TimestampMs(time) => ReadFrom::Time(TimestampMs::new(time)),
                Start::Latest(_) => ReadFrom::Latest,
            },
            baseline: read.baseline.map(decode_baseline),
            isolation: match read.read_uncommitted {
                true => Isolation::ReadUncommitted,
                false => Isolation::ReadCommitted,
            },
            max_bytes: read.max_bytes as usize,
            max_wait: Duration::from_millis(read.max_wait_ms.into()),
        };
        Some(Self::new(plain, request))
    }

    fn encode(&self) -> ReadPartition {
        ReadPartition {
            start: Some(match self.request.from {
                ReadFrom::Offset(offset) => Start::Offset(offset.get()),
                ReadFrom::NotBefore(offset) => Start::NotBefore(offset.get()),
                ReadFrom::Time(time) | ReadFrom::WholeTime(time) => Start::TimestampMs(time.get()),
                ReadFrom::Latest => Start::Latest(true),
            }),
            baseline: self.request.baseline.map(encode_baseline),
            refuse_deleted: matches!(self.request.from, ReadFrom::WholeTime(_)),
            read_uncommitted: self.request.isolation == Isolation::ReadUncommitted,
            max_bytes: self.request.max_bytes.min(Fetch::MAX_BYTES) as u32,
            max_wait_ms: self.wait().as_millis() as u32,
        }
    }

    fn wait(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    async fn read_here(&self, key: PartitionKey) -> Result<ReadBatches, BrokerError> {
        let Plain { node, fetcher, .. } = self.plain;
        let (isolation, found) = (self.request.isolation, node.find_by_id(key)?);
        let (topic, replica) = (found.topic.topic.name.as_str(), &found.running.partition);
        let list = |query| node.list_offset(topic, key.partition, query, isolation);
        let mut baseline = self.request.baseline;
        let offset = match self.request.from {
            ReadFrom::Offset(offset) => offset,
            ReadFrom::NotBefore(offset) => offset.max(replica.start_offset()),
            ReadFrom::Time(time) => list(OffsetQuery::At(time)).await?.offset,
            ReadFrom::WholeTime(time) => {
                let query = RangeQuery {
                    query: OffsetQuery::At(time),
                    refuses_deleted: true,
                    before: None,
                };
                let start = node.range_bound(topic, key.partition, query, isolation);
                let start = start.await?;
                baseline = Some(start.baseline);
                start.listed.offset
            }
            ReadFrom::Latest => list(OffsetQuery::Latest).await?.offset,
        };
        let fetch = Fetch {
            topic,
            partition: key.partition,
            offset,
            isolation,
            max_bytes: self.request.max_bytes,
            min_bytes: 1,
            max_wait: self.wait(),
            rack: "",
            waits_for_bucket: true,
        };
        // The lag of a polling member needs no record of its reads, because each poll commits.
        let reader = Reader {
            session: 0,
            client_id: "quipu.v1.Records".into(),
        };
        let id = Some(key.topic);
        let fetched = match fetch.max_bytes {
            0 => fetcher.open(&fetch, id, &reader)?.checked(baseline).check(),
            _ => fetcher.fetch(fetch, id, baseline, &reader).await,
        };
        let is_exact = matches!(self.request.from, ReadFrom::Offset(_));
        if fetched.is_err() && !is_exact && offset < replica.start_offset() {
            let message = format!("the start of partition {key} has just moved: retry shortly");
            return Err(BrokerError::new(Reason::NotLeader, message));
        }
        let fetched = fetched?.into_visible();
        Ok(ReadBatches {
            offsets: offset..fetched.next_offset,
            end: fetched.high_watermark,
            baseline: fetched.baseline.unwrap_or_default(),
            batches: fetched.batches,
        })
    }
}

/// Moves the error for an offset out of range into the reply, so that the read is not repeated.
fn settled(
    read: Result<ReadBatches, BrokerError>,
) -> Result<Result<ReadBatches, BrokerError>, BrokerError> {
    match read {
        Err(error) if error.reason != Reason::OffsetOutOfRange => Err(error),
        read => Ok(read),
    }
}

impl LeaderCall for Read<'_> {
    type Reply = Result<ReadBatches, BrokerError>;
    const ATTEMPT_TIMEOUT: Duration = MAX_WAIT.saturating_add(LEADER_TIMEOUT);

    async fn perform(&self, key: PartitionKey) -> Result<Self::Reply, BrokerError> {
        let read = self.read_here(key).await;
        settled(read.map_err(|error| self.plain.node.with_partition_name(key, error)))
    }

    async fn send(&self, key: PartitionKey, channel: PeerChannel) -> PeerReply<Self::Reply> {
        let reply = peer::send(key, records_call::Operation::Read(self.encode()), channel).await?;
        Ok(settled(reply.map(|it| ReadBatches {
            batches: it.batches,
            offsets: Offset::new(it.offset)..Offset::new(it.next_offset),
            end: Offset::new(it.end_offset),
            baseline: decode_baseline(it.baseline.unwrap_or_default()),
        })))
    }
}

impl Plain {
    /// Reads a partition of a topic, which must have the id if one is given.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or has no leader, or if the offset is out
    /// of range.
    pub fn read<'a>(
        &'a self,
        name: &'a str,
        id: Option<TopicId>,
        partition: PartitionId,
        request: PartitionRead,
    ) -> BoxFuture<'a, Result<(Arc<Topic>, ReadBatches), BrokerError>> {
        Box::pin(async move {
            let node = &self.node;
            let topic = find_topic(node, name, id, Some(partition)).await?;
            let on_leader = |request| {
                let read = Read::new(self, request);
                let deadline = read.until + LEADER_TIMEOUT;
                until_stop(node, node.on_leader(topic.key(partition), read, deadline))
            };
            let mut read = on_leader(request).await??;
            // A deposed leader lacks the newest records. A quorum confirms the latest offset.
            let is_confirmed =
                matches!(request.from, ReadFrom::Latest) && request.max_wait.is_zero();
            if read.offsets.end >= read.end && !is_confirmed {
                let latest = PartitionRead {
                    from: ReadFrom::Latest,
                    baseline: None,
                    isolation: Isolation::ReadUncommitted,
                    max_bytes: 1,
                    max_wait: Duration::ZERO,
                };
                read.end = read.end.max(on_leader(latest).await??.offsets.start);
            }
            Ok((topic, read))
        })
    }
}
