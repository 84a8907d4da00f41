//! Looks up offsets by position, time or leader epoch.

use std::sync::Arc;

use quipu_metadata::{BrokerError, Reason, Topic, internal_topic_error};
use quipu_model::{
    Baseline, Isolation, LeaderEpoch, Offset, OffsetGaps, PartitionId, PartitionKey, TimestampMs,
};

use super::Node;
use crate::{earlier_losses, isolation::LogEnds};

/// The offset to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The log start offset.
    Earliest,
    /// The first offset on the disk of the leader.
    EarliestLocal,
    /// The first offset that is not in the bucket, or 0 if nothing is uploaded.
    UploadedEnd,
    /// The last stable offset, or the high watermark with [`Isolation::ReadUncommitted`].
    Latest,
    /// The offset of the first record with this timestamp or a later one.
    At(TimestampMs),
    /// The offset of the first record with the greatest timestamp.
    MaxTimestamp,
    /// Like `At`, or like `Latest` without a timestamp, for the place where a read stops. While the
    /// quorum is lost, the result can be too low.
    ReadEnd(Option<TimestampMs>),
}

/// One end of a range that a reader wants completely.
#[derive(Clone, Copy, Debug)]
pub struct RangeQuery {
    pub query: OffsetQuery,
    /// For a query with a time: fail if deleted records can be in the range that starts there.
    pub refuses_deleted: bool,
    /// Move the result back to an offset from which on no record is older than this time.
    pub before: Option<TimestampMs>,
}

/// The result of a [`RangeQuery`].
#[derive(Clone, Debug)]
pub struct RangeBound {
    pub listed: ListedOffset,
    /// The baseline of a reader that starts there.
    pub baseline: Baseline,
    pub gaps: OffsetGaps,
    pub last_append: Option<TimestampMs>,
    /// Whether another lookup can find an earlier offset for `before`.
    pub is_unfinished: bool,
}

/// The end offset of a leader epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The newest epoch that is not newer than the requested one.
    pub epoch: LeaderEpoch,
    /// The first offset of a later epoch, or the high watermark if there is no later epoch.
    pub end: Offset,
}

/// The result of an offset lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedOffset {
    pub offset: Offset,
    /// The timestamp of the record, if the lookup found a record.
    pub timestamp: Option<TimestampMs>,
}

impl Node {
    /// Permanently deletes the records before an offset on all replicas. `None` deletes all
    /// committed records. Returns the new log start offset, which may be greater than `before`.
    ///
    /// # Errors
    /// Returns an error if this node does not lead the partition, or if the offset is past the high
    /// watermark. Also returns the error of `check`, which gets the offset.
    pub async fn delete_records<F: Future<Output = Result<(), BrokerError>>>(
        &self,
        topic: &str,
        partition: PartitionId,
        before: Option<Offset>,
        check: impl FnOnce(Arc<Topic>, PartitionKey, Offset) -> F,
    ) -> Result<Offset, BrokerError> {
        let found = self.find(topic, partition)?;
        let topic = &found.topic.topic;
        if topic.name.is_internal() {
            return Err(internal_topic_error(&topic.name));
        }
        let partition = &found.running.partition;
        if let Some(error) = self.redirect_error(partition) {
            return Err(error);
        }
        let end = self.confirmed_end(partition).await?;
        let before = before.unwrap_or(end);
        if before > end {
            return Err(BrokerError::new(
                Reason::OffsetOutOfRange,
                format!(
                    "offset {before} is out of range: partition {} of {} holds offsets {} to {end}",
                    partition.key().partition,
                    topic.name,
                    partition.start_offset()
                ),
            ));
        }
        check(Arc::clone(topic), partition.key(), before).await?;
        let deleting = partition.delete_before(before);
        deleting
            .await
            .map_err(|error| self.append_error(partition.key(), error))
    }

