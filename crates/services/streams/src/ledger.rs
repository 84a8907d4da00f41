//! The state of a stream beside its log: its groups, and the entries that were removed.

mod claims;
mod deliveries;
mod group;
mod lifetime;
mod membership;
mod memory;
mod progress;
mod summaries;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::{Bound, Range},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use quipu_coordinator::{
    DecodeError, EffectsOf, Now, RecoveredEnd, Rewritten, StateMachine, StoredRecord, TopicsView,
};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::OffsetGaps;
use quipu_proto::internal::v1::{
    DeletedEntries, EntryId, StreamGroupChange, StreamHead, StreamRecord, stream_record::Change,
};

pub(crate) use self::{
    claims::Claim,
    deliveries::{Delivery, Plan, Reader},
    lifetime::Deadline,
    memory::{LedgerMemory, LedgerShare},
};
use self::{group::Group, progress::Tally};
use crate::{
    extent::Extent,
    id::{IdExt, TRIM_STEP},
};

/// The limit for ranges of deleted entries with other entries between them.
const MAX_GAPS: usize = 100_000;
const GAP_BYTES: usize = 32;
const RECENT_DELIVERIES: usize = 1024;

pub(crate) type Effects = EffectsOf<Ledger>;

#[derive(Debug)]
pub(crate) struct Stored(Change);

impl StoredRecord for Stored {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let mut value = Vec::with_capacity(self.0.encoded_len());
        self.0.encode(&mut value);
        (vec![b's'], Some(value))
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        match key.ok_or(DecodeError::MissingKey)? {
            b"" => Ok(None),
            b"s" => {
                let change = StreamRecord::decode(value.unwrap_or_default())?.change;
                Ok(Some(Self(change.ok_or(DecodeError::UnknownFormat)?)))
            }
            _ => Err(DecodeError::UnknownKeyKind),
        }
    }
}

/// What a trim keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kept {
    Last(u64),
    From(u64),
}

/// Removes old entries below `end`, at most `limit` of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trim {
    pub(crate) kept: Kept,
    pub(crate) is_approximate: bool,
    pub(crate) end: u64,
    pub(crate) limit: u64,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    /// Its start can be behind that of the extent.
    head: StreamHead,
    /// Readers keep a copy while they read the log.
    extent: Arc<Extent>,
    /// The gaps of the log, which the extent has among its deleted entries.
    gaps: OffsetGaps,
    groups: BTreeMap<Bytes, Group>,
    group_bytes: usize,
    tallies: BTreeMap<Bytes, Tally>,
    /// The tokens and the offsets of the last deliveries. The record of a consumer has only its own
    /// last one, but several connections can use its name.
    recent: VecDeque<(u64, Range<u64>)>,
    memory: LedgerShare,
    logged_bytes: usize,
    deadline: Deadline,
    next_tick: Option<Duration>,
}

pub(crate) fn full(message: impl Into<String>) -> BrokerError {
    BrokerError::new(Reason::GroupLimit, message.into())
}

impl Ledger {
    pub(crate) fn new(memory: LedgerShare) -> Self {
        Self {
            head: StreamHead::default(),
            extent: Arc::default(),
            gaps: OffsetGaps::default(),
            groups: BTreeMap::new(),
            group_bytes: 0,
            tallies: BTreeMap::new(),
            recent: VecDeque::new(),
            memory,
            logged_bytes: 0,
            deadline: Deadline::default(),
            next_tick: None,
        }
    }

    pub(crate) fn extent(&self) -> Arc<Extent> {
        Arc::clone(&self.extent)
    }

    pub(crate) fn head(&self) -> StreamHead {
        StreamHead {
            start: self.extent.start(),
            ..self.head
        }
    }

    fn group(&self, name: &[u8]) -> Result<&Group, BrokerError> {
        let missing = || BrokerError::new(Reason::UnknownGroup, "the stream has no such group");
        self.groups.get(name).ok_or_else(missing)
    }

    fn write(&mut self, change: Change, effects: &mut Effects) {
        self.apply(&change);
        effects.records.push(Stored(change));
    }

    fn apply(&mut self, change: &Change) {
        self.logged_bytes += change.encoded_len() + 16;
        match change {
            Change::Head(head) => {
                self.head = *head;
                self.trim_extent(head.start);
            }
            Change::Deleted(deleted) => {
                let extent = Arc::make_mut(&mut self.extent);
                for [first, end] in deleted.bounds.as_chunks().0 {
                    extent.delete(*first..*end);
                }
            }
            Change::Group(change) => self.change_group(change),
            Change::RemovedGroup(name) => {
                self.tallies.remove(name);
                self.group_bytes -= self.groups.remove(name).map_or(0, |it| it.bytes());
            }
            Change::RewoundTo(end) => {
                self.recent.clear();
                Arc::make_mut(&mut self.extent).rewind(*end);
                self.groups.values_mut().for_each(|it| it.rewind(*end));
                self.group_bytes = self.groups.values().map(Group::bytes).sum();
            }
        }
        self.memory.set(self.sizes().1);
    }

    fn change_group(&mut self, change: &StreamGroupChange) {
        if let Some(consumer) = change.position.and(change.consumer.as_ref()) {
            self.recent.truncate(RECENT_DELIVERIES - 1);
            self.recent
                .push_front((consumer.token, consumer.first..consumer.end));
        }
        let group = match self.groups.get_mut(&change.name) {
            Some(group) => {
                self.group_bytes -= group.bytes();
                group
            }
            // A slice would keep the whole request in memory.
            None => self
                .groups
                .entry(Bytes::copy_from_slice(&change.name))
                .or_default(),
        };
        group.apply(change);
        if cfg!(debug_assertions) && group.consumers.len() < 100 {
            group.assert_counts();
        }
        self.group_bytes += group.bytes();
    }

