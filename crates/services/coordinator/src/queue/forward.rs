//! Forwards dead letters and scheduled records to another topic, exactly once.
//!
//! The group stores a [`Forwarding`] before the caller appends the batch, and finishes the records
//! afterwards. After a failure, the next leader appends the same records with the same producer id
//! and epoch, so the target partition recognizes a duplicate. Each batch has a new epoch and starts
//! at sequence 0. The group therefore needs no sequence number for each target partition, and the
//! next batch fences a deposed leader.

use std::sync::Arc;

use quipu_model::{Offset, TimestampMs, batch::Record};

use super::{
    change::{Change, Forwarding},
    coordinator::{Effects, QueueCoordinator},
    error::QueueError,
    range::{OffsetRange, push_range},
};
use crate::{Now, group::GroupId};

/// The maximum number of records in a batch.
const MAX_RECORDS: usize = 2000;

/// A record to forward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    pub offset: Offset,
    pub deliveries: u16,
    pub failures: u16,
    pub first_failed_at: Option<TimestampMs>,
    /// The cause of a dead letter. Empty for a scheduled record.
    pub cause: Arc<str>,
    /// The contents of a redriven record, which are not in the log.
    pub redriven: Option<Record>,
}

/// The records that a group must forward next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outbox {
    /// The group's last batch. If it still has ranges, the caller must send it again.
    pub last: Option<Forwarding>,
    /// The records of that batch, or else the candidates for the next one.
    pub records: Vec<Outgoing>,
}

impl QueueCoordinator {
    /// Returns the records to forward, or `None` if there is nothing to do.
    pub fn outbox(&self, group: &GroupId) -> Option<Outbox> {
        let known = self.groups.get(group)?;
        let in_flight = known.forwarding.as_ref().map(|last| &last.ranges[..]);
        let in_flight = in_flight.filter(|ranges| !ranges.is_empty());
        let ranges = in_flight.unwrap_or(&[OffsetRange::ALL]).iter();
        let publishes = self.settings.of(group).publishes;
        let runs = ranges.flat_map(|range| {
            let due = known.waiting.overlapping(*range).take_while(|_| publishes);
            let due = due.map(|(run, counts)| (run, (counts, Arc::default())));
            known.dead.overlapping(*range).chain(due)
        });
        let records = runs.flat_map(|(run, (counts, cause))| {
            run.offsets().map(move |offset| Outgoing {
                offset,
                deliveries: counts.deliveries,
                failures: counts.failures,
                first_failed_at: known.first_failures.get(offset),
                cause: Arc::clone(&cause),
                redriven: known.redriven.get(offset).cloned(),
            })
        });
        let records: Vec<_> = records.take(MAX_RECORDS).collect();
        (in_flight.is_some() || !records.is_empty()).then(|| Outbox {
            last: known.forwarding.clone(),
            records,
        })
    }

    /// Stores the next batch. Append it only after this event is committed.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if `last` is no longer its last batch.
    pub fn begin_forwarding(
        &mut self,
        now: Now,
        group: &GroupId,
        last: Option<&Forwarding>,
        next: Forwarding,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        if self.find(group)?.forwarding.as_ref() != last {
            return Err(QueueError::Superseded);
        }
        self.store(now, group, vec![Change::Forward(next)], effects);
        Ok(())
    }

    /// Finishes the records of a batch that the target partition has stored. The records in
    /// `repeats` are delayed until the given times instead.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if the batch is no longer its last one.
    pub fn end_forwarding(
        &mut self,
        now: Now,
        group: &GroupId,
        mut batch: Forwarding,
        repeats: &[(Offset, TimestampMs)],
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let is_counted = !self.settings.of(group).holds_delays;
        let known = self.find_mut(group)?;
        if known.forwarding.as_ref() != Some(&batch) {
            return Err(QueueError::Superseded);
        }
        let (mut changes, mut finished) = (Vec::new(), Vec::new());
        for offset in batch.ranges.drain(..).flat_map(OffsetRange::offsets) {
            known.outcomes.dead_letters +=
                u64::from(is_counted && known.dead.get(offset).is_some());
            match repeats.iter().find(|(repeated, _)| *repeated == offset) {
                Some((_, until)) => changes.push(Change::Delay {
                    failed: false,
                    until: *until,
                    ranges: vec![offset.into()],
                }),
                None => push_range(&mut finished, offset.into()),
            }
        }
        changes.extend([Change::Finish(finished), Change::Forward(batch)]);
        self.store(now, group, changes, effects);
        Ok(())
    }
}
