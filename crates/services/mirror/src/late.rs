//! Appends the records that the source has taken after a promotion, each once.
//!
//! The metadata gets a range of the source and a new producer id before anything is written. That
//! producer writes only this range, and each record names its offset in the source. Any later
//! leader therefore finds the progress in the log, and the log refuses a second writer's batches.

mod committed;

use std::time::Duration;

use quipu_metadata::{BrokerError, Reason, Topic};
use quipu_model::{
    Holder, Isolation, Offset, PartitionId, PartitionKey, ProducerEpoch, ProducerId, RecordBatch,
    Sequence, TimestampMs,
    batch::{BatchBuilder, Compression, Record, RecordHeader},
    headers::{LATE_RECORD, RETURNED_RECORD},
};
use quipu_node::{Payload, Records};
use quipu_proto::{
    internal::v1::{LateFetch, MirroredPartition, mirror_failure::Cause},
    peer::v1::{LateProgress, alter_mirror::Step},
    v1::{FetchLateRecordsRequest, FetchLateRecordsResponse},
};
use quipu_replication::Partition;
use tokio::time::{Instant, timeout_at};

use self::committed::committed_batches;
use crate::{
    cursor::whole_batches,
    host::{Host, Known, id_bytes, invalid},
    source::{Bound, Fetch, FetchFrom, Source, SourceLeader, SourcePartition},
};

const MAX_FETCH_BYTES: usize = 4 << 20;
const MAX_BATCH_BYTES: usize = 512 << 10;
/// A request then returns, and its client sends the next one.
const WORK_TIME: Duration = Duration::from_secs(12);

/// Returns the first offset of the source that a promoted partition lacks.
pub(crate) fn first_unfetched(partition: &MirroredPartition) -> Option<u64> {
    let end = partition.last.as_ref()?.end_offset;
    Some(partition.late.map_or(end, |it| it.from))
}

/// Returns the number of late offsets that are known, and not fetched.
pub(crate) fn unfetched(partition: &MirroredPartition) -> u64 {
    let last = partition.last.as_ref();
    let known = last.map_or(0, |it| it.end_offset.saturating_add(it.late_records));
    known.saturating_sub(first_unfetched(partition).unwrap_or(0))
}

/// One request on the leader of a partition.
struct Transfer<'a> {
    host: &'a Host,
    mirror: &'a Known,
    topic: &'a Topic,
    key: PartitionKey,
    partition: &'a Partition,
    source: &'a dyn Source,
    original: SourcePartition,
    leader: SourceLeader,
    replaces_values: bool,
}

/// The next offset of the source, and the sequence number of its record here.
type Position = (Offset, Sequence);

pub(crate) async fn fetch(
    host: &Host,
    request: &FetchLateRecordsRequest,
) -> Result<FetchLateRecordsResponse, BrokerError> {
    host.catch_up().await?;
    let (mirror, number) = (
        host.mirror(&request.name)?,
        PartitionId::new(request.partition),
    );
    let found = host.node.find(&request.topic, number)?;
    let (topic, source) = (&found.topic.topic, host.open(&mirror, "")?);
    let catalog = mirror.catalog(&*source).await?;
    let listed = catalog.topics.iter().find(|it| *it.name == *request.topic);
    let listed = listed.ok_or_else(|| {
        invalid(format!(
            "the source has deleted topic {}, or hides it: give the user its rights, or select the other topics with --topic",
            topic.name
        ))
    })?;
    if !listed.is_original_of(topic) {
        return Err(invalid(format!(
            "the source has deleted and recreated topic {}: copy its records with a consumer",
            topic.name
        )));
    }
    let leader = listed.leader(number).ok_or_else(|| {
        invalid(format!(
            "partition {number} of {} has no leader at the source: try again",
            topic.name
        ))
    })?;
    let transfer = Transfer {
        host,
        mirror: &mirror,
        topic,
        key: topic.key(number),
        partition: &found.running.partition,
        source: &*source,
        original: SourcePartition::of(topic, number),
        leader,
        replaces_values: request.replaces_values,
    };
    Ok(FetchLateRecordsResponse {
        source_partitions: listed.leaders.len() as u32,
        ..transfer.run().await?
    })
}

