//! The records of one partition of a group member.

use std::{
    collections::VecDeque,
    iter,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use futures::Stream;
use parking_lot::Mutex;
use quipu_model::Offset;
use tokio::task::coop;

use super::{
    config::TopicPartition,
    tracker::{RecordToken, RecordTracker},
};
use crate::{ConsumerBatch, ConsumerRecord};

/// A pause discards what the consumer has fetched ahead, so a lane takes about one fetch.
const FULL_BYTES: usize = 1 << 20;

#[derive(Debug)]
enum Step {
    /// With the position after it.
    Record(ConsumerRecord, Offset),
    Skipped(Range<Offset>),
}

/// What the consumer has read of a partition, and its stream has not returned yet.
#[derive(Debug, Default)]
pub(super) struct Lane {
    steps: VecDeque<Step>,
    bytes: usize,
    is_closed: bool,
    reader: Option<Waker>,
    feeder: Option<Waker>,
}

fn size(record: &ConsumerRecord) -> usize {
    let headers = record.headers.iter().flat_map(|it| &it.value);
    let parts = headers.chain(&record.key).chain(&record.value);
    size_of::<Step>() + parts.map(|it| it.len()).sum::<usize>()
}

impl Lane {
    /// Returns whether the lane is full. `next` is the position after the batch.
    pub(super) fn push(&mut self, batch: ConsumerBatch, next: Offset) -> bool {
        let mut records = batch.into_records();
        while let Some(record) = records.next() {
            let after = if records.len() == 0 {
                next
            } else {
                record.offset.plus(1)
            };
            self.bytes += size(&record);
            self.steps.push_back(Step::Record(record, after));
        }
        wake(&mut self.reader);
        self.bytes >= FULL_BYTES
    }

    pub(super) fn skip(&mut self, skipped: Range<Offset>) {
        match self.steps.back_mut() {
            Some(Step::Skipped(earlier)) => earlier.end = skipped.end,
            _ => self.steps.push_back(Step::Skipped(skipped)),
        }
        wake(&mut self.reader);
    }

    /// Returns whether a full lane has room again. Otherwise, the task is woken when it has.
    pub(super) fn poll_room(&mut self, cx: &Context<'_>) -> bool {
        self.feeder = Some(cx.waker().clone());
        self.has_room()
    }

    fn has_room(&self) -> bool {
        self.bytes < FULL_BYTES / 4
    }

    /// Ends the stream. Returns the first offset that it has not returned, if any was waiting.
    pub(super) fn close(&mut self) -> Option<Offset> {
        self.is_closed = true;
        wake(&mut self.reader);
        Some(match std::mem::take(&mut self.steps).front()? {
            Step::Record(record, _) => record.offset,
            Step::Skipped(skipped) => skipped.start,
        })
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// The records of one partition in their order, each with the token that finishes it.
/// [`GroupConsumer::partitions`](crate::GroupConsumer::partitions) returns such streams.
///
/// The stream ends when the partition leaves the member. Read it to its end: after it is dropped,
/// nobody processes the partition until its next assignment.
#[derive(Debug)]
pub struct PartitionStream {
    pub(super) partition: TopicPartition,
    pub(super) ownership: u64,
    pub(super) lane: Arc<Mutex<Lane>>,
    pub(super) tracker: RecordTracker,
}

impl PartitionStream {
    /// Returns the topic.
    pub fn topic(&self) -> &str {
        &self.partition.0
    }

    /// Returns the number of the partition.
    pub fn partition(&self) -> u32 {
        self.partition.1
    }
}

impl Stream for PartitionStream {
    type Item = (ConsumerRecord, RecordToken);

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let budget = ready!(coop::poll_proceed(cx));
        // The lock lasts until the record is unfinished, so a revocation cannot miss it.
        let (mut lane, progress) = (self.lane.lock(), &self.tracker.progress);
        let (record, next) = loop {
            match lane.steps.pop_front() {
                Some(Step::Record(record, next)) => break (record, next),
                Some(Step::Skipped(skipped)) => {
                    progress.update(&self.partition, self.ownership, |it| it.skip(skipped));
                }
                None if lane.is_closed => return Poll::Ready(None),
                None => {
                    lane.reader = Some(cx.waker().clone());
                    return Poll::Pending;
                }
            }
        };
        let id = iter::once((record.offset, record.timestamp));
        progress.update(&self.partition, self.ownership, |it| it.begin(id, next));
        lane.bytes -= size(&record);
        if lane.has_room() {
            wake(&mut lane.feeder);
        }
        budget.made_progress();
        let token = self.tracker.token(&record);
        Poll::Ready(Some((record, token)))
    }
}
