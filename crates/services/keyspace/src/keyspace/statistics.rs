//! The figures for `INFO`, the metrics and the console.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quipu_coordinator::Now;

use super::Keyspace;
use crate::store::{DATABASES, Database, Key, Kind};

#[derive(Clone, Debug, Default)]
pub struct Statistics {
    /// The memory of keys, scripts and the outcomes of active sessions.
    pub used_bytes: usize,
    /// The highest use since this leader has loaded the keyspace.
    pub peak_bytes: usize,
    pub max_bytes: usize,
    pub keys: usize,
    /// The number of keys in each database, and the number of those with an expiry.
    pub databases: [(usize, usize); DATABASES as usize],
    pub scripts: usize,
    pub waiters: usize,
    /// The number of steps that this leader has refused for lack of memory.
    pub refusals: u64,
    /// The longest one comes first.
    pub longest_lists: Vec<ListStatistics>,
    /// The database, the key and the length of each, the largest first. Only the leader has them.
    pub largest_sorted_sets: Vec<(u8, Bytes, usize)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListStatistics {
    pub database: u8,
    pub key: Bytes,
    pub length: usize,
    /// The time since the older one of the two end elements was pushed.
    pub oldest_age: Duration,
    pub waiters: usize,
}

impl Keyspace {
    /// Describes up to `lists` lists, and as many sorted sets. The cost does not grow with the
    /// number of keys.
    pub fn statistics(&self, lists: usize, now: Now) -> Statistics {
        let databases = self.store.databases();
        let largest = |index: fn(&Database) -> &BTreeSet<(usize, Key)>| {
            let ends = databases
                .iter()
                .map(|it| index(it).iter().rev().take(lists));
            let mut largest = Vec::from_iter(ends.flatten());
            largest.sort_unstable();
            largest.into_iter().rev()
        };
        let longest = largest(|it| &it.lists).filter_map(|it| self.describe_list(&it.1, now));
        let sets = largest(|it| &it.sorted_sets).filter(|it| self.store.get(&it.1, now).is_some());
        let sets = sets.map(|(length, key)| (key.database, key.to_bytes(), *length));
        Statistics {
            used_bytes: self.used_bytes(),
            peak_bytes: self.peak_bytes.max(self.used_bytes()),
            max_bytes: self.max_bytes,
            keys: databases.iter().map(|it| it.objects.len()).sum(),
            databases: databases
                .each_ref()
                .map(|it| (it.objects.len(), it.expiries.len())),
            scripts: self.scripts.sources.by_hash.len(),
            waiters: self.waiters.count(),
            refusals: self.refusals,
            longest_lists: longest.take(lists).collect(),
            largest_sorted_sets: sets.take(lists).collect(),
        }
    }

    fn describe_list(&self, key: &Key, now: Now) -> Option<ListStatistics> {
        let list = &self.store.get(key, now)?.collection()?.elements;
        let pushed_ms = list.at(0)?.number.min(list.at(list.len() - 1)?.number);
        Some(ListStatistics {
            database: key.database,
            key: key.to_bytes(),
            length: list.len(),
            oldest_age: Duration::from_millis((now.wall.get() as u64).saturating_sub(pushed_ms)),
            waiters: self.waiters.line(key, Kind::List).count(),
        })
    }
}
