//! Scans: a group learns the attributes of records before it delivers them.
//!
//! [`QueueCoordinator::plan_scan`] names the records. The caller reads them from the log and passes
//! their attributes to [`QueueCoordinator::scan`]. Producers never wait for a scan.

use std::{collections::HashMap, time::Duration};

use quipu_model::{Offset, TimestampMs};

use super::{
    change::{Change, Details},
    coordinator::{Effects, QueueCoordinator},
    error::QueueError,
    group::Group,
    message_ids::MessageId,
    order::Attributes,
    range::{OffsetRange, covers, push_range},
};
use crate::{Now, group::GroupId};

/// The number of waiting records at which a group stops scanning.
pub(super) const MAX_WAITING_RECORDS: u64 = 100_000;
/// The maximum number of records in one scan.
const MAX_SCAN_RECORDS: usize = 4096;
/// The maximum delay of a record that is due soon. Its wake-up time is precise to 4 ms.
const SOON: Duration = Duration::from_secs(128);
/// The maximum time until a wake-up. It keeps the rounding of wake-up times below [`SOON`].
const MAX_WAKE_UP_DELAY: Duration = Duration::from_secs(45 * 86_400);

/// The records to scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPlan {
    /// The scheduled records that may be due, and then new records.
    pub ranges: Vec<OffsetRange>,
    /// The time that decides which records are due. If the scan used a later time, a new record
    /// could overtake a scheduled record with the same key.
    pub time: TimestampMs,
}

/// A record that the group must deliver, unless it is a duplicate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScannedRecord {
    pub offset: Offset,
    pub attributes: Attributes,
    pub deliver_at: Option<TimestampMs>,
    pub id: Option<MessageId>,
}

impl QueueCoordinator {
    /// Returns the records that a group must scan next, if there are any.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn plan_scan(
        &mut self,
        now: Now,
        group: &GroupId,
        high_watermark: Offset,
        effects: &mut Effects,
    ) -> Result<Option<ScanPlan>, QueueError> {
        self.forget_ids(now, group, high_watermark, effects)?;
        let known = self.find(group)?;
        let has_memory = self.has_memory_to_scan();
        // With little memory, a group scans only as much as it needs to keep its members busy.
        let is_stalled = || known.order.select(1, None, Some).is_empty();
        if known.waiting.records() >= MAX_WAITING_RECORDS || !has_memory && !is_stalled() {
            return Ok(None);
        }
        let due = [&known.soon, &known.later].map(|it| it.due(now.wall).take(MAX_SCAN_RECORDS));
        let mut due: Vec<_> = due.into_iter().flatten().collect();
        due.sort_unstable();
        due.truncate(MAX_SCAN_RECORDS);
        let mut ranges = Vec::new();
        for offset in &due {
            push_range(&mut ranges, (*offset).into());
        }
        if self.settings.of(group).scans && self.has_memory() {
            let new = OffsetRange::new(known.next, high_watermark);
            push_range(&mut ranges, new.take((MAX_SCAN_RECORDS - due.len()) as u64));
        }
        if due.is_empty() {
            self.find_mut(group)?.is_scan_requested = false;
        }
        Ok((!ranges.is_empty()).then_some(ScanPlan {
            ranges,
            time: now.wall,
        }))
    }

    /// Removes the ids that no later record can duplicate. If memory is short, removes the oldest
    /// ids early, because the group could not continue otherwise.
    fn forget_ids(
        &mut self,
        now: Now,
        group: &GroupId,
        high_watermark: Offset,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let known = self.find(group)?;
        let window = self.settings.of(group).dedup_window;
        // A producer can send a record with an old timestamp and repeat it a moment later.
        let is_idle = now.elapsed > known.last_id_at.max(self.loaded_at) + window;
        let last = if !self.has_memory() {
            let oldest = known
                .ids
                .within(OffsetRange::ALL)
                .take(2 * MAX_SCAN_RECORDS)
                .last();
            oldest.map(|(offset, _)| offset).inspect(|_| {
                tracing::warn!(%group, "the queue forgot message ids early and may deliver duplicates: raise --memory, or shorten the deduplication window");
            })
        } else if known.next >= high_watermark && is_idle && now.confirmed {
            known.last_id_outside(window, now.wall)
        } else {
            None
        };
        let changes = last.map(|last| Change::ForgetIds(last.plus(1)));
        self.store(now, group, changes.into_iter().collect(), effects);
        Ok(())
    }

    /// Stores the result of a scan. `read` is the plan, or the first part of it; its last range may
    /// be extended over a gap. All its offsets that are not in `records` are finished. Offsets
    /// that the group has passed since the plan are ignored.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn scan(
        &mut self,
        now: Now,
        group: &GroupId,
        read: &ScanPlan,
        records: &[ScannedRecord],
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let window = self.settings.of(group).dedup_window;
        let known = self.find_mut(group)?;
        known.is_scan_requested = false;
        let mut changes = vec![known.classify(read, records, window)];
        let oldest = records
            .iter()
            .filter_map(|record| Some(record.id?.timestamp))
            .min();
        if oldest.is_some() {
            known.last_id_at = now.elapsed;
        }
        let outdated = oldest.and_then(|oldest| known.last_id_outside(window, oldest));
        changes.extend(outdated.map(|last| Change::ForgetIds(last.plus(1))));
        self.store(now, group, changes, effects);
        Ok(())
    }
}

