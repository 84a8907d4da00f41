//! The last value of each key.
//!
//! When a topic gains partitions, a key moves, and its old partition keeps a record of it. A reader
//! gets the partitions in any order, so timestamps decide between them. For the same reason, a
//! tombstone must stay until all partitions are read up to its time.

use std::collections::HashMap;

use bytes::Bytes;
use quipu_model::TimestampMs;

/// Where a record comes from. The order is that between different partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    pub(super) timestamp: TimestampMs,
    pub(super) partition: u32,
}

impl Origin {
    fn replaces(self, held: Self) -> bool {
        self.partition == held.partition || self > held
    }
}

/// A decoded record. One without a value is a tombstone.
pub(super) struct Change<V> {
    pub(super) key: Bytes,
    pub(super) value: Option<V>,
    pub(super) origin: Origin,
}

struct Row<V> {
    value: V,
    origin: Origin,
}

/// A key is in at most one of the maps. It is a copy, because that of a record holds its message.
pub(super) struct Rows<V> {
    live: HashMap<Box<[u8]>, Row<V>>,
    tombstones: HashMap<Box<[u8]>, Origin>,
    aged: HashMap<Box<[u8]>, Origin>,
}

impl<V> Rows<V> {
    pub(super) fn new() -> Self {
        Self {
            live: HashMap::new(),
            tombstones: HashMap::new(),
            aged: HashMap::new(),
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        self.live.get(key).map(|it| &it.value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.live.iter().map(|(key, it)| (&**key, &it.value))
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    pub(super) fn apply(&mut self, Change { key, value, origin }: Change<V>) {
        let key = &*key;
        if let Some(row) = self.live.get_mut(key) {
            match value {
                _ if !origin.replaces(row.origin) => {}
                Some(value) => *row = Row { value, origin },
                None => {
                    self.live.remove(key);
                    self.tombstones.insert(key.into(), origin);
                }
            }
            return;
        }
        let deleted = self.tombstones.get(key).or_else(|| self.aged.get(key));
        if deleted.is_some_and(|it| !origin.replaces(*it)) {
            return;
        }
        self.tombstones.remove(key);
        self.aged.remove(key);
        match value {
            Some(value) => _ = self.live.insert(key.into(), Row { value, origin }),
            None => _ = self.tombstones.insert(key.into(), origin),
        }
    }

    /// Returns the number of tombstones that are not aged.
    pub(super) fn tombstones(&self) -> usize {
        self.tombstones.len()
    }

    /// Selects the present tombstones for [`Self::forget_aged`].
    pub(super) fn age_tombstones(&mut self) {
        self.aged.extend(std::mem::take(&mut self.tombstones));
    }

    pub(super) fn forget_aged(&mut self) {
        self.aged = HashMap::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(partition: u32, time: i64, value: Option<u8>) -> Change<u8> {
        let timestamp = TimestampMs::new(time);
        Change {
            key: Bytes::from_static(b"k"),
            value,
            origin: Origin {
                timestamp,
                partition,
            },
        }
    }

    #[test]
    fn the_later_record_of_two_partitions_wins_in_any_order() {
        let values = [(Some(1), Some(2)), (Some(1), None), (None, Some(2))];
        for (old, new) in values {
            for is_reversed in [false, true] {
                let mut changes = [change(1, 10, old), change(0, 20, new)];
                if is_reversed {
                    changes.reverse();
                }
                let mut rows = Rows::new();
                for change in changes {
                    rows.age_tombstones();
                    rows.apply(change);
                }
                assert_eq!(rows.get(b"k").copied(), new);
            }
        }
    }

    #[test]
    fn offsets_decide_within_a_partition() {
        let mut rows = Rows::new();
        for (time, value) in [(30, Some(1)), (20, None), (10, Some(3)), (5, Some(4))] {
            rows.apply(change(0, time, value));
            assert_eq!(rows.get(b"k").copied(), value);
        }
    }
}
