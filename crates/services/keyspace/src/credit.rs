//! Tells the writes that store a taken job in a sorted set.
//!
//! Sidekiq stores a failed job that way, and Celery its copy of a running task. Both use any
//! connection, and the same command as for a new scheduled job. So each taken element allows one
//! such write to *each* sorted set, and a producer that fills one set takes nothing from another.
//! A set that often asks for more is filled by a producer, which then gets no credit for a while.

use std::{collections::BTreeMap, time::Duration};

use crate::store::Key;

/// Only a worker can begin to use the credit of a further sorted set.
const MAX_SETS: usize = 1024;
/// A new leader may not know some running jobs, so a few refusals prove no producer.
const MAX_REFUSALS: u32 = 32;
const BLOCK_TIME: Duration = Duration::from_secs(60);

/// What a sorted set has used.
#[derive(Clone, Copy, Debug, Default)]
struct Use {
    /// The value of `taken` up to which it has used its credit.
    spent: usize,
    refusals: u32,
    blocked_until: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// The elements that have left lists and sorted sets.
    taken: usize,
    sets: BTreeMap<Key, Use>,
}

impl Credit {
    pub(crate) fn earn(&mut self, elements: usize) {
        self.taken += elements;
    }

    /// Uses the credit of one of the `running` last elements. Returns whether there was any.
    pub(crate) fn spend(
        &mut self,
        set: &Key,
        running: usize,
        is_worker: bool,
        now: Duration,
    ) -> bool {
        if self.sets.len() >= MAX_SETS && !self.sets.contains_key(set) {
            if !is_worker {
                return false;
            }
            self.sets.pop_last();
        }
        let used = self.sets.entry(set.clone()).or_default();
        if now < used.blocked_until && !is_worker {
            used.spent = self.taken;
            return false;
        }
        used.spent = used.spent.max(self.taken.saturating_sub(running));
        if used.spent < self.taken {
            used.spent += 1;
            return true;
        }
        used.refusals = (used.refusals + 1) % MAX_REFUSALS;
        if used.refusals == 0 {
            used.blocked_until = now + BLOCK_TIME;
        }
        false
    }

    /// Forgets what was spent, once the keyspace has room.
    pub(crate) fn renew(&mut self) {
        self.sets.clear();
    }
}
