//! Converts between the ids of a stream and the offsets of its partition.

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Offset, OffsetGaps, TimestampMs, batch::BatchHeader};
use quipu_node::Decompression;
use quipu_proto::internal::v1::EntryId;
use quipu_replication::Partition;

use crate::id::{IdExt, id_at};

/// The partition of a stream.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) partition: Partition,
    pub(crate) gaps: OffsetGaps,
    pub(crate) decompression: Decompression,
    /// Whether the topic has `LogAppendTime`.
    pub(crate) has_times: bool,
}

/// Returns the first part of the ids of a batch. The timestamps of producers have no order.
pub(crate) fn time_of(header: &BatchHeader) -> u64 {
    match header.timestamp_is_log_append() {
        true => header.max_timestamp.get().max(0) as u64,
        false => 0,
    }
}

/// All entries would seem older than any time.
pub fn no_times_error() -> BrokerError {
    let message = "the ids of this topic have no time, so a time cannot select entries: use an id of the stream, or set message.timestamp.type=LogAppendTime on the topic";
    BrokerError::new(Reason::InvalidRequest, message)
}

impl Log {
    pub(crate) fn start(&self) -> u64 {
        self.partition.start_offset().get()
    }

    /// Returns the offset below which all transactions have ended.
    pub(crate) fn end(&self) -> u64 {
        self.partition.last_stable_offset().get()
    }

    /// Moves an end down past the gaps of the log.
    pub(crate) fn end_of_records(&self, end: u64) -> u64 {
        let count = self.gaps.count(Offset::ZERO, Offset::new(end));
        self.gaps.after(Offset::ZERO, count).get()
    }

    /// Returns the time of the batch that has an offset.
    pub(crate) async fn time_at(&self, offset: u64) -> Result<Option<u64>, BrokerError> {
        if offset < self.start() || offset >= self.partition.high_watermark().borrow().get() {
            return Ok(None);
        }
        let read = self.partition.read(Offset::new(offset), 1).await;
        let read = match read.map_err(BrokerError::from) {
            Err(error) if error.reason == Reason::OffsetOutOfRange => return Ok(None),
            read => read?,
        };
        let header = BatchHeader::parse(&read.bytes).ok();
        Ok(header.map(|it| match it.is_control() && self.has_times {
            // The marker of a transaction can be the last record, and `$` needs an id for it.
            true => it.max_timestamp.get().max(0) as u64,
            false => time_of(&it),
        }))
    }

    /// Returns the time of the last entry below `end` if that is only in the bucket. The list of
    /// objects has the time, so the bucket can be down.
    pub(crate) fn last_evicted_time(&self, end: u64) -> Option<TimestampMs> {
        if end <= self.start() || !self.partition.is_evicted(Offset::new(end - 1)) {
            return None;
        }
        let list = self.partition.tiers().remote;
        let mut times = list.objects().iter().map(|it| it.max_timestamp);
        let last = times.rfind(|it| self.has_times && *it != TimestampMs::NONE);
        Some(last.unwrap_or(TimestampMs::new(0)))
    }

    pub(crate) async fn has(&self, id: EntryId) -> Result<bool, BrokerError> {
        Ok(id.sequence > 0 && self.time_at(id.offset()).await? == Some(id.ms))
    }

    /// Returns the id of the last record below `end`. `trimmed_ms` is its time if it is gone.
    pub(crate) async fn last_id(&self, end: u64, trimmed_ms: u64) -> Result<EntryId, BrokerError> {
        let Some(last) = end.checked_sub(1) else {
            return Ok(EntryId::default());
        };
        Ok(id_at(self.time_at(last).await?.unwrap_or(trimmed_ms), last))
    }

    /// Returns the first offset whose id is not below `id`, or `end`.
    pub(crate) async fn offset_from(&self, id: EntryId, end: u64) -> Result<u64, BrokerError> {
        let start = self.start().min(end);
        if id == EntryId::default() {
            return Ok(start);
        }
        // Most bounds are the id of an entry or follow one, and need no search.
        if self.has(id.predecessor().unwrap_or(id)).await? || self.has(id).await? {
            return Ok(id.offset().clamp(start, end));
        }
        let first = self.first_at(id.ms, end).await?.max(start);
        let last = self.first_at(id.ms.saturating_add(1), end).await?;
        Ok(id.offset().min(last).max(first))
    }

    /// Returns the first offset whose id is above `id`, or `end`.
    pub(crate) async fn offset_after(&self, id: EntryId, end: u64) -> Result<u64, BrokerError> {
        match id.successor() {
            Some(next) => self.offset_from(next, end).await,
            None => Ok(end),
        }
    }

    async fn first_at(&self, ms: u64, end: u64) -> Result<u64, BrokerError> {
        let time = match i64::try_from(ms) {
            Ok(0) => return Ok(0),
            Ok(ms) if self.has_times => TimestampMs::new(ms),
            Ok(1) | Err(_) => return Ok(end),
            Ok(_) => return Err(no_times_error()),
        };
        let found = self.partition.offset_for_timestamp(time).await?;
        Ok(found.map_or(end, |it| it.offset.get().min(end)))
    }
}
