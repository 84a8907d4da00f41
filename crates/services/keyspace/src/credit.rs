//! Tells the writes that store a taken job in a sorted set.
//!
//! Sidekiq stores a failed job that way, and Celery its copy of a running task. Both use any
//! connection, and the same command as for a new scheduled job. So each taken element allows one
//! such write to *each* sorted set, and a producer that fills one set takes nothing from another.

use std::collections::BTreeMap;

use crate::store::Key;

/// Only a worker can begin to use the credit of a further sorted set.
const MAX_SETS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// The elements that have left lists and sorted sets.
    taken: usize,
    /// For each sorted set, the value of `taken` up to which it has used its credit.
    spent: BTreeMap<Key, usize>,
}

impl Credit {
    pub(crate) fn earn(&mut self, elements: usize) {
        self.taken += elements;
    }

    /// Uses the credit of one of the `running` last elements. Returns whether there was any.
    pub(crate) fn spend(&mut self, set: &Key, running: usize, is_worker: bool) -> bool {
        let known = self.spent.get(set).copied();
        let spent = known.unwrap_or(0).max(self.taken.saturating_sub(running));
        if spent == self.taken || known.is_none() && self.spent.len() >= MAX_SETS && !is_worker {
            return false;
        }
        if known.is_none() && self.spent.len() >= MAX_SETS {
            self.spent.pop_last();
        }
        self.spent.insert(set.clone(), spent + 1);
        true
    }

    /// Forgets what was spent, once the keyspace has room.
    pub(crate) fn renew(&mut self) {
        self.spent.clear();
    }
}
