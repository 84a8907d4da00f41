//! Redriven records: dead letters that a group delivers again, at their original offsets.
//!
//! Other readers share the log, so these records are stored in the state of the group until they
//! are finished. They are waiting, locked, delayed or dead like any other record. But they are
//! never parked, and they outlast the record that the log has at their offset.

use std::collections::BTreeMap;

use quipu_model::{Offset, TimestampMs, batch::Record, headers};

use super::{
    change::{Change, Details},
    coordinator::{Effects, QueueCoordinator},
    error::QueueError,
    group::Group,
    moved::MovedCopy,
    order::Attributes,
    range::{OffsetRange, push_range},
    redriven_records::size_of_record,
};
use crate::{Now, group::GroupId};

/// A dead letter for its group. The record has the offset of the original.
#[derive(Clone, Debug)]
pub struct Redrive {
    pub record: Record,
    pub attributes: Attributes,
    pub moved: Option<Box<MovedCopy>>,
}

/// What a group has done with a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redriven {
    /// It delivers the letter, or has got it from an earlier attempt.
    Stored,
    /// Nothing, because it has yet to finish the record that the log has at this offset.
    Unfinished,
    /// Nothing, because another letter has this offset.
    Occupied,
}

/// The records to deliver next, and where they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    InLog(Vec<OffsetRange>),
    /// Lock these with [`QueueCoordinator::acquire_redriven`].
    Redriven(Vec<Record>),
}

impl Group {
    /// Returns the changes with which the group begins again at its first unfinished record of the
    /// log, or at `end`. It keeps the redriven records before that.
    pub(super) fn restart(&self, end: Offset) -> Vec<Change> {
        let mut in_log = self.redriven.outside(OffsetRange::new(Offset::ZERO, end));
        let first = in_log.find_map(|it| self.first_tracked(it));
        let start = first.unwrap_or(end).min(self.next);
        let kept = self.redriven.within(OffsetRange::new(Offset::ZERO, start));
        let kept = kept.map(|record| {
            let described = self.order.attributes(record.offset.into()).next();
            Redrive {
                record: record.clone(),
                attributes: described.map(|it| it.1).unwrap_or_default(),
                moved: None,
            }
        });
        let mut changes = vec![Change::Start(start)];
        changes.extend(changes_for(kept));
        changes
    }

    /// Returns the first offset of a range that is unfinished and not new.
    fn first_tracked(&self, range: OffsetRange) -> Option<Offset> {
        let firsts = [
            self.locks.overlapping(range).next().map(|it| it.0.first),
            self.backlog_in(range).next().map(|it| it.first),
            self.delays.overlapping(range).next().map(|it| it.0.first),
            self.dead.overlapping(range).next().map(|it| it.0.first),
            self.soon.within(range).next().map(|it| it.0),
            self.later.within(range).next().map(|it| it.0),
        ];
        firsts.into_iter().flatten().min()
    }

    /// Returns whether the dead letter of a record is still on its way to its topic.
    fn is_forwarding(&self, offset: Offset) -> bool {
        let mut in_flight = self.forwarding.iter().flat_map(|it| &it.ranges);
        self.dead.get(offset).is_some() || in_flight.any(|it| it.contains(offset))
    }

    fn is_unfinished(&self, offset: Offset) -> bool {
        offset >= self.next || self.counts(offset).is_some() || self.awaits_scan(offset)
    }
}

