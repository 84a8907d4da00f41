//! Decides which waiting records a group may deliver, and in which order.
//!
//! The result depends only on the current states of the records, not on their history. A replay
//! that begins with a snapshot therefore arrives at the same order.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    num::NonZeroU64,
};

use quipu_model::{Offset, TimestampMs};

use super::{
    parked::Level,
    range::{OffsetRange, sort_ranges},
    runs::Runs,
};
use crate::counts::resized;

/// The hash of a record's key. If two keys have the same hash, they only lose parallelism.
pub type KeyHash = NonZeroU64;

/// The properties of a record that affect its delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Records with the same key are delivered one after another.
    pub key: Option<KeyHash>,
    /// 0 to 9.
    pub priority: u8,
    pub expires_at: Option<TimestampMs>,
}

impl Attributes {
    /// The expiry of a record that must not be delivered. It has passed by any clock.
    pub const UNDELIVERABLE: TimestampMs = TimestampMs::new(0);
}

/// An index of the unfinished records of a group.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// The attributes of the records that have any.
    attributes: BTreeMap<Offset, Attributes>,
    /// The waiting records that can be delivered, by priority. A record with a key is eligible if
    /// the key is not busy and has no earlier waiting record.
    eligible: BTreeMap<u8, Runs<()>>,
    /// The waiting records that have a key.
    keyed: BTreeSet<(KeyHash, Offset)>,
    /// The number of locked or delayed records of each key that has any.
    busy: HashMap<KeyHash, u32>,
    /// The number of waiting records that have attributes.
    described: usize,
}

impl Order {
    /// One of this many deliveries ignores priorities, so that low priorities do not starve.
    const OLDEST_FIRST_INTERVAL: u64 = 8;

    /// Returns the approximate memory for waiting records.
    pub(super) fn waiting_bytes(&self) -> usize {
        let runs: usize = self.eligible.values().map(Runs::len).sum();
        80 * self.described + 28 * (runs + self.keyed.len())
    }

    /// Returns the approximate memory for all other records.
    pub(super) fn other_bytes(&self) -> usize {
        80 * self.attributes.len().saturating_sub(self.described) + 28 * self.busy.len()
    }

    /// Returns the number of priorities that have eligible records.
    pub(super) fn levels(&self) -> usize {
        self.eligible.values().filter(|it| it.records() > 0).count()
    }

    /// Returns the number of eligible records with this priority or a higher one.
    pub(super) fn eligible_from(&self, priority: u8) -> u64 {
        let levels = self.eligible.range(priority..);
        levels.map(|(_, it)| it.records()).sum()
    }

    /// Returns the approximate number of waiting records of a level.
    pub(super) fn waiting_at(&self, level: Level) -> u64 {
        let keyed = if level == 0 { self.keyed.len() } else { 0 };
        self.eligible.get(&level).map_or(0, Runs::records) + keyed as u64
    }

