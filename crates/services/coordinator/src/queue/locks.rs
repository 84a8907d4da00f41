//! The records that members hold, with the time at which each lock expires.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use quipu_model::Offset;

use super::{
    range::{OffsetRange, push_range},
    runs::Runs,
};
use crate::group::MemberId;

/// A time or duration in tenths of a second, which needs 4 bytes. Times count from the moment at
/// which the state was loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tenths(pub(super) u32);

impl Tenths {
    const MILLIS: u128 = 100;

    /// Converts a duration and rounds it down.
    pub(super) fn floor(duration: Duration) -> Self {
        Self(u32::try_from(duration.as_millis() / Self::MILLIS).unwrap_or(u32::MAX))
    }

    /// Converts a duration and rounds it up.
    pub(super) fn ceil(duration: Duration) -> Self {
        let tenths = duration.as_nanos().div_ceil(Self::MILLIS * 1_000_000);
        Self(u32::try_from(tenths).unwrap_or(u32::MAX))
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    pub(super) fn since(self, earlier: Self) -> Self {
        Self(self.0.saturating_sub(earlier.0))
    }

    pub(super) fn duration(self) -> Duration {
        Duration::from_millis(u64::from(self.0) * 100)
    }
}

/// How often a record was delivered, and how many of these deliveries failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) deliveries: u16,
    pub(super) failures: u16,
}

impl Counts {
    /// Returns the counts after one more delivery.
    pub(super) fn delivered(self) -> Self {
        Self {
            deliveries: self.deliveries.saturating_add(1),
            ..self
        }
    }

    /// Returns the counts after the last delivery has failed.
    pub(super) fn failed(self) -> Self {
        Self {
            failures: self.failures.saturating_add(1),
            ..self
        }
    }
}

/// The lock of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) holder: HolderIndex,
    pub(super) until: Tenths,
    pub(super) counts: Counts,
}

/// The locked records of a group.
#[derive(Debug, Default)]
pub(super) struct Locks {
    runs: Runs<Lock>,
    /// The first offset of each run, by the end of its lock.
    deadlines: BTreeSet<(Tenths, Offset)>,
    holders: Holders,
}

impl Locks {
    /// The approximate memory of a run and of its deadline, in bytes.
    const RUN_BYTES: usize = 88;

    /// Returns the number of locked records.
    pub(super) fn records(&self) -> u64 {
        self.runs.records()
    }

    /// Returns the number of records that a member holds.
    pub(super) fn held_records(&self, member: &MemberId) -> u64 {
        let index = self.holders.index(member);
        index.map_or(0, |index| self.holders.held_records(index))
    }

    pub(super) fn holder(&self, member: &MemberId) -> Option<HolderIndex> {
        self.holders.index(member)
    }

    pub(super) fn is_held_by(&self, offset: Offset, member: &MemberId) -> bool {
        let lock = self.runs.get(offset);
        lock.is_some_and(|lock| self.holder(member) == Some(lock.holder))
    }

    pub(super) fn holder_id(&self, lock: Lock) -> Option<&MemberId> {
        self.holders.id(lock.holder)
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.runs.first_offset()
    }

