//! Turns the start and the end of a read into offsets.

use futures::future::BoxFuture;
use quipu_model::{
    Baseline, Cursor, GapCause, Isolation, Offset, OffsetGap, OffsetGaps, TimestampMs,
};
use quipu_proto::v1::{
    self, ListOffsetsRequest, ListOffsetsResponse,
    list_offsets_request::{At, Earliest, Latest},
};

use super::{
    Consumer,
    config::{Assignment, ConsumerConfig, EndOffset, StartOffset},
};
use crate::{
    Admin, ListedOffset, OffsetSpec, Result,
    admin::{Freshness, isolation_to_proto},
    cluster::Cluster,
    error::{Error, ErrorReason},
    retry::{Attempt, is_transient, retry},
    rpc,
};

/// The result of [`Admin::partition_end`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionEnd {
    /// The high watermark.
    pub offset: Offset,
    /// The offsets that forced recoveries have skipped.
    pub gaps: OffsetGaps,
}

impl PartitionEnd {
    /// Returns the number of offsets from `position` to the end, without the gaps.
    pub fn lag(&self, position: Offset) -> u64 {
        self.gaps.count(position, self.offset)
    }
}

impl Admin {
    /// Looks up an offset by position or timestamp.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or its leader does not respond.
    pub async fn list_offset(
        &self,
        topic: &str,
        partition: u32,
        at: OffsetSpec,
    ) -> Result<ListedOffset> {
        let isolation = match at {
            OffsetSpec::LastStable => Isolation::ReadCommitted,
            _ => Isolation::ReadUncommitted,
        };
        let mut lookup = Lookup::new(self.cluster(), topic, partition, isolation);
        lookup.freshness = self.freshness;
        let answer = lookup.ask(lookup.request(at)).await?;
        Ok(ListedOffset {
            offset: Offset::new(answer.offset),
            timestamp: answer.timestamp_ms.map(TimestampMs::new),
        })
    }

    /// Returns the end of a partition, with what is needed to count the offsets before it.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or its leader does not respond.
    pub async fn partition_end(&self, topic: &str, partition: u32) -> Result<PartitionEnd> {
        let mut lookup = Lookup::new(self.cluster(), topic, partition, Isolation::ReadUncommitted);
        lookup.freshness = self.freshness;
        lookup.latest().await
    }

    /// Returns whether a partition can have taken a record since `time`. That includes records with
    /// older timestamps, and deleted ones.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or its leader does not respond.
    pub async fn may_be_written_since(
        &self,
        topic: &str,
        partition: u32,
        time: crate::TimestampMs,
    ) -> Result<bool> {
        let lookup = Lookup::new(self.cluster(), topic, partition, Isolation::ReadUncommitted);
        let request = ListOffsetsRequest {
            refuse_deleted: true,
            ..lookup.request(OffsetSpec::Timestamp(time))
        };
        match lookup.ask(request).await {
            Ok(found) => Ok(found.timestamp_ms.max(found.last_append_ms) >= Some(time.get())),
            Err(error) if error.is(ErrorReason::OffsetOutOfRange) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the offset at which a consumer of committed records starts to read. An offset
    /// outside the partition becomes the nearest one inside it.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or its leader does not respond.
    pub async fn resolve_offset(
        &self,
        topic: &str,
        partition: u32,
        start: StartOffset,
    ) -> Result<Offset> {
        let cursor = self.resolve_cursor(topic, partition, start).await?;
        Ok(cursor.offset)
    }

    /// Like [`Admin::resolve_offset`], but returns the cursor of a reader that accepts all that the
    /// partition has lost so far. It has no topic id.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist or its leader does not respond.
    pub fn resolve_cursor<'a>(
        &'a self,
        topic: &'a str,
        partition: u32,
        start: StartOffset,
    ) -> BoxFuture<'a, Result<Cursor>> {
        Box::pin(async move {
            let mut lookup =
                Lookup::new(self.cluster(), topic, partition, Isolation::ReadCommitted);
            lookup.freshness = self.freshness;
            let Some(Cursor { offset, .. }) = start.cursor() else {
                return lookup.start(start, false).await;
            };
            let first = lookup.start(StartOffset::Earliest, false).await?;
            // Even a stale end proves that the offsets below it exist.
            let mut end = lookup.stale().high_watermark().await?;
            if offset > end {
                end = lookup.high_watermark().await?;
            }
            let offset = offset.clamp(first.offset, end.max(first.offset));
            Ok(Cursor { offset, ..first })
        })
    }

    /// Returns the cursor at which a [`Consumer`] with this configuration starts to read. Use it to
    /// read one range in several steps.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::assign`].
    pub async fn start_cursor(
        &self,
        topic: &str,
        partition: u32,
        start: StartOffset,
        config: &ConsumerConfig,
    ) -> Result<Cursor> {
        let lookup = Lookup::of(self.cluster(), topic, partition, config);
        lookup.start_as(start, config).await
    }

