//! Finds the first unread record of a group, on the leader of the partition.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use quipu_model::{
    Isolation, NodeId, Offset, PartitionId, PartitionKey, TimestampMs, TopicId, batch::BatchHeader,
};
use quipu_node::{HiddenBatches, LogEnds, ReadStart, batch_places, read_stored, retention_ratio};
use quipu_proto::peer::v1::{
    Backlog, GroupPosition, MeasureBacklogsRequest, MeasureBacklogsResponse,
};
use quipu_replication::Partition;
use tokio::time::{Instant, timeout_at};

use super::{Sampler, peers};

/// The maximum number of positions in one call. Its messages stay below gRPC's limit of 4 MiB.
pub(super) const MAX_POSITIONS: usize = 10_000;
/// The time after which a request reads no more timestamps. The next request continues, because it
/// contains the timestamps that are known by then.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// The size of a read. Only the headers of its batches are used.
const READ_BYTES: usize = 4 << 10;

pub(super) async fn measure_on(
    sampler: &Sampler,
    leader: NodeId,
    request: MeasureBacklogsRequest,
) -> MeasureBacklogsResponse {
    if leader == sampler.node.id {
        return measure_here(sampler, request).await;
    }
    let asking = peers::ask(sampler, leader, |mut client| async move {
        client.measure_backlogs(request).await
    });
    asking.await
}

pub(super) async fn measure_here(
    sampler: &Sampler,
    request: MeasureBacklogsRequest,
) -> MeasureBacklogsResponse {
    let (topics, now) = (sampler.node.table.snapshot(), sampler.node.now());
    let mut headers = Headers {
        deadline: Instant::now() + READ_TIMEOUT,
        known: BTreeMap::new(),
    };
    let (mut backlogs, mut advanced) =
        (HashMap::with_capacity(request.positions.len()), Vec::new());
    for (index, position) in (0..).zip(&request.positions) {
        tokio::task::coop::consume_budget().await;
        let id = <[u8; 16]>::try_from(&position.topic_id[..]).map(TopicId::from_bytes);
        let Some(entry) = id.ok().and_then(|id| topics.get(id)) else {
            continue;
        };
        let running = entry.find(PartitionId::new(position.partition));
        let Some(running) = running.ok().filter(|it| it.is_serving_leader()) else {
            continue;
        };
        let start = position.reader.as_ref().and_then(|reader| {
            let max_age = Duration::from_millis(reader.max_age_ms);
            let partition = running.partition.key().partition;
            entry
                .read_starts
                .find(partition, &reader.client_id, max_age)
        });
        let offset = match start {
            Some(ReadStart::Known(offset) | ReadStart::Likely(offset)) => offset,
            Some(ReadStart::Ambiguous) => continue,
            None => Offset::new(position.offset),
        };
        let mut backlog = measure(&running.partition, offset, position, &mut headers).await;
        if position.has_advanced && offset.get() > backlog.log_start_offset {
            advanced.push((index, running.partition.clone(), offset));
        }
        backlog.reader_start = matches!(start, Some(ReadStart::Known(_))).then_some(offset.get());
        backlog.retention_ratio = retention_ratio(
            &entry.topic.config,
            &running.partition,
            Offset::new(backlog.offset),
            backlog
                .timestamp_ms
                .map(|it| now.since(TimestampMs::new(it))),
        );
        backlog.provisional |= entry.topic.config.cleanup.compact;
        backlogs.insert(index, backlog);
    }
    // Only a histogram needs these timestamps, so they get the time that is left.
    for (index, partition, offset) in advanced {
        tokio::task::coop::consume_budget().await;
        let mut previous = Offset::new(offset.get() - 1);
        let ends = LogEnds::of(&partition);
        let header = headers.next(&partition, &mut previous, ends).await;
        if let (Some(header), Some(backlog)) = (header, backlogs.get_mut(&index)) {
            backlog.previous_timestamp_ms =
                known(header.max_timestamp).filter(|_| previous < offset);
        }
    }
    MeasureBacklogsResponse { backlogs }
}

async fn measure(
    partition: &Partition,
    offset: Offset,
    position: &GroupPosition,
    headers: &mut Headers,
) -> Backlog {
    let (log_start, ends) = (partition.start_offset(), LogEnds::of(partition));
    let mut unread = offset.max(log_start).min(ends.high_watermark);
    let mut timestamp_ms = position.timestamp_ms.filter(|_| unread == offset);
    let mut timestamp_unread = false;
    if timestamp_ms.is_none() {
        let header = headers.next(partition, &mut unread, ends).await;
        timestamp_unread = header.is_none() && unread < ends.high_watermark;
        timestamp_ms = header.and_then(|it| match it.timestamp_is_log_append() {
            true => known(it.max_timestamp),
            false => known(it.base_timestamp.min(it.max_timestamp)),
        });
    }
    Backlog {
        log_start_offset: log_start.get(),
        high_watermark: ends.high_watermark.get(),
        offset: unread.get(),
        timestamp_ms,
        timestamp_unread,
        previous_timestamp_ms: None,
        retention_ratio: 0.0,
        reader_start: None,
        size_bytes: Some(partition.size_bytes()),
        provisional: unread >= ends.last_stable_offset,
    }
}

fn known(timestamp: TimestampMs) -> Option<i64> {
    (timestamp != TimestampMs::NONE).then(|| timestamp.get())
}

/// Reads the headers of batches for one request.
struct Headers {
    deadline: Instant,
    /// The visible batches so far, by their ends. Many groups are at the same places.
    known: BTreeMap<(PartitionKey, Offset), BatchHeader>,
}

impl Headers {
    /// Advances `from` to the next record, and returns the header of its batch. Markers and aborted
    /// records do not count, because a consumer may never commit them. Returns `None` at the end of
    /// the partition, at the deadline, and if the log cannot be read.
    async fn next(
        &mut self,
        partition: &Partition,
        from: &mut Offset,
        ends: LogEnds,
    ) -> Option<BatchHeader> {
        let key = partition.key();
        if let Some(((of, _), header)) = self.known.range((key, from.plus(1))..).next()
            && *of == key
            && header.base_offset <= *from
        {
            return Some(*header);
        }
        while *from < ends.high_watermark && Instant::now() < self.deadline {
            let isolation = match *from < ends.last_stable_offset {
                true => Isolation::ReadCommitted,
                false => Isolation::ReadUncommitted,
            };
            let reading = read_stored(partition, *from, READ_BYTES, isolation, ends);
            let (read, aborted) = timeout_at(self.deadline, reading).await.ok()?.ok()?;
            let hidden = HiddenBatches::new(aborted);
            let mut headers = batch_places(&read.bytes).map(|(header, _)| header);
            if let Some(header) = headers.find(|it| !hidden.contains(it)) {
                *from = header.base_offset.max(*from);
                self.known.insert((key, header.next_offset()), header);
                return Some(header);
            }
            if read.next_offset <= *from {
                break;
            }
            *from = read.next_offset;
        }
        None
    }
}