    pub(super) fn next_deadline(&self) -> Option<Tenths> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.runs.len() * Self::RUN_BYTES + self.holders.memory_bytes()
    }

    /// Locks records that are not locked.
    pub(super) fn insert(
        &mut self,
        range: OffsetRange,
        member: &MemberId,
        until: Tenths,
        counts: Counts,
    ) {
        let holder = self.holders.add(member, range.len());
        let lock = Lock {
            holder,
            until,
            counts,
        };
        if self.runs.insert(range, lock) {
            self.deadlines.insert((until, range.first));
        }
    }

    /// Removes the locks in a range. Returns the records that were locked, in order.
    pub(super) fn remove(&mut self, range: OffsetRange) -> Vec<(OffsetRange, Lock)> {
        self.split_at_edges(range);
        let removed = self.runs.remove(range);
        for (run, lock) in &removed {
            self.deadlines.remove(&(lock.until, run.first));
            self.holders.remove(lock.holder, run.len());
        }
        removed
    }

    /// Changes the time until which the records in a range are locked.
    pub(super) fn renew(&mut self, range: OffsetRange, until: Tenths) {
        self.split_at_edges(range);
        for (first, lock) in self.runs.values_mut(range) {
            self.deadlines.remove(&(lock.until, first));
            self.deadlines.insert((until, first));
            lock.until = until;
        }
    }

    fn split_at_edges(&mut self, range: OffsetRange) {
        for edge in [range.first, range.end] {
            if let Some(lock) = self.runs.split(edge) {
                self.deadlines.insert((lock.until, edge));
            }
        }
    }

    /// Returns the locked records in a range, in order.
    pub(super) fn overlapping(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (OffsetRange, Lock)> + '_ {
        self.runs.overlapping(range)
    }

    /// Returns the records that a member holds, in order.
    pub(super) fn held_by(&self, member: &MemberId) -> Vec<OffsetRange> {
        let Some(index) = self.holders.index(member) else {
            return Vec::new();
        };
        let mut left = self.holders.held_records(index);
        let all = OffsetRange::new(Offset::ZERO, OffsetRange::MAX_END);
        let mut held = Vec::new();
        let mut runs = self.runs.overlapping(all);
        while left > 0
            && let Some((run, lock)) = runs.next()
        {
            if lock.holder == index {
                left = left.saturating_sub(run.len());
                push_range(&mut held, run);
            }
        }
        held
    }

    /// Returns the records whose locks have expired, in order, from at most `max_runs` runs.
    pub(super) fn expired(&self, now: Tenths, max_runs: usize) -> Vec<OffsetRange> {
        let due = self.deadlines.iter().take_while(|(until, _)| *until <= now);
        let mut firsts: Vec<_> = due.take(max_runs).map(|(_, first)| *first).collect();
        firsts.sort_unstable();
        let mut expired = Vec::new();
        for first in firsts {
            let behind = OffsetRange::new(first, OffsetRange::MAX_END);
            if let Some((run, _)) = self.runs.overlapping(behind).next() {
                push_range(&mut expired, run);
            }
        }
        expired
    }
}

/// The position of a member in [`Holders`]. A lock stores this 4-byte index instead of the member
/// id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HolderIndex(u32);

/// The members that hold records.
#[derive(Debug, Default)]
struct Holders {
    indexes: HashMap<MemberId, HolderIndex>,
    /// Each member with the number of its records. Unused entries have no member.
    holders: Vec<(Option<MemberId>, u64)>,
    unused: Vec<HolderIndex>,
}

impl Holders {
    /// The approximate memory of a member, including a name of usual length.
    const HOLDER_BYTES: usize = 160;

    fn index(&self, member: &MemberId) -> Option<HolderIndex> {
        self.indexes.get(member).copied()
    }

    fn id(&self, index: HolderIndex) -> Option<&MemberId> {
        self.holders.get(index.0 as usize)?.0.as_ref()
    }

    fn held_records(&self, index: HolderIndex) -> u64 {
        let holder = self.holders.get(index.0 as usize);
        holder.map_or(0, |(_, records)| *records)
    }

    fn memory_bytes(&self) -> usize {
        self.indexes.len() * Self::HOLDER_BYTES
    }

    /// Counts more records for a member.
    fn add(&mut self, member: &MemberId, records: u64) -> HolderIndex {
        let index = self.index(member).unwrap_or_else(|| {
            let index = self.unused.pop().unwrap_or_else(|| {
                self.holders.push((None, 0));
                HolderIndex(self.holders.len() as u32 - 1)
            });
            self.indexes.insert(member.clone(), index);
            index
        });
        if let Some(holder) = self.holders.get_mut(index.0 as usize) {
            *holder = (Some(member.clone()), holder.1 + records);
        }
        index
    }

    /// Counts fewer records for a member, and forgets it when it holds none.
    fn remove(&mut self, index: HolderIndex, records: u64) {
        let Some((member, held)) = self.holders.get_mut(index.0 as usize) else {
            return;
        };
        assert!(
            records <= *held,
            "{records} of {held} locks of a member end"
        );
        *held -= records;
        if *held == 0
            && let Some(member) = member.take()
        {
            self.indexes.remove(&member);
            self.unused.push(index);
        }
    }
}