    pub(super) fn attributes(
        &self,
        range: OffsetRange,
    ) -> impl Iterator<Item = (Offset, Attributes)> + '_ {
        let known = self.attributes.range(range.bounds());
        known.map(|(offset, attributes)| (*offset, *attributes))
    }

    /// Sets the attributes of records that are neither waiting nor busy.
    pub(super) fn describe(&mut self, attributes: &[(Offset, Attributes)]) {
        self.attributes.extend(attributes.iter().copied());
    }

    /// Removes the attributes of records that are neither waiting nor busy.
    pub(super) fn forget(&mut self, range: OffsetRange) {
        self.attributes
            .extract_if(range.bounds(), |_, _| true)
            .for_each(drop);
    }

    /// Notes that records begin or cease to wait for a member.
    pub(super) fn set_waiting(&mut self, range: OffsetRange, is_waiting: bool) {
        let mut position = range.first;
        for (offset, attributes) in self.attributes(range).collect::<Vec<_>>() {
            self.set_eligible(OffsetRange::new(position, offset), 0, is_waiting);
            position = offset.plus(1);
            self.described = resized(self.described, is_waiting.into(), (!is_waiting).into());
            let Some(key) = attributes.key else {
                self.set_eligible(offset.into(), attributes.priority, is_waiting);
                continue;
            };
            let before = self.head(key);
            match is_waiting {
                true => self.keyed.insert((key, offset)),
                false => self.keyed.remove(&(key, offset)),
            };
            self.replace_head(key, before);
        }
        self.set_eligible(range.starting_at(position), 0, is_waiting);
    }

    /// Notes that records begin or cease to block the later records of their keys.
    pub(super) fn set_busy(&mut self, range: OffsetRange, is_busy: bool) {
        let keys: Vec<_> = self
            .attributes(range)
            .filter_map(|(_, it)| it.key)
            .collect();
        for key in keys {
            let before = self.head(key);
            let count = self.busy.entry(key).or_default();
            match is_busy {
                true => *count += 1,
                false if *count > 1 => *count -= 1,
                false => drop(self.busy.remove(&key)),
            }
            self.replace_head(key, before);
        }
    }

    /// Returns whether any record waits for an earlier record of its key, or could do so.
    pub(super) fn has_waiting_keys(&self) -> bool {
        !self.keyed.is_empty()
    }

    /// Returns the eligible record of a key.
    fn head(&self, key: KeyHash) -> Option<Offset> {
        match self.busy.contains_key(&key) {
            true => None,
            false => self.waiting_with(key, Offset::ZERO).next(),
        }
    }

    fn waiting_with(&self, key: KeyHash, from: Offset) -> impl Iterator<Item = Offset> + '_ {
        let waiting = self.keyed.range((key, from)..=(key, OffsetRange::MAX_END));
        waiting.map(|(_, offset)| *offset)
    }

    fn replace_head(&mut self, key: KeyHash, before: Option<Offset>) {
        let after = self.head(key);
        for (head, is_eligible) in [(before, false), (after, true)] {
            if let Some(head) = head.filter(|_| before != after) {
                let priority = self.attributes.get(&head).map_or(0, |it| it.priority);
                self.set_eligible(head.into(), priority, is_eligible);
            }
        }
    }

    fn set_eligible(&mut self, range: OffsetRange, priority: u8, is_eligible: bool) {
        let level = self.eligible.entry(priority).or_default();
        match is_eligible {
            _ if range.is_empty() => {}
            true => drop(level.insert(range, ())),
            false => drop(level.remove(range)),
        }
    }

    /// Returns the eligible records of a range, in ascending order.
    pub(super) fn eligible_in(&self, range: OffsetRange) -> Vec<OffsetRange> {
        let levels = self.eligible.values().filter(|level| level.records() > 0);
        sort_ranges(
            levels
                .flat_map(|level| level.overlapping(range))
                .map(|(run, ())| run)
                .collect(),
        )
    }

    /// Returns the next eligible records, in ascending order. `delivered` is the number of records
    /// that the group has delivered before, or `None` if priorities are strict. `first_usable`
    /// returns the first part of a run that may be selected.
    pub(super) fn select(
        &self,
        max_records: u64,
        delivered: Option<u64>,
        first_usable: impl Fn(OffsetRange) -> Option<OffsetRange>,
    ) -> Vec<OffsetRange> {
        let interval = Self::OLDEST_FIRST_INTERVAL;
        let oldest = delivered.map_or(0, |before| (before % interval + max_records) / interval);
        let levels = self
            .eligible
            .values()
            .rev()
            .filter(|level| level.records() > 0);
        // Each level, with the offset from which its records are not selected yet.
        let mut levels: Vec<_> = levels.map(|level| (level, Offset::ZERO)).collect();
        let mut selected = Vec::new();
        for (mut left, by_priority) in [(max_records - oldest, true), (oldest, false)] {
            while left > 0 {
                let mut heads = levels.iter_mut().filter_map(|(level, from)| {
                    let run = level
                        .overlapping(OffsetRange::ALL.starting_at(*from))
                        .find_map(|(run, ())| first_usable(run));
                    *from = run.map_or(OffsetRange::MAX_END, |run| run.first);
                    Some((run?.take(left), from))
                });
                let next = match by_priority {
                    true => heads.next(),
                    false => heads.min_by_key(|(run, _)| run.first),
                };
                let Some((run, from)) = next else { break };
                *from = run.end;
                left -= run.len();
                selected.push(run);
            }
        }
        sort_ranges(selected)
    }

    /// Adds the waiting records that follow the given ones in their keys, up to a total of
    /// `max_records`. The records of a key end before the first one that is not available.
    pub(super) fn with_followers(
        &self,
        mut heads: Vec<OffsetRange>,
        max_records: u64,
        is_available: impl Fn(Offset) -> bool,
    ) -> Vec<OffsetRange> {
        let left = max_records.saturating_sub(heads.iter().map(|run| run.len()).sum());
        let described = heads.iter().flat_map(|run| self.attributes(*run));
        let keyed = described.filter_map(|(offset, attributes)| Some((attributes.key?, offset)));
        let followers = keyed.flat_map(|(key, head)| {
            self.waiting_with(key, head.plus(1))
                .take_while(|offset| is_available(*offset))
        });
        let followers: Vec<_> = followers
            .take(left as usize)
            .map(OffsetRange::from)
            .collect();
        heads.extend(followers);
        sort_ranges(heads)
    }
}