impl QueueCoordinator {
    /// Lets a group deliver dead letters again. Returns the results of the first ones: it stops at
    /// a letter for which it has no room, or which it is still forwarding.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn redrive(
        &mut self,
        now: Now,
        group: &GroupId,
        letters: Vec<Redrive>,
        high_watermark: Offset,
        effects: &mut Effects,
    ) -> Result<Vec<Redriven>, QueueError> {
        let known = self.find(group)?;
        // A queue that drops its oldest records would drop these first.
        let length = self.describe(group)?.lag(high_watermark);
        let max_length = self.settings.of(group).max_length.unwrap_or(u64::MAX);
        let mut room = known.account.room_to_redrive();
        let (mut results, mut added) = (Vec::new(), BTreeMap::<Offset, Redrive>::new());
        for letter in letters {
            let offset = letter.record.offset;
            let earlier = added.get(&offset).map(|it| &it.record);
            let moved = letter.moved.as_ref();
            let is_second = moved.is_some_and(|it| it.is_second(|id| known.moved.contains(id)));
            results.push(match earlier.or(known.redriven.get(offset)) {
                _ if is_second => Redriven::Stored,
                Some(earlier) if is_same_letter(earlier, &letter.record) => Redriven::Stored,
                _ if known.is_forwarding(offset) => break,
                Some(_) => Redriven::Occupied,
                None if known.is_unfinished(offset) => Redriven::Unfinished,
                None if room == 0 || length + added.len() as u64 >= max_length => break,
                None => {
                    room = room.saturating_sub(size_of_record(&letter.record));
                    added.insert(offset, letter);
                    Redriven::Stored
                }
            });
        }
        self.store(now, group, changes_for(added.into_values()), effects);
        Ok(results)
    }

    /// Divides the result of [`Self::deliverable`]. Its redriven records come first, up to about
    /// `max_bytes`.
    pub fn locate(&self, group: &GroupId, wanted: Vec<OffsetRange>, max_bytes: usize) -> Wanted {
        let known = self.find(group).ok();
        let Some(known) = known.filter(|it| !it.redriven.records.is_empty()) else {
            return Wanted::InLog(wanted);
        };
        let (mut records, mut bytes) = (Vec::new(), 0);
        // A record that only follows another one of its key cannot be locked without that one.
        let eligible = wanted.iter().flat_map(|it| known.order.eligible_in(*it));
        for record in eligible.flat_map(|it| known.redriven.within(it)) {
            bytes += size_of_record(record);
            if bytes > max_bytes && !records.is_empty() {
                break;
            }
            records.push(record.clone());
        }
        match records.is_empty() {
            true => Wanted::InLog(known.redriven.exclude(wanted)),
            false => Wanted::Redriven(records),
        }
    }

    /// Returns the record at an offset, if it is redriven and unfinished.
    pub fn redriven_record(&self, group: &GroupId, offset: Offset) -> Option<Record> {
        self.find(group).ok()?.redriven.get(offset).cloned()
    }

    /// Returns the time of the earliest redrive whose record is waiting or locked.
    pub fn first_redrive_time(&self, group: &GroupId) -> Option<TimestampMs> {
        let known = self.find(group).ok()?;
        let records = known.redriven.records.values();
        let due = records.filter(|it| {
            known.counts(it.offset).is_some() && known.delays.get(it.offset).is_none()
        });
        due.map(|it| it.timestamp).min()
    }
}

/// Returns the changes that make letters wait. They must be in ascending order.
fn changes_for(letters: impl Iterator<Item = Redrive>) -> Vec<Change> {
    let (mut waiting, mut details) = (Vec::new(), Box::<Details>::default());
    let (mut records, mut ids) = (Vec::new(), Vec::new());
    for Redrive {
        record,
        attributes,
        moved,
    } in letters
    {
        ids.extend(moved.iter().flat_map(|it| it.ids()));
        push_range(&mut waiting, record.offset.into());
        if attributes != Attributes::default() {
            details.attributes.push((record.offset, attributes));
        }
        records.push(record);
    }
    let scan = Change::Scan {
        scanned: waiting.clone(),
        waiting,
        details,
    };
    vec![scan, Change::Redrive(records), Change::Moved(ids)]
}

fn is_same_letter(first: &Record, second: &Record) -> bool {
    let [first, second] = [first, second].map(|it| headers::value(&it.headers, headers::REDRIVEN));
    first.is_some() && first == second
}
