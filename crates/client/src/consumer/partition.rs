//! The position of a consumer in one partition, and the batches that wait there.

use std::{collections::VecDeque, ops::Range, sync::Arc, task::Poll};

use parking_lot::Mutex;
use quipu_model::{Cursor, Offset, RecordBatch, TimestampMs, batch::Record as StoredRecord};

use super::{
    buffer::Space,
    fetch_task::FetchTask,
    fetcher::{FetchEvent, Observed, UncheckedBatch},
    progress::Reading,
    topic_ids::SharedTopicId,
};
use crate::{Result, error::Error};

/// The maximum number of records for which memory is allocated before they are decoded.
const MAX_PREALLOCATED_RECORDS: usize = 4096;

#[derive(Debug)]
pub(super) struct AssignedPartition {
    pub(super) topic: Arc<str>,
    /// The topic to which the position belongs. In a group, the assignment names it.
    pub(super) topic_id: SharedTopicId,
    pub(super) partition: u32,
    /// The offset of the next record to return.
    pub(super) position: Offset,
    pub(super) end: Option<Offset>,
    /// The bounds of the timestamps of the records to return.
    pub(super) not_before: Option<TimestampMs>,
    pub(super) before: Option<TimestampMs>,
    pub(super) paused: bool,
    /// The error that has stopped the partition.
    failure: Option<Error>,
    /// `None` while paused, and after the end is reached.
    pub(super) fetch_task: Option<FetchTask>,
    pub(super) batches: VecDeque<UncheckedBatch>,
    /// The space of the message from which the batches come.
    space: Option<Space>,
    /// The offset after the last message from the fetcher.
    fetched_to: Offset,
    /// The latest offsets that the position passed without a record. A reset can move it backwards.
    pub(super) skipped: Option<Range<Offset>>,
    pub(super) observed: Arc<Mutex<Observed>>,
}

impl AssignedPartition {
    pub(super) fn new(
        topic: Arc<str>,
        topic_id: SharedTopicId,
        partition: u32,
        start: Cursor,
    ) -> Self {
        let observed = Observed {
            baseline: start.baseline,
            ..Observed::default()
        };
        Self {
            topic,
            topic_id,
            partition,
            position: start.offset,
            end: None,
            not_before: start.not_before,
            before: None,
            paused: false,
            failure: None,
            fetch_task: None,
            batches: VecDeque::new(),
            space: None,
            fetched_to: start.offset,
            skipped: None,
            observed: Arc::new(observed.into()),
        }
    }

    /// Stops the fetcher, and continues at a cursor. See [`Observed::wants_oldest`].
    pub(super) fn move_to(&mut self, start: Cursor, wants_oldest: bool) {
        (self.position, self.not_before) = (start.offset, start.not_before);
        self.stop_fetching();
        // The old fetcher can still run for a moment.
        let observed = Observed {
            baseline: start.baseline,
            wants_oldest,
            ..self.observed.lock().clone()
        };
        self.observed = Arc::new(observed.into());
    }

    pub(super) fn cursor(&self) -> Cursor {
        Cursor {
            offset: self.position,
            topic_id: self.topic_id.get().copied(),
            baseline: self.observed.lock().baseline,
            not_before: self.not_before,
        }
    }

    /// Returns the position, or `None` if the partition has reached the end of its range.
    pub(super) fn reached(&self) -> Result<Option<Offset>> {
        let position = (!self.is_at_end()).then_some(self.position);
        self.failure.clone().map_or(Ok(position), Err)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|end| self.position >= end)
    }

    pub(super) fn name(&self) -> (Arc<str>, u32) {
        (Arc::clone(&self.topic), self.partition)
    }

    pub(super) fn reading(&self) -> Reading {
        Reading {
            topic: Arc::clone(&self.topic),
            partition: self.partition,
            position: self.position,
            end: self.end,
            observed: Arc::clone(&self.observed),
        }
    }

    /// Stops the fetcher and discards what it has fetched.
    pub(super) fn stop_fetching(&mut self) {
        (self.fetch_task, self.failure) = (None, None);
        self.batches.clear();
        self.space = None;
        self.fetched_to = self.position;
    }

    /// Moves the position past markers and aborted records, up to the next batch. The consumer must
    /// have returned all records of the previous one.
    pub(super) fn finish_batch(&mut self) {
        let next = self
            .batches
            .front()
            .map_or(self.fetched_to, |batch| batch.base_offset);
        let next = self.end.map_or(next, |end| next.min(end));
        self.position = self.position.max(next);
    }

    /// Returns the records of the next batch, or `Ready(None)` at the end. While the partition is
    /// paused, this is always `Pending`.
    pub(super) fn poll_records(&mut self) -> Poll<Option<Result<Vec<StoredRecord>>>> {
        if self.paused {
            return Poll::Pending;
        }
        loop {
            while let Some(batch) = self.batches.pop_front() {
                self.space.take_if(|_| self.batches.is_empty());
                match self.records(batch) {
                    // Compaction removed the records, or they are outside of the range.
                    Ok(records) if records.is_empty() => {}
                    Ok(records) => return Poll::Ready(Some(Ok(records))),
                    Err(error) => {
                        self.stop_fetching();
                        self.failure = Some(error.clone());
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
            self.space = None;
            let before = self.position;
            self.finish_batch();
            self.note_skipped(before);
            let Some(fetch_task) = &mut self.fetch_task else {
                return Poll::Ready(None);
            };
            match std::task::ready!(fetch_task.poll_message()) {
                Some(Ok(FetchEvent::Batches(batches, next, space))) => {
                    self.space = Some(space);
                    self.batches.extend(batches);
                    self.fetched_to = next;
                }
                Some(Ok(FetchEvent::PositionReset(position))) => {
                    let before = std::mem::replace(&mut self.position, position);
                    self.fetched_to = position;
                    self.note_skipped(before);
                }
                Some(Err(error)) => {
                    self.fetch_task = None;
                    self.failure = Some(error.clone());
                    return Poll::Ready(Some(Err(error)));
                }
                None => self.fetch_task = None,
            }
        }
    }

    /// Notes that the position has left `before` without a record, so that a group commits it.
    fn note_skipped(&mut self, before: Offset) {
        if self.position != before {
            let start = self.skipped.take().map_or(before, |skipped| skipped.start);
            self.skipped = Some(start..self.position);
        }
    }

    /// Returns the records of a batch between the position and the end.
    fn records(&self, batch: UncheckedBatch) -> Result<Vec<StoredRecord>> {
        let UncheckedBatch { base_offset, bytes } = batch;
        let bad = |error| {
            Error::malformed(format_args!(
                "{}/{}, batch at offset {base_offset}: {error}",
                self.topic, self.partition
            ))
        };
        let batch = RecordBatch::from_bytes(bytes).map_err(bad)?;
        if batch.header().is_control() {
            return Ok(Vec::new());
        }
        // Limit the allocation: the count of a compressed batch may be wrong.
        let count = batch.header().record_count as usize;
        let mut records = Vec::with_capacity(count.min(MAX_PREALLOCATED_RECORDS));
        for record in batch.records().map_err(bad)? {
            let record = record.map_err(bad)?;
            if self.end.is_some_and(|end| record.offset >= end) {
                break;
            }
            let time = record.timestamp;
            let is_in_time =
                self.not_before <= Some(time) && self.before.is_none_or(|it| time < it);
            if record.offset >= self.position && is_in_time {
                records.push(record);
            }
        }
        Ok(records)
    }
}
