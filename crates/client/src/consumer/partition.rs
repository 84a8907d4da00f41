//! The position of a consumer in one partition, and the batches that wait there.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use parking_lot::Mutex;
use quipu_model::{Offset, RecordBatch, TopicId, batch::Record as StoredRecord};
use tokio::{sync::mpsc, task::JoinHandle};

use super::{
    buffer::Space,
    fetcher::{FetchEvent, UncheckedBatch},
    statistics::PartitionProgress,
};
use crate::{Result, error::Error};

/// The maximum number of records for which memory is allocated before they are decoded.
const MAX_PREALLOCATED_RECORDS: usize = 4096;

#[derive(Debug)]
pub(super) struct AssignedPartition {
    pub(super) topic: Arc<str>,
    /// The topic to which the position belongs. In a group, the assignment names it.
    pub(super) topic_id: Arc<OnceLock<TopicId>>,
    pub(super) partition: u32,
    /// The offset of the next record to return.
    pub(super) position: Offset,
    pub(super) end: Option<Offset>,
    pub(super) paused: bool,
    /// `None` while paused, and after the end is reached.
    pub(super) fetch_task: Option<FetchTask>,
    pub(super) batches: VecDeque<UncheckedBatch>,
    /// The space of the message from which the batches come.
    space: Option<Space>,
    /// The offset after the last message from the fetcher.
    fetched_to: Offset,
    /// The latest offsets that the position passed without a record. A reset can move it backwards.
    pub(super) skipped: Option<Range<Offset>>,
    /// The end of the readable records, as the fetcher has last received it.
    pub(super) readable_end: Arc<Mutex<Option<Offset>>>,
    /// The error that has stopped the partition.
    failure: Option<Error>,
}

#[derive(Debug)]
pub(super) struct FetchTask {
    pub(super) messages: mpsc::Receiver<Result<FetchEvent>>,
    pub(super) task: JoinHandle<()>,
}

impl Drop for FetchTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl AssignedPartition {
    pub(super) fn new(
        topic: Arc<str>,
        partition: u32,
        position: Offset,
        end: Option<Offset>,
    ) -> Self {
        Self {
            topic,
            topic_id: Arc::default(),
            partition,
            position,
            end,
            paused: false,
            fetch_task: None,
            batches: VecDeque::new(),
            space: None,
            fetched_to: position,
            skipped: None,
            readable_end: Arc::default(),
            failure: None,
        }
    }

    pub(super) fn name(&self) -> (Arc<str>, u32) {
        (Arc::clone(&self.topic), self.partition)
    }

    /// Returns the position, or `None` at the end of a range.
    pub(super) fn reached(&self) -> Result<Option<Offset>> {
        match &self.failure {
            Some(error) => Err(error.clone()),
            None => Ok((!self.is_at_end()).then_some(self.position)),
        }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|end| self.position >= end)
    }

    pub(super) fn progress(&self) -> PartitionProgress {
        let known = *self.readable_end.lock();
        // No broker is asked about an empty range.
        let end = known.or(self.end.filter(|_| self.is_at_end()));
        PartitionProgress {
            topic: Arc::clone(&self.topic),
            partition: self.partition,
            position: self.position,
            lag: end.map(|end| end.get().saturating_sub(self.position.get())),
        }
    }

    /// Stops the fetcher and discards what it has fetched.
    pub(super) fn stop_fetching(&mut self) {
        self.fetch_task = None;
        self.failure = None;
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
    pub(super) fn poll_records(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Vec<StoredRecord>>>> {
        if self.paused {
            return Poll::Pending;
        }
        loop {
            while let Some(batch) = self.batches.pop_front() {
                self.space.take_if(|_| self.batches.is_empty());
                match self.records(batch) {
                    // Compaction removed the records, or they are before the position.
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
            match std::task::ready!(fetch_task.messages.poll_recv(cx)) {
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
            if record.offset >= self.position {
                records.push(record);
            }
        }
        Ok(records)
    }
}
