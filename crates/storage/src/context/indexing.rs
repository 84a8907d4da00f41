//! The partitions that have a key index, their shares of the memory, and their requests for upkeep.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use quipu_model::PartitionKey;

use super::StoppableWorker;

/// The memory for an entry of a full table. A table grows on while it is written, and so does the
/// room that its lists reserve.
const BYTES_PER_ENTRY: u64 = 64;
/// A search compares the hashes of a whole table, and holds the lock of its log meanwhile.
const MAX_TABLE_ENTRIES: usize = 32 << 10;
const MIN_TABLE_ENTRIES: usize = 8;

#[derive(Debug)]
pub(crate) struct Indexing {
    /// The entries of all tables together.
    entries: usize,
    partitions: Mutex<Partitions>,
    table_entries: AtomicUsize,
    pub(crate) worker: OnceLock<StoppableWorker>,
}

#[derive(Debug, Default)]
struct Partitions {
    /// Also those that only have files of an index left.
    all: BTreeSet<PartitionKey>,
    due: BTreeSet<PartitionKey>,
    last_visited: Option<PartitionKey>,
}

impl Indexing {
    pub(crate) fn new(table_bytes: u64) -> Self {
        Self {
            entries: (table_bytes / BYTES_PER_ENTRY) as usize,
            partitions: Mutex::default(),
            table_entries: MIN_TABLE_ENTRIES.into(),
            worker: OnceLock::new(),
        }
    }

    /// Returns the number of entries from which the table of a partition is written to a file.
    pub(crate) fn table_entries(&self) -> usize {
        self.table_entries.load(Relaxed)
    }

    /// Returns the same for a table that the worker derives and writes in one step.
    pub(crate) fn max_table_entries(&self) -> usize {
        self.share_of(1)
    }

    fn share_of(&self, partitions: usize) -> usize {
        (self.entries / partitions.max(1)).clamp(MIN_TABLE_ENTRIES, MAX_TABLE_ENTRIES)
    }

    pub(crate) fn add(&self, key: PartitionKey) {
        self.change(|all| all.insert(key));
        self.request(key);
    }

    pub(crate) fn remove(&self, key: PartitionKey) {
        self.change(|all| all.remove(&key));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeSet<PartitionKey>) -> bool) {
        let all = &mut self.partitions.lock().all;
        change(all);
        self.table_entries.store(self.share_of(all.len()), Relaxed);
    }

    /// Lets the worker visit a partition soon.
    pub(crate) fn request(&self, key: PartitionKey) {
        if self.keep_due(key)
            && let Some(worker) = self.worker.get()
        {
            worker.wake();
        }
    }

    /// Like [`Self::request`], but leaves the worker its rest. Returns whether the request is new.
    pub(crate) fn keep_due(&self, key: PartitionKey) -> bool {
        self.partitions.lock().due.insert(key)
    }

    pub(crate) fn make_all_due(&self) {
        let Partitions { all, due, .. } = &mut *self.partitions.lock();
        due.extend(&*all);
    }

    pub(crate) fn is_used(&self) -> bool {
        !self.partitions.lock().all.is_empty()
    }

    /// Returns the partitions in turn, so that a long backlog does not delay the others.
    pub(crate) fn take_due(&self) -> Option<PartitionKey> {
        let partitions = &mut *self.partitions.lock();
        let after = partitions.last_visited;
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let next = partitions.due.range((after, Bound::Unbounded)).next();
        let key = *next.or(partitions.due.first())?;
        partitions.due.remove(&key);
        partitions.last_visited = Some(key);
        Some(key)
    }
}
