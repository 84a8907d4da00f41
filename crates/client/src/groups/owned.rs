//! How far a member has come in one partition, and what it may commit there.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use quipu_model::{Offset, TimestampMs, TopicId};
use tokio::time::Instant;

/// One uninterrupted period in which a member owns a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ownership {
    /// Distinguishes the periods of a member.
    pub(super) number: u64,
    /// The offset at which the member started to read.
    pub(super) start: Offset,
    /// Whether the group has read nothing, and wants the oldest record.
    pub(super) is_oldest: bool,
    /// Coordinators before 0.4.0 name no id.
    pub(super) topic_id: Option<TopicId>,
}

/// A record of a partition. The timestamp tells it from a record with the same offset in a deleted
/// topic, whose handler may still run.
pub(super) type RecordId = (Offset, TimestampMs);

#[derive(Debug)]
pub(super) struct OwnedPartition {
    pub(super) ownership: Ownership,
    /// The records before this offset are processed, unless they are in `unfinished`.
    processed: Option<Offset>,
    pub(super) committed: Option<Offset>,
    /// Whether the application marks its records. A returned record does not count as processed
    /// then.
    is_marked: bool,
    /// The returned records for which a tracker waits.
    unfinished: BTreeMap<Offset, TimestampMs>,
    /// The first unfinished record at the last check, and since when it has been that.
    holding_back: Option<(Offset, Instant)>,
}

impl OwnedPartition {
    pub(super) fn new(ownership: Ownership) -> Self {
        Self {
            ownership,
            processed: None,
            committed: None,
            is_marked: false,
            unfinished: BTreeMap::new(),
            holding_back: None,
        }
    }

    /// Passes the records that the consumer has returned, unless the application marks them.
    pub(super) fn advance(&mut self, next: Offset) {
        if !self.is_marked {
            self.processed = Some(next);
        }
    }

    pub(super) fn mark(&mut self, next: Offset) {
        (self.processed, self.is_marked) = (Some(next), true);
    }

    /// Passes offsets without records, if the records before them are processed.
    pub(super) fn skip(&mut self, skipped: Range<Offset>) {
        if self.processed.unwrap_or(self.ownership.start) == skipped.start {
            self.processed = Some(skipped.end);
        }
    }

    /// Continues at `position`. The records from there on come again, so they are not processed.
    pub(super) fn seek(&mut self, position: Offset) {
        self.is_marked = false;
        self.processed = self.processed.map(|it| it.min(position));
        self.unfinished.retain(|offset, _| *offset < position);
    }

    pub(super) fn begin(&mut self, records: impl Iterator<Item = RecordId>, next: Offset) {
        self.unfinished.extend(records);
        self.advance(next);
    }

    pub(super) fn finish(&mut self, (offset, timestamp): RecordId) {
        if self.unfinished.get(&offset) == Some(&timestamp) {
            self.unfinished.remove(&offset);
        }
    }

    pub(super) fn first_unfinished(&self) -> Option<Offset> {
        self.unfinished.keys().next().copied()
    }

    /// Returns the offset to commit, unless it is already committed.
    pub(super) fn due(&self) -> Option<Offset> {
        let processed = self.processed?;
        let next = self
            .first_unfinished()
            .map_or(processed, |it| it.min(processed));
        (Some(next) != self.committed).then_some(next)
    }

    /// Returns whether the next owner would repeat processed records.
    pub(super) fn has_uncommitted(&self) -> bool {
        self.due() > self.committed.or(Some(self.ownership.start))
    }

    /// Returns the record that holds back the commits, once for each `time` in which it has.
    pub(super) fn take_overdue(&mut self, time: Duration) -> Option<Offset> {
        let before = self.holding_back.take();
        let (first, now) = (self.first_unfinished()?, Instant::now());
        let since = before.filter(|it| it.0 == first).map_or(now, |it| it.1);
        let is_overdue = now - since >= time;
        self.holding_back = Some((first, if is_overdue { now } else { since }));
        is_overdue.then_some(first)
    }
}