    /// Returns the offset before which a [`Consumer`] with this configuration stops.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::assign`].
    pub async fn end_offset(
        &self,
        topic: &str,
        partition: u32,
        end: EndOffset,
        config: &ConsumerConfig,
    ) -> Result<Option<Offset>> {
        let lookup = Lookup::of(self.cluster(), topic, partition, config);
        lookup.end(end, config).await
    }

    /// Checks that a reader can continue at a stored position without missing a record. A consumer
    /// makes the same checks while it reads.
    ///
    /// # Errors
    /// Returns [`OffsetOutOfRange`](ErrorReason::OffsetOutOfRange) if retention, the removal of
    /// tombstones, a forced recovery or a salvage has taken what follows the cursor, and
    /// [`UnknownTopic`](ErrorReason::UnknownTopic) if its topic was deleted.
    pub fn check_cursor<'a>(
        &'a self,
        topic: &'a str,
        partition: u32,
        cursor: Cursor,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let config = ConsumerConfig {
                isolation: Isolation::ReadUncommitted,
                fetch_max_bytes: 1,
                ..ConsumerConfig::default()
            };
            let lookup = Lookup::of(self.cluster(), topic, partition, &config);
            let gaps = lookup.latest().await?.gaps;
            let lost = gaps.first_unaccepted(cursor.offset, cursor.baseline);
            let lost = lost.filter(|_| cursor.offset > Offset::ZERO);
            // The broker reports a gap only to a reader that has reached it.
            let offsets = lost.map(|it| it.start.max(cursor.offset));
            let mut consumer = Consumer::new(self.shared_cluster(), config);
            for offset in [cursor.offset].into_iter().chain(offsets) {
                let start = StartOffset::Cursor(Cursor {
                    offset,
                    not_before: None,
                    ..cursor
                });
                let rest = Assignment::new(topic, partition, start).until(EndOffset::Latest);
                consumer.assign([rest]).await?;
                consumer.next_batch().await.transpose()?;
            }
            Ok(())
        })
    }
}

/// Looks up offsets at the leader of a partition, and follows redirects to a new leader.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    cluster: &'a Cluster,
    topic: &'a str,
    partition: u32,
    /// Determines where the partition ends.
    isolation: Isolation,
    pub(crate) freshness: Freshness,
}

impl<'a> Lookup<'a> {
    pub(crate) fn new(
        cluster: &'a Cluster,
        topic: &'a str,
        partition: u32,
        isolation: Isolation,
    ) -> Self {
        Self {
            cluster,
            topic,
            partition,
            isolation,
            freshness: Freshness::Confirmed,
        }
    }

    pub(super) fn of(
        cluster: &'a Cluster,
        topic: &'a str,
        partition: u32,
        config: &ConsumerConfig,
    ) -> Self {
        let lookup = Self::new(cluster, topic, partition, config.isolation);
        match config.allow_stale {
            true => lookup.stale(),
            false => lookup,
        }
    }

    pub(super) fn stale(self) -> Self {
        let freshness = Freshness::MayBeStale;
        Self { freshness, ..self }
    }

    pub(crate) async fn offset(self, at: OffsetSpec) -> Result<Offset> {
        Ok(Offset::new(self.ask(self.request(at)).await?.offset))
    }

    pub(super) async fn latest(self) -> Result<PartitionEnd> {
        let found = self.ask(self.request(OffsetSpec::Latest)).await?;
        Ok(PartitionEnd {
            offset: Offset::new(found.offset),
            gaps: decode_gaps(&found.gaps),
        })
    }

    pub(crate) async fn high_watermark(self) -> Result<Offset> {
        self.with_open_transactions()
            .offset(OffsetSpec::Latest)
            .await
    }

    /// Like [`Self::start`], for a consumer that selects records by their times.
    pub(super) async fn start_as(
        self,
        start: StartOffset,
        config: &ConsumerConfig,
    ) -> Result<Cursor> {
        let found = self.start(start, !config.skips_losses()).await;
        let mut cursor = found.map_err(|error| error.with_advice(None))?;
        cursor.not_before.take_if(|_| !config.exact_times);
        Ok(cursor)
    }

