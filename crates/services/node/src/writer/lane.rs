//! The writes that wait for one partition.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use quipu_model::{TimestampMs, batch::BatchBuilder};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use super::Records;

/// The writes of a batch have one deadline, so they must have arrived within this time.
const MAX_ARRIVAL_SPREAD: Duration = Duration::from_secs(1);

pub(super) struct Waiting<W> {
    pub(super) write: W,
    pub(super) arrived: Instant,
    bytes: usize,
}

impl<W> Waiting<W> {
    pub(super) fn write(&self) -> &W {
        &self.write
    }
}

impl<W: Records> Records for Waiting<W> {
    fn count(&self) -> u32 {
        self.write.count()
    }

    fn size(&self) -> usize {
        self.bytes
    }

    fn append_to(&self, batch: &mut BatchBuilder, now: TimestampMs) {
        self.write.append_to(batch, now);
    }
}

pub(super) struct Backlog<W> {
    pub(super) writes: VecDeque<Waiting<W>>,
    bytes: usize,
    /// The number of writes so far.
    pub(super) submitted: u64,
    /// The number of writes for which the lane waits.
    awaited: usize,
    batch_bytes: usize,
}

impl<W> Backlog<W> {
    fn is_gathered(&self) -> bool {
        self.writes.len() >= self.awaited || self.bytes >= self.batch_bytes
    }
}

pub(super) struct Lane<W> {
    pub(super) backlog: Mutex<Backlog<W>>,
    gathered: Notify,
    /// The number of writes that have their outcome.
    pub(super) ended: watch::Sender<u64>,
}

impl<W: Records> Lane<W> {
    pub(super) fn new(batch_bytes: usize) -> Self {
        let backlog = Backlog {
            writes: VecDeque::new(),
            bytes: 0,
            submitted: 0,
            awaited: 0,
            batch_bytes,
        };
        Self {
            backlog: Mutex::new(backlog),
            gathered: Notify::new(),
            ended: watch::Sender::new(0),
        }
    }

    pub(super) fn push(&self, write: W) {
        let (bytes, mut backlog) = (write.size(), self.backlog.lock());
        let (was_gathered, arrived) = (backlog.is_gathered(), Instant::now());
        backlog.writes.push_back(Waiting {
            write,
            arrived,
            bytes,
        });
        backlog.bytes += bytes;
        backlog.submitted += 1;
        if !was_gathered && backlog.is_gathered() {
            self.gathered.notify_one();
        }
    }

    /// Returns whether the next batch can take more writes.
    pub(super) fn has_room(&self) -> bool {
        let backlog = self.backlog.lock();
        backlog.bytes < backlog.batch_bytes
    }

    /// Returns whether `count` writes or a full batch were waiting within `limit`.
    pub(super) async fn gather(&self, count: usize, limit: Duration) -> bool {
        let started = Instant::now();
        self.backlog.lock().awaited = count;
        let gathering = async {
            while !self.backlog.lock().is_gathered() {
                self.gathered.notified().await;
            }
        };
        // The timer rounds up to milliseconds.
        timeout(limit, gathering).await.is_ok() && started.elapsed() <= limit
    }

    /// Takes the first write, and those that can share its batch.
    pub(super) fn take(&self, max_bytes: usize) -> Vec<Waiting<W>> {
        let (mut backlog, mut bytes) = (self.backlog.lock(), 0);
        let Some(first) = backlog.writes.front().map(|it| it.arrived) else {
            return Vec::new();
        };
        let shared = backlog.writes.iter().take_while(|it| {
            bytes += it.bytes;
            bytes <= max_bytes && it.arrived - first <= MAX_ARRIVAL_SPREAD
        });
        let count = shared.count().max(1);
        let batch = Vec::from_iter(backlog.writes.drain(..count));
        backlog.bytes -= batch.size();
        batch
    }

    pub(super) fn put_back(&self, writes: Vec<Waiting<W>>) {
        let mut backlog = self.backlog.lock();
        backlog.bytes += writes.size();
        writes
            .into_iter()
            .rev()
            .for_each(|it| backlog.writes.push_front(it));
    }

    /// Takes the newest writes, until the others have at most `max_bytes`.
    pub(super) fn take_excess(&self, max_bytes: usize) -> Vec<Waiting<W>> {
        let (mut backlog, mut excess) = (self.backlog.lock(), Vec::new());
        while backlog.bytes > max_bytes
            && let Some(newest) = backlog.writes.pop_back()
        {
            backlog.bytes -= newest.bytes;
            excess.push(newest);
        }
        excess
    }
}
