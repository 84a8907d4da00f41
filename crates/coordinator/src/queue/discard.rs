//! Finishes records without delivering them.

use quipu_model::Offset;

use super::{
    change::{Change, Forwarding},
    coordinator::{Effects, QueueCoordinator, QueueNotification},
    error::QueueError,
    range::{OffsetRange, push_range},
    scan::MAX_WAITING_RECORDS,
    settings::Overflow,
};
use crate::{Now, group::GroupId};

impl QueueCoordinator {
    /// Finishes all records before `log_start`, because retention has deleted them.
    pub fn log_start_moved(&mut self, now: Now, log_start: Offset, effects: &mut Effects) {
        let behind = self
            .groups
            .iter()
            .filter(|(_, group)| group.start() < log_start);
        let behind = behind.map(|(id, group)| {
            (
                id.clone(),
                group.tracked_records() + log_start.since(group.next),
            )
        });
        for (id, before) in behind.collect::<Vec<_>>() {
            let deleted = OffsetRange::new(Offset::ZERO, log_start);
            self.store(now, &id, vec![Change::Finish(vec![deleted])], effects);
            if let Some(group) = self.groups.get_mut(&id) {
                group.outcomes.lost += before - group.tracked_records();
            }
            // A member may be waiting for a record that no longer exists.
            effects.notifications.push(QueueNotification::Available(id));
        }
    }

    /// Finishes the records of a range, except dead letters. If the range contains new records, all
    /// earlier new records are finished too.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn purge(
        &mut self,
        now: Now,
        group: &GroupId,
        mut range: OffsetRange,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let mut purged = Vec::new();
        for (dead, _) in self.find(group)?.dead.overlapping(range) {
            push_range(&mut purged, OffsetRange::new(range.first, dead.first));
            range.first = dead.end;
        }
        push_range(&mut purged, range);
        self.store(now, group, vec![Change::Finish(purged)], effects);
        Ok(())
    }

    /// Finishes the dead letters of a group that no longer has a dead-letter topic.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn drop_dead_letters(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        if self.settings.of(group).has_dead_letters {
            return Ok(());
        }
        let known = self.find_mut(group)?;
        known.outcomes.dropped += known.dead.records();
        let dead = known.dead.overlapping(OffsetRange::ALL).map(|(run, _)| run);
        let mut changes = vec![Change::Finish(dead.collect())];
        let last = known.forwarding.clone();
        changes.extend(last.map(|last| {
            Change::Forward(Forwarding {
                ranges: Vec::new(),
                ..last
            })
        }));
        self.store(now, group, changes, effects);
        Ok(())
    }

    /// Enforces the maximum length of a group that drops its oldest records.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn drop_overflow(
        &mut self,
        now: Now,
        group: &GroupId,
        high_watermark: Offset,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let settings = self.settings.of(group);
        let (Some(max), Overflow::DropOldest) = (settings.max_length, settings.overflow) else {
            return Ok(());
        };
        // A scan may find that new records are filtered or duplicates, so they count only if the
        // group cannot scan them.
        let end = if settings.scans && self.find(group)?.waiting.records() < MAX_WAITING_RECORDS {
            Offset::ZERO
        } else {
            high_watermark
        };
        self.settle_with(now, group, effects, |settlement| {
            let known = settlement.group;
            let new = OffsetRange::new(known.next, end);
            let mut excess = (known.waiting.records() + new.len()).saturating_sub(max);
            let waiting = known
                .waiting
                .overlapping(OffsetRange::ALL)
                .map(|(run, _)| run);
            for run in waiting.chain([new]) {
                if excess == 0 {
                    break;
                }
                settlement.discard(run.take(excess));
                excess = excess.saturating_sub(run.len());
            }
            Ok(())
        })
    }
}
