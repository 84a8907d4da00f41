//! Descriptions of queue groups.

use std::{sync::Arc, time::Duration};

use quipu_model::{Offset, OffsetGaps, TimestampMs};

use super::{
    coordinator::QueueCoordinator,
    error::QueueError,
    group::{Group, Outcomes},
    range::{OffsetRange, first_offsets, push_range, sort_ranges},
};
use crate::{
    Now,
    group::{GroupId, MemberId},
};

/// The progress of a group in its partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueView {
    /// The first offset that is not finished.
    pub start: Offset,
    /// The first offset that was neither delivered nor scanned.
    pub next: Offset,
    /// The number of records that members hold.
    pub locked: u64,
    /// The number of records that wait for a member, without the new ones.
    pub waiting: u64,
    /// The number of records that wait for a retry or for their delivery time.
    pub delayed: u64,
    /// The number of dead letters that are not forwarded yet.
    pub dead: u64,
    /// The first offset that is locked, waiting or new.
    pub oldest: Offset,
    pub first_dead: Option<Offset>,
    gaps: OffsetGaps,
}

impl QueueView {
    /// Returns the number of records that are not finished.
    pub fn lag(&self, high_watermark: Offset) -> u64 {
        self.new_records(high_watermark) + self.locked + self.waiting + self.delayed + self.dead
    }

    /// Returns the number of records below `end` that were neither delivered nor scanned.
    pub fn new_records(&self, end: Offset) -> u64 {
        self.gaps.count(self.next, end)
    }

    fn of(group: &Group, gaps: &OffsetGaps) -> Self {
        Self {
            gaps: gaps.clone(),
            start: group.start(),
            next: group.next,
            locked: group.locks.records(),
            waiting: group.backlog(),
            delayed: group.delayed_records(),
            dead: group.dead.records(),
            oldest: [
                group.locks.first_offset(),
                group.waiting.first_offset(),
                group.parked.first_offset(),
            ]
            .into_iter()
            .flatten()
            .fold(group.next, Offset::min),
            first_dead: group.dead.first_offset(),
        }
    }
}

/// Consecutive records that were delivered and are not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRecords {
    pub range: OffsetRange,
    pub deliveries: u16,
    pub failures: u16,
    pub state: PendingState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingState {
    Waiting,
    /// The member that holds the records, and the time until the lock expires.
    Locked(MemberId, Duration),
    /// The time of the retry.
    Delayed(TimestampMs),
    /// The cause of dead letters that are not forwarded yet.
    Dead(Arc<str>),
}

impl QueueCoordinator {
    /// Returns all groups.
    pub fn groups(&self) -> impl Iterator<Item = (&GroupId, QueueView)> {
        let groups = self.groups.iter();
        groups.map(|(id, group)| (id, QueueView::of(group, &self.gaps)))
    }

    /// Returns the outcomes of a group since they were last taken.
    pub fn take_outcomes_of(&mut self, group: &GroupId) -> Outcomes {
        let known = self.groups.get_mut(group);
        known
            .map(|it| std::mem::take(&mut it.outcomes))
            .unwrap_or_default()
    }

    /// Returns the outcomes of each group since the last call.
    pub fn take_outcomes(&mut self) -> Vec<(GroupId, Outcomes)> {
        let groups = self.groups.iter_mut();
        groups
            .map(|(id, group)| (id.clone(), std::mem::take(&mut group.outcomes)))
            .collect()
    }