    fn trim_extent(&mut self, start: u64) {
        if start > self.extent.start() {
            Arc::make_mut(&mut self.extent).trim(start);
        }
    }

    /// Follows what has happened to the log. Each event begins with this.
    pub(crate) fn follow_log(
        &mut self,
        start: u64,
        recovered: Option<RecoveredEnd>,
        gaps: OffsetGaps,
        effects: &mut Effects,
    ) {
        self.gaps = gaps;
        let recovered = recovered.filter(|it| it.at.get() != self.head.recovered_at_ms);
        if let Some(end) = recovered {
            self.write(Change::RewoundTo(end.offset.get()), effects);
        }
        let gaps = self.gaps.iter().map(|it| [it.start.get(), it.end.get()]);
        let new = gaps.filter(|[start, end]| self.extent.count(*start, *end) > 0);
        let bounds = Vec::from_iter(new.flatten());
        if !bounds.is_empty() {
            self.write(Change::Deleted(DeletedEntries { bounds }), effects);
        }
        if let Some(end) = recovered {
            let head = StreamHead {
                recovered_at_ms: end.at.get(),
                ..self.head()
            };
            self.write(Change::Head(head), effects);
        }
        self.trim_extent(start);
    }

    /// Returns the start after a trim, and the number of entries before it.
    pub(crate) fn plan_trim(&self, trim: Trim) -> (u64, u64) {
        let extent = &self.extent;
        let mut start = match trim.kept {
            Kept::Last(count) => extent.after(extent.count(0, trim.end).saturating_sub(count)),
            Kept::From(offset) => offset,
        };
        start = start.min(extent.after(trim.limit)).min(trim.end);
        if trim.is_approximate && start < trim.end {
            start -= start % TRIM_STEP;
        }
        (start, extent.count(0, start))
    }

    /// Returns the number of removed entries.
    pub(crate) fn trim(&mut self, trim: Trim, effects: &mut Effects) -> u64 {
        let (start, removed) = self.plan_trim(trim);
        if removed > 0 {
            assert!(
                self.extent.start() < start && start <= trim.end,
                "a trim moves the start to {start}"
            );
            self.write(Change::Head(StreamHead { start, ..self.head }), effects);
        }
        removed
    }

    /// Removes entries of the log, whose ids are sorted and distinct. Returns their number.
    pub(crate) fn delete(
        &mut self,
        mut ids: Vec<EntryId>,
        effects: &mut Effects,
    ) -> Result<u64, BrokerError> {
        ids.retain(|id| self.extent.contains(id.offset()));
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else {
            return Ok(0);
        };
        // A deletion at the start or beside a gap must stay possible, because it frees the limit.
        let has_neighbor = |id: &EntryId| !self.extent.contains(id.offset().saturating_sub(1));
        let adds_gap = first.offset() > 0 && !has_neighbor(first) || ids.len() > 1;
        if adds_gap && self.extent.gaps().len() >= MAX_GAPS {
            return Err(full(format!(
                "the stream has {MAX_GAPS} gaps of deleted entries: delete its oldest entries one by one, or use XTRIM"
            )));
        }
        let head = StreamHead {
            max_deleted: self.head.max_deleted.max(Some(*last)),
            ..self.head()
        };
        let bounds = ids
            .iter()
            .flat_map(|id| [id.offset(), id.sequence])
            .collect();
        self.write(Change::Head(head), effects);
        self.write(Change::Deleted(DeletedEntries { bounds }), effects);
        Ok(ids.len() as u64)
    }

    /// Stores the time of the last entry before it leaves the log.
    pub(crate) fn keep_last_time(&mut self, last_ms: u64, effects: &mut Effects) {
        let head = StreamHead {
            last_ms,
            ..self.head()
        };
        self.write(Change::Head(head), effects);
    }
}

impl StateMachine for Ledger {
    type Record = Stored;
    type Reply = ();
    /// The ledger was loaded, a group was moved or removed, or the time of the stream has passed.
    type Notification = ();

    fn replay(&mut self, record: Stored) {
        self.apply(&record.0);
    }

    fn on_loaded(&mut self, now: Now, _: Arc<TopicsView>, effects: &mut Effects) {
        self.share_deadline();
        self.schedule(now);
        effects.notifications.push(());
    }

    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut Effects) {}

    fn next_deadline(&self) -> Option<Duration> {
        self.next_tick
    }

    fn tick(&mut self, now: Now, effects: &mut Effects) {
        if self.is_due(now.wall.get()) {
            effects.notifications.push(());
        }
        self.schedule(now);
    }
}

impl Rewritten for Ledger {
    fn sizes(&self) -> (usize, usize) {
        let gap_bytes = self.extent.gaps().len() * GAP_BYTES;
        (self.logged_bytes, self.group_bytes + gap_bytes)
    }

    /// Writes one group. The first call also writes the head and the gaps.
    fn rewrite(&mut self, after: Option<Bytes>, effects: &mut Effects) -> Option<Bytes> {
        let mut changes = Vec::new();
        if after.is_none() {
            self.logged_bytes = 0;
            let bounds = self
                .extent
                .gaps()
                .flat_map(|it| [it.start, it.end])
                .collect();
            changes.extend([
                Change::Head(self.head()),
                Change::Deleted(DeletedEntries { bounds }),
            ]);
        }
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.groups.range((from, Bound::Unbounded)).next();
        changes.extend(
            next.iter()
                .flat_map(|(name, it)| it.changes(name))
                .map(Change::Group),
        );
        self.logged_bytes += changes.iter().map(Change::encoded_len).sum::<usize>();
        effects.records.extend(changes.into_iter().map(Stored));
        next.map(|it| it.0.clone())
    }
}