    /// Returns the place at which reading starts. With `refuses_deleted`, a time fails if records
    /// of its range can be lost.
    pub(crate) async fn start(self, start: StartOffset, refuses_deleted: bool) -> Result<Cursor> {
        let (at, not_before) = match start {
            StartOffset::Offset(offset) => return Ok(Cursor::at(offset)),
            StartOffset::Cursor(cursor) => return Ok(cursor),
            StartOffset::Earliest | StartOffset::FromEnd(_) => (OffsetSpec::Earliest, None),
            StartOffset::Latest => (OffsetSpec::Latest, None),
            StartOffset::Timestamp(time) => (OffsetSpec::Timestamp(time), Some(time)),
        };
        let request = ListOffsetsRequest {
            refuse_deleted: refuses_deleted,
            ..self.request(at)
        };
        let found = self.ask(request).await?;
        let mut offset = Offset::new(found.offset);
        if let StartOffset::FromEnd(count) = start {
            let latest = self.latest().await?;
            offset = offset.max(latest.gaps.before(latest.offset, count));
        }
        let baseline = decode_baseline(found.baseline.unwrap_or_default());
        Ok(Cursor {
            not_before,
            ..Cursor::with_baseline(offset, baseline)
        })
    }

    /// Returns the offset before which reading stops.
    pub(super) async fn end(
        self,
        end: EndOffset,
        config: &ConsumerConfig,
    ) -> Result<Option<Offset>> {
        let lookup = match config.awaits_transactions {
            true => self.with_open_transactions(),
            false => self,
        };
        let time = match end {
            EndOffset::Never => return Ok(None),
            EndOffset::Offset(offset) => return Ok(Some(offset)),
            EndOffset::Latest => return lookup.offset(OffsetSpec::Latest).await.map(Some),
            EndOffset::Timestamp(time) => time,
        };
        if !config.exact_times {
            return lookup.offset(OffsetSpec::Timestamp(time)).await.map(Some);
        }
        // Brokers of release 0.6 ignore the time, so the read goes on to their end.
        let request = ListOffsetsRequest {
            before_timestamp_ms: Some(time.get()),
            ..lookup.request(OffsetSpec::Latest)
        };
        loop {
            let found = lookup.ask(request.clone()).await?;
            if !found.unfinished {
                return Ok(Some(Offset::new(found.offset)));
            }
        }
    }

    /// Refuses a position after the end. It belongs to other records.
    pub(crate) async fn check_not_past_end(self, offset: Offset) -> Result<()> {
        let (topic, partition, end) = (self.topic, self.partition, self.high_watermark().await?);
        match offset <= end {
            true => Ok(()),
            false => Err(Error::refused(
                ErrorReason::OffsetOutOfRange,
                format_args!(
                    "offset {offset} of {topic}/{partition} is past its end {end}: if the topic was created again or restored, correct the stored offset"
                ),
            )),
        }
    }

    fn with_open_transactions(self) -> Self {
        let isolation = Isolation::ReadUncommitted;
        Self { isolation, ..self }
    }

    pub(crate) fn request(self, at: OffsetSpec) -> ListOffsetsRequest {
        ListOffsetsRequest {
            topic: self.topic.to_owned(),
            partition: self.partition,
            at: Some(match at {
                OffsetSpec::Earliest => At::Earliest(Earliest {}),
                OffsetSpec::Latest | OffsetSpec::LastStable => At::Latest(Latest {}),
                OffsetSpec::Timestamp(timestamp) => At::TimestampMs(timestamp.get()),
            }),
            isolation: isolation_to_proto(self.isolation).into(),
            allow_stale: self.freshness == Freshness::MayBeStale,
            ..ListOffsetsRequest::default()
        }
    }

    pub(crate) fn ask(
        self,
        request: ListOffsetsRequest,
    ) -> BoxFuture<'a, Result<ListOffsetsResponse>> {
        Box::pin(async move {
            let (cluster, topic, partition) = (self.cluster, self.topic, self.partition);
            let call = &rpc::log::LIST_OFFSETS.with(&request);
            let look_up = |attempt: Attempt| async move {
                let leader = match attempt.leader() {
                    Some(leader) => leader.into(),
                    None => {
                        let (not_before, number) = (attempt.not_before(), attempt.number);
                        let replica = cluster.read_replica(topic, partition, not_before, number);
                        replica.await?
                    }
                };
                cluster.call_at(&leader, attempt.deadline, call).await
            };
            retry(cluster.request_timeout(), is_transient, look_up).await
        })
    }
}

pub(super) fn encode_baseline(baseline: Baseline) -> v1::Baseline {
    v1::Baseline {
        compacted_before: baseline.compacted_before.get(),
        recovered_before: baseline.recovered_before.get(),
    }
}

pub(super) fn decode_baseline(baseline: v1::Baseline) -> Baseline {
    Baseline {
        compacted_before: Offset::new(baseline.compacted_before),
        recovered_before: Offset::new(baseline.recovered_before),
    }
}

pub(super) fn decode_gaps(gaps: &[v1::OffsetGap]) -> OffsetGaps {
    let decode = |gap: &v1::OffsetGap| OffsetGap {
        start: Offset::new(gap.start),
        end: Offset::new(gap.end),
        at: TimestampMs::new(gap.recovered_at_ms),
        cause: GapCause::from_salvage_mark(gap.salvage_mark),
    };
    gaps.iter().map(decode).collect()
}