    /// Looks up an offset. If no record has the requested timestamp or a later one, returns the
    /// latest offset.
    ///
    /// # Errors
    /// Returns an error if this node does not serve the partition, or if the answer depends on the
    /// end of the log and no quorum confirms it.
    pub async fn list_offset(
        &self,
        topic: &str,
        partition: PartitionId,
        query: OffsetQuery,
        isolation: Isolation,
    ) -> Result<ListedOffset, BrokerError> {
        let found = self.find(topic, partition)?;
        let partition = &found.running.partition;
        let doubt = match query {
            // Only committed deletions move the start, so no replica skips a retained record.
            OffsetQuery::Earliest => self.redirect_error(partition),
            _ => self.confirmed_end(partition).await.err(),
        };
        let error_at_end = match (doubt, query) {
            (None, _) => None,
            (_, OffsetQuery::ReadEnd(_)) if self.is_last_resort(partition) => None,
            // The first match among the committed records is the same in any longer log.
            (doubt, OffsetQuery::At(_)) if self.is_last_resort(partition) => doubt,
            (Some(error), _) => return Err(error),
        };
        let bare = |offset| ListedOffset {
            offset,
            timestamp: None,
        };
        let latest = LogEnds::of(partition).readable(isolation);
        let record = match query {
            OffsetQuery::Earliest => return Ok(bare(partition.start_offset())),
            OffsetQuery::Latest | OffsetQuery::ReadEnd(None) => return Ok(bare(latest)),
            OffsetQuery::EarliestLocal => return Ok(bare(partition.tiers().local_start)),
            OffsetQuery::UploadedEnd => {
                let list = partition.tiers().remote;
                return Ok(bare(
                    list.objects().last().map_or(Offset::ZERO, |it| it.next),
                ));
            }
            OffsetQuery::At(timestamp) | OffsetQuery::ReadEnd(Some(timestamp)) => {
                partition.offset_for_timestamp(timestamp).await
            }
            OffsetQuery::MaxTimestamp => partition.offset_of_max_timestamp().await,
        };
        let record =
            record.map_err(|error| self.with_partition_name(partition.key(), error.into()))?;
        // The search also finds records that were committed while it ran.
        let end = LogEnds::of(partition).readable(isolation);
        let record = record.filter(|record| record.offset < end);
        if let (None, Some(error)) = (&record, error_at_end) {
            return Err(error);
        }
        Ok(record.map_or(bare(latest), |record| ListedOffset {
            offset: record.offset,
            timestamp: Some(record.timestamp),
        }))
    }

    /// Like [`Self::list_offset`], for the start or the end of a read.
    ///
    /// # Errors
    /// Also returns an error if the query refuses a range that lacks records.
    pub async fn range_bound(
        &self,
        topic: &str,
        partition: PartitionId,
        range: RangeQuery,
        isolation: Isolation,
    ) -> Result<RangeBound, BrokerError> {
        let found = self.find(topic, partition)?;
        let replica = &found.running.partition;
        let named = |error| self.with_partition_name(replica.key(), error);
        let listing = self.list_offset(topic, partition, range.query, isolation);
        let mut bound = RangeBound {
            listed: listing.await?,
            baseline: earlier_losses::present_baseline(replica),
            gaps: replica.gaps(),
            last_append: replica.last_append(),
            is_unfinished: false,
        };
        if let OffsetQuery::At(time) | OffsetQuery::ReadEnd(Some(time)) = range.query
            && range.refuses_deleted
        {
            earlier_losses::check_time(replica, time)
                .await
                .map_err(named)?;
        }
        if let Some(time) = range.before {
            let end = replica.end_before_time(time, bound.listed.offset).await;
            match end.map_err(|error| named(error.into()))? {
                Some(end) => bound.listed.offset = end,
                None => bound.is_unfinished = true,
            }
        }
        Ok(bound)
    }

    /// Looks up the end of a leader epoch. Returns `None` if the epoch is newer than all known
    /// epochs.
    ///
    /// # Errors
    /// Returns an error unless a quorum confirms that this node leads the partition.
    pub async fn end_offset_for_epoch(
        &self,
        topic: &str,
        partition: PartitionId,
        epoch: LeaderEpoch,
    ) -> Result<Option<EpochEnd>, BrokerError> {
        let found = self.find(topic, partition)?;
        let partition = &found.running.partition;
        self.confirmed_end(partition).await?;
        let end = partition.end_offset_for_epoch(epoch).await;
        let end = end.map_err(|error| self.with_partition_name(partition.key(), error.into()))?;
        Ok(end.map(|found| EpochEnd {
            epoch: found.term.leader_epoch(),
            end: found.end,
        }))
    }
}