    /// Returns the first `count` offsets of a range that are waiting, delayed, scheduled or new.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn undelivered(
        &self,
        group: &GroupId,
        within: OffsetRange,
        count: usize,
    ) -> Result<Vec<OffsetRange>, QueueError> {
        let (known, mut runs) = (self.find(group)?, Vec::new());
        push_range(&mut runs, within.starting_at(known.next));
        for schedule in [&known.soon, &known.later] {
            let scheduled = schedule.within(within).take(count);
            runs.extend(scheduled.map(|it| OffsetRange::from(it.0)));
        }
        runs.extend(known.backlog_in(within).take(count));
        let delayed = known.delays.overlapping(within);
        runs.extend(delayed.take(count).map(|it| it.0));
        Ok(first_offsets(runs, count))
    }

    /// Returns whether a record is waiting, or has reached the end of its delay.
    pub fn is_due(&self, now: Now, group: &GroupId, offset: Offset) -> bool {
        self.find(group).is_ok_and(|known| {
            let delay = known.delays.get(offset);
            known.backlog_in(offset.into()).next().is_some()
                || delay.is_some_and(|it| it.1 <= now.wall)
        })
    }

    /// Returns the first `count` offsets before `end` that are locked, waiting or new, and not
    /// redriven.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn head(
        &self,
        group: &GroupId,
        end: Offset,
        count: usize,
    ) -> Result<Vec<OffsetRange>, QueueError> {
        let (known, all) = (self.find(group)?, OffsetRange::ALL);
        let mut runs = vec![OffsetRange::new(known.next, end.max(known.next))];
        let in_log = |run| known.redriven.outside(run);
        let locked = known.locks.overlapping(all).map(|it| it.0);
        runs.extend(locked.flat_map(in_log).take(count));
        runs.extend(known.backlog_in(all).flat_map(in_log).take(count));
        Ok(first_offsets(runs, count))
    }

    /// Returns the offsets of a range that a group reads soon, in ascending order. Of the records
    /// that are due within `horizon`, they include this range's part of the first `max_timed`.
    pub fn upcoming(
        &self,
        now: Now,
        group: &GroupId,
        within: OffsetRange,
        (horizon, max_timed): (Duration, u64),
    ) -> Vec<OffsetRange> {
        let Ok(known) = self.find(group) else {
            return Vec::new();
        };
        let scheduled = known.soon.within(within).chain(known.later.within(within));
        let scheduled = scheduled.map(|(offset, at)| (at, OffsetRange::from(offset)));
        let delayed = known.delays.overlapping(within);
        let mut timed: Vec<_> = scheduled
            .chain(delayed.map(|(run, it)| (it.1, run)))
            .collect();
        let count = (max_timed * timed.len() as u64).div_ceil(known.delayed_records().max(1));
        timed.retain(|(at, _)| *at <= now.wall.plus(horizon));
        timed.sort_by_key(|(at, _)| *at);
        let mut runs: Vec<_> = timed.iter().take(count as usize).map(|it| it.1).collect();
        runs.push(within.starting_at(known.next));
        runs.extend(known.waiting.overlapping(within).map(|it| it.0));
        runs.extend(known.dead.overlapping(within).map(|it| it.0));
        if let Some(level) = known.parked.levels().next() {
            runs.extend(known.parked.of_level(level, within));
        }
        sort_ranges(runs)
    }

    /// Returns the offsets that are finished or dead, in ascending order.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn finished(&self, group: &GroupId) -> Result<Vec<OffsetRange>, QueueError> {
        let (known, all) = (self.find(group)?, OffsetRange::ALL);
        let mut open = vec![all.starting_at(known.next)];
        open.extend(known.locks.overlapping(all).map(|it| it.0));
        known
            .backlog_in(all)
            .for_each(|it| push_range(&mut open, it));
        open.extend(known.delays.overlapping(all).map(|it| it.0));
        for (offset, _) in known.soon.within(all).chain(known.later.within(all)) {
            push_range(&mut open, offset.into());
        }
        let (mut finished, mut first) = (Vec::new(), Offset::ZERO);
        for range in sort_ranges(open) {
            push_range(&mut finished, OffsetRange::new(first, range.first));
            first = range.end;
        }
        Ok(finished)
    }

    /// Describes a group.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn describe(&self, group: &GroupId) -> Result<QueueView, QueueError> {
        Ok(QueueView::of(self.find(group)?, &self.gaps))
    }

    /// Returns records that were delivered and are not finished, from an offset on, in order. The
    /// result has at most `max_entries` entries. The next page begins at the end of the last one.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn pending(
        &self,
        now: Now,
        group: &GroupId,
        from: Offset,
        max_entries: usize,
    ) -> Result<Vec<PendingRecords>, QueueError> {
        let (known, rest) = (self.find(group)?, OffsetRange::ALL.starting_at(from));
        let locked = known.locks.overlapping(rest).filter_map(|(run, lock)| {
            let left = lock.until.duration().saturating_sub(self.elapsed(now));
            Some((
                run,
                lock.counts,
                PendingState::Locked(known.locks.holder_id(lock)?.clone(), left),
            ))
        });
        let mut runs: Vec<_> = locked.take(max_entries).collect();
        let waiting = known
            .waiting
            .overlapping(rest)
            .filter(|(_, counts)| counts.deliveries > 0);
        runs.extend(
            waiting
                .take(max_entries)
                .map(|(run, counts)| (run, counts, PendingState::Waiting)),
        );
        let delayed = known.delays.overlapping(rest).take(max_entries);
        runs.extend(
            delayed.map(|(run, (counts, until))| (run, counts, PendingState::Delayed(until))),
        );
        let dead = known.dead.overlapping(rest).take(max_entries);
        runs.extend(dead.map(|(run, (counts, cause))| (run, counts, PendingState::Dead(cause))));
        runs.sort_unstable_by_key(|(run, ..)| run.first);
        let pending = runs
            .into_iter()
            .take(max_entries)
            .map(|(range, counts, state)| PendingRecords {
                range,
                deliveries: counts.deliveries,
                failures: counts.failures,
                state,
            });
        Ok(pending.collect())
    }
}
