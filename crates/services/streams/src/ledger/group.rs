//! A group of a stream, as its records describe it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quipu_proto::internal::v1::{
    EntryId, PendingEntry, StreamConsumer, StreamGroupChange, StreamPosition,
};

/// Estimates of the memory, with the longest names.
const GROUP_BYTES: usize = 512;
const CONSUMER_BYTES: usize = 512;
const PENDING_BYTES: usize = 192;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Group {
    pub(super) position: StreamPosition,
    pub(super) pending: BTreeMap<EntryId, Pending>,
    pub(super) consumers: BTreeMap<Bytes, Consumer>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Pending {
    pub(super) consumer: Bytes,
    pub(super) delivered_ms: i64,
    pub(super) deliveries: u64,
    pub(super) bytes: u32,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Consumer {
    pub(super) stored: StreamConsumer,
    pub(super) pending: BTreeSet<EntryId>,
}

impl Pending {
    pub(super) fn to_entry(&self, id: EntryId) -> PendingEntry {
        PendingEntry {
            id: Some(id),
            delivered_ms: self.delivered_ms,
            deliveries: self.deliveries,
            bytes: self.bytes,
        }
    }

    pub(super) fn is_idle(&self, now_ms: i64, min_idle_ms: i64) -> bool {
        min_idle_ms <= 0 || now_ms.saturating_sub(self.delivered_ms) >= min_idle_ms
    }
}

impl Group {
    pub(super) fn bytes(&self) -> usize {
        GROUP_BYTES + self.consumers.len() * CONSUMER_BYTES + self.pending.len() * PENDING_BYTES
    }

    pub(super) fn apply(&mut self, change: &StreamGroupChange) {
        self.position = change.position.unwrap_or(self.position);
        if let Some(name) = &change.removed_consumer {
            for id in self.consumers.remove(name).unwrap_or_default().pending {
                self.pending.remove(&id);
            }
        }
        let ids = change.pending.iter().filter_map(|it| it.id);
        for id in ids.chain(change.finished.iter().copied()) {
            self.finish(id);
        }
        let Some(stored) = &change.consumer else {
            return;
        };
        let name = match self.consumers.get_key_value(&stored.name) {
            Some((name, _)) => name.clone(),
            None => Bytes::copy_from_slice(&stored.name),
        };
        let consumer = self.consumers.entry(name.clone()).or_default();
        consumer.stored = StreamConsumer { name, ..*stored };
        for entry in &change.pending {
            let pending = Pending {
                consumer: consumer.stored.name.clone(),
                delivered_ms: entry.delivered_ms,
                deliveries: entry.deliveries,
                bytes: entry.bytes,
            };
            self.pending.insert(entry.id.unwrap_or_default(), pending);
            consumer.pending.insert(entry.id.unwrap_or_default());
        }
    }

    /// Checks that each pending entry has one consumer.
    pub(super) fn assert_counts(&self) {
        let listed: usize = self.consumers.values().map(|it| it.pending.len()).sum();
        assert_eq!(
            listed,
            self.pending.len(),
            "the consumers list other entries than their group"
        );
    }

    fn finish(&mut self, id: EntryId) {
        if let Some(pending) = self.pending.remove(&id) {
            let owner = self.consumers.get_mut(&pending.consumer);
            let was_listed = owner.is_some_and(|it| it.pending.remove(&id));
            assert!(
                was_listed,
                "the consumer of a pending entry does not list it"
            );
        }
    }

    pub(super) fn rewind(&mut self, end: u64) {
        let lost = Vec::from_iter(self.pending.keys().copied().filter(|id| id.sequence > end));
        lost.into_iter().for_each(|id| self.finish(id));
        self.position.next = self.position.next.min(end);
        self.position.entries_read = self.position.entries_read.map(|it| it.min(end));
    }

    /// Returns the records that create this group.
    pub(super) fn changes(&self, name: &Bytes) -> impl Iterator<Item = StreamGroupChange> {
        let position = StreamGroupChange {
            position: Some(self.position),
            ..change_of(name)
        };
        let consumers = self.consumers.values().map(|it| StreamGroupChange {
            consumer: Some(it.stored.clone()),
            pending: it
                .pending
                .iter()
                .map(|id| self.pending[id].to_entry(*id))
                .collect(),
            ..change_of(name)
        });
        std::iter::once(position).chain(consumers)
    }
}

pub(super) fn change_of(group: &Bytes) -> StreamGroupChange {
    StreamGroupChange {
        name: group.clone(),
        ..StreamGroupChange::default()
    }
}