impl Group {
    /// Returns the offset up to which the windows of all ids have ended.
    fn last_id_outside(&self, window: Duration, now: TimestampMs) -> Option<Offset> {
        let ids = self.ids.within(OffsetRange::ALL);
        let outside = ids.take_while(|(_, id)| id.timestamp.plus(window) < now);
        outside.last().map(|(offset, _)| offset)
    }

    /// Returns the offsets of the ranges that still need a scan.
    fn unscanned(&self, ranges: &[OffsetRange]) -> Vec<OffsetRange> {
        let (mut unscanned, mut next) = (Vec::new(), self.next);
        for range in ranges {
            let old = range.intersection(OffsetRange::new(Offset::ZERO, self.next));
            for offset in old
                .take(MAX_SCAN_RECORDS as u64)
                .offsets()
                .filter(|it| self.is_scheduled(*it))
            {
                push_range(&mut unscanned, offset.into());
            }
            if range.contains(next) {
                push_range(&mut unscanned, range.starting_at(next));
                next = range.end;
            }
        }
        unscanned
    }

    fn classify(&self, read: &ScanPlan, records: &[ScannedRecord], window: Duration) -> Change {
        let scanned = self.unscanned(&read.ranges);
        let (mut waiting, mut details) = (Vec::new(), Box::<Details>::default());
        let mut new_ids = HashMap::new();
        for record in records
            .iter()
            .filter(|record| covers(&scanned, record.offset))
        {
            let offset = record.offset;
            if let Some(id) = record
                .id
                .filter(|_| offset >= self.next && !window.is_zero())
            {
                let seen = new_ids
                    .get(&id.hash)
                    .copied()
                    .or_else(|| self.ids.last_seen(&id.hash));
                if seen.is_some_and(|seen| id.timestamp <= seen.plus(window)) {
                    continue;
                }
                new_ids.insert(id.hash, id.timestamp);
                details.ids.push((offset, id));
            }
            match record.deliver_at.filter(|at| *at > read.time) {
                Some(at) if at <= read.time.plus(SOON) => details.soon.push((offset, at)),
                Some(at) => details
                    .later
                    .push((offset, at.min(read.time.plus(MAX_WAKE_UP_DELAY)))),
                None => {
                    push_range(&mut waiting, offset.into());
                    if record.attributes != Attributes::default() {
                        details.attributes.push((offset, record.attributes));
                    }
                }
            }
        }
        Change::Scan {
            scanned,
            waiting,
            details,
        }
    }
}