impl Transfer<'_> {
    async fn run(&self) -> Result<FetchLateRecordsResponse, BrokerError> {
        let (mut response, deadline) = (
            FetchLateRecordsResponse::default(),
            Instant::now() + WORK_TIME,
        );
        let (stored, from) = self.stored()?;
        let mut reached = from;
        let unfinished = stored.late.filter(|it| it.from < it.until);
        let range = match unfinished {
            Some(range) => {
                self.check_replacement(range.from, range.until)?;
                Some(range)
            }
            None => self.begin(&stored, from).await?,
        };
        if let Some(range) = range {
            // Another request can have stored its own range first.
            if self.stored()?.0.late != Some(range)
                || !self.copy(range, deadline, &mut response).await?
            {
                return Ok(response);
            }
            reached = range.until;
            self.store(
                Some(range),
                LateFetch {
                    from: reached,
                    ..range
                },
            )
            .await?;
        }
        response.newer_records = self.bound(Bound::End).await?.get().saturating_sub(reached);
        response.is_done = true;
        Ok(response)
    }

    /// Also returns the first offset that the partition lacks.
    fn stored(&self) -> Result<(MirroredPartition, u64), BrokerError> {
        let (image, name) = (self.host.node.metadata.image(), &self.mirror.spec.name);
        let mirrored = image
            .topic_by_id(self.key.topic)
            .and_then(|it| it.mirrored());
        let mirrored = mirrored.filter(|it| it.mirror == *name);
        let stored = mirrored.and_then(|it| it.partitions.get(&self.key.partition.get()));
        let found = stored.and_then(|it| Some((it.clone(), first_unfetched(it)?)));
        found.ok_or_else(|| {
            invalid(format!(
                "mirror {name:?} has not promoted partition {} of {}: see `quipu mirror status {name}`",
                self.key.partition, self.topic.name
            ))
        })
    }

    async fn bound(&self, bound: Bound) -> Result<Offset, BrokerError> {
        let mut found = self
            .source
            .offsets(std::slice::from_ref(&self.original), bound)
            .await?;
        Ok(found
            .pop()
            .ok_or_else(|| invalid("the source has not named an offset: try again"))??)
    }

    /// No comparison of keys could show that the late records replace nothing: producers go on
    /// writing, and compaction removes their tombstones.
    fn check_replacement(&self, from: u64, until: u64) -> Result<(), BrokerError> {
        if self.replaces_values || !self.topic.config.cleanup.compact {
            return Ok(());
        }
        let message = format!(
            "topic {} is compacted, so late records would replace the newer values of their keys: read the offsets {from} to {} of partition {} at the source, and send the records that still apply. Or accept the replacement with --replace",
            self.topic.name,
            until - 1,
            self.key.partition
        );
        Err(BrokerError::new(Reason::ConfirmationRequired, message))
    }

    /// Stores the range of the late records, if there are any.
    async fn begin(
        &self,
        stored: &MirroredPartition,
        from: u64,
    ) -> Result<Option<LateFetch>, BrokerError> {
        let is_other_history = |it: Cause| matches!(it, Cause::Truncated | Cause::Diverged);
        if stored
            .failure
            .as_ref()
            .is_some_and(|it| is_other_history(it.cause()))
        {
            return Err(invalid(format!(
                "the source has truncated partition {} of {}, so its offsets no longer fit: copy its records with a consumer",
                self.key.partition, self.topic.name
            )));
        }
        let until = self.bound(Bound::Stable).await?.get();
        if until <= from {
            return Ok(None);
        }
        self.check_replacement(from, until)?;
        let range = LateFetch {
            from,
            until,
            producer_id: self.host.node.controller()?.next_producer_id().await?.get(),
            began_ms: self.host.node.now().get(),
        };
        self.store(stored.late, range).await.map(|()| Some(range))
    }

    async fn store(&self, before: Option<LateFetch>, after: LateFetch) -> Result<(), BrokerError> {
        let progress = LateProgress {
            topic_id: id_bytes(self.key.topic),
            partition: self.key.partition.get(),
            before,
            after: Some(after),
        };
        self.host
            .alter(self.mirror, Step::Late(progress), None)
            .await
    }

    /// Returns whether the log has the whole range.
    async fn copy(
        &self,
        range: LateFetch,
        deadline: Instant,
        response: &mut FetchLateRecordsResponse,
    ) -> Result<bool, BrokerError> {
        let (mut position, until) = (self.position(range).await?, Offset::new(range.until));
        position.0 = position.0.max(Offset::new(range.from));
        let start = self.bound(Bound::Start).await?.min(until);
        response.deleted_records = start.get().saturating_sub(position.0.get());
        position.0 = position.0.max(start);
        let max_bytes = MAX_FETCH_BYTES.min(self.host.memory.total() / 4);
        let (_memory, mut fetcher) = (
            self.host.reserve(max_bytes).await,
            self.source.fetcher(self.leader.broker),
        );
        while position.0 < until {
            let fetch = Fetch {
                partitions: vec![FetchFrom {
                    partition: self.original.clone(),
                    offset: position.0,
                    leader_epoch: self.leader.epoch,
                }],
                max_bytes,
                max_partition_bytes: max_bytes,
                max_wait: Duration::from_secs(1),
                isolation: Isolation::ReadCommitted,
            };
            let Ok(answer) = timeout_at(deadline, fetcher.fetch(&fetch)).await else {
                // The log shows no progress in a long run of aborted or returned records.
                if response.records == 0 && position.0.get() > range.from {
                    self.store(
                        Some(range),
                        LateFetch {
                            from: position.0.get(),
                            ..range
                        },
                    )
                    .await?;
                }
                return Ok(false);
            };
            let Some(fetched) = answer?.pop() else {
                continue;
            };
            let (batches, next) = committed_batches(fetched.result?).map_err(invalid)?;
            response.records += self.append(range, &batches, &mut position).await?;
            position.0 = position.0.max(next);
        }
        Ok(true)
    }

    /// Finds where an earlier request has ended.
    async fn position(&self, range: LateFetch) -> Result<Position, BrokerError> {
        let (partition, id) = (self.partition, ProducerId::new(range.producer_id));
        partition.settled_end(partition.leader().1).await?;
        let unknown = || {
            invalid(format!(
                "an interrupted fetch into partition {} of {} is too old to continue: compare the offsets {} to {} of the source with the headers {LATE_RECORD} here, and send the missing records again",
                self.key.partition, self.topic.name, range.from, range.until
            ))
        };
        let entry = partition.producers().into_iter().find(|it| it.0 == id);
        let Some(last) = entry.and_then(|mut it| it.1.batches.pop()) else {
            let age = self.host.node.now().since(TimestampMs::new(range.began_ms));
            return match age < Duration::from_millis(self.topic.config.producer_expiry_ms) {
                true => Ok((Offset::new(range.from), Sequence::new(0))),
                false => Err(unknown()),
            };
        };
        // Compaction and retention can remove the last record, and the proof with it.
        let last_offset = last
            .base_offset
            .plus(u64::from(last.last.get().abs_diff(last.first.get())));
        if last_offset < partition.start_offset() {
            return Err(unknown());
        }
        let batch = whole_batches(partition.read(last_offset, 1).await?.bytes).next();
        let record = batch.and_then(|it| it.ok()?.records().ok()?.last()?.ok());
        let header = record
            .filter(|it| it.offset == last_offset)
            .and_then(|mut it| it.headers.pop());
        let place = header.and_then(|it| String::from_utf8(it.value?.to_vec()).ok());
        let offset = place.and_then(|it| it.rsplit_once('/')?.1.parse().ok());
        Ok((
            Offset::new(offset.ok_or_else(unknown)?).plus(1),
            last.last.plus(1),
        ))
    }

    /// Appends the records of the range from the position on, and returns their number.
    async fn append(
        &self,
        range: LateFetch,
        batches: &[RecordBatch],
        position: &mut Position,
    ) -> Result<u64, BrokerError> {
        let wanted = position.0..Offset::new(range.until);
        let own = format!("{}/{}/", self.topic.name, self.key.partition);
        let (mut waiting, mut bytes, mut count) = (Vec::new(), 0, 0);
        let decompression = &self.host.node.decompression;
        for batch in batches {
            let mut records = batch.clone().into_pieces(MAX_FETCH_BYTES);
            loop {
                decompression.load(&Holder::Mirrors, &mut records).await?;
                let Some(record) = records.next() else { break };
                let mut record = record?;
                if !wanted.contains(&record.offset) || has_returned(&record, &own) {
                    continue;
                }
                let place = format!("{own}{}", record.offset);
                record.headers.push(RecordHeader {
                    key: LATE_RECORD.into(),
                    value: Some(place.into()),
                });
                if bytes + record.size() > MAX_BATCH_BYTES {
                    count += self
                        .write(range, std::mem::take(&mut waiting), position)
                        .await?;
                    bytes = 0;
                }
                bytes += record.size();
                waiting.push(record);
            }
        }
        Ok(count + self.write(range, waiting, position).await?)
    }

    async fn write(
        &self,
        range: LateFetch,
        records: Vec<Record>,
        (_, sequence): &mut Position,
    ) -> Result<u64, BrokerError> {
        if records.is_empty() {
            return Ok(0);
        }
        let mut batch = BatchBuilder::with_capacity(Compression::None, records.size());
        records.append_to(&mut batch, self.host.node.now());
        batch.set_producer(
            ProducerId::new(range.producer_id),
            ProducerEpoch::new(0),
            *sequence,
        );
        let (queues, payload) = (&self.host.parts.queues, Payload::Forwarded(batch.build()?));
        let appended = queues
            .appender
            .append_to(self.key, payload, &**queues)
            .await?;
        *sequence = sequence.plus(records.count());
        Ok(if appended.duplicate {
            0
        } else {
            records.len() as u64
        })
    }
}

/// The way back to Kafka has copied the record from this partition, whose places start with `own`.
fn has_returned(record: &Record, own: &str) -> bool {
    record.headers.iter().any(|it| {
        it.key == RETURNED_RECORD
            && it
                .value
                .as_ref()
                .is_some_and(|it| it.starts_with(own.as_bytes()))
    })
}
