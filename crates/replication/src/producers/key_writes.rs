//! Tells a conditional append of the batches with its key that a search of the log cannot find:
//! those in flight, and those that follow the search.
//!
//! The keys of a batch are read only while somebody watches a key of its partition. A batch from
//! before that counts for every key. Keys are compared by their hashes, so a watcher can be told
//! too much, and never too little.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use quipu_model::RecordBatch;

use crate::protocol::pending_append::PendingAppend;

/// An idle partition keeps room for so many batches.
const IDLE_CAPACITY: usize = 4;

/// The batches in flight to one partition, and the watchers of its keys.
#[derive(Debug, Default)]
pub(crate) struct KeyWrites(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    in_flight: VecDeque<InFlight>,
    watchers: BTreeMap<WatcherId, Written>,
    next_number: u64,
}

#[derive(Debug)]
struct InFlight {
    pending_append: Arc<PendingAppend>,
    /// Sorted. `None` if they are not known.
    hashes: Option<Vec<u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId {
    hash: u64,
    number: u64,
}

/// Whether a batch with the key was proposed since its watch began. The append lock orders its
/// changes and the check that counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Written(Arc<AtomicBool>);

impl Written {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    fn set(&self) {
        self.0.store(true, Relaxed);
    }
}

/// The beginning of a watch.
pub(crate) struct Watcher {
    pub(crate) id: WatcherId,
    pub(crate) written: Written,
    /// The batches in flight that can have the key.
    pub(crate) earlier: Vec<Arc<PendingAppend>>,
}

impl KeyWrites {
    /// Begins a watch, which lasts until [`Self::unwatch`].
    pub(crate) fn watch(&self, key: &[u8]) -> Watcher {
        let (hash, written) = (hash_of(key), Written::default());
        let mut state = self.0.lock();
        let number = state.next_number;
        let id = WatcherId { hash, number };
        state.next_number += 1;
        state.watchers.insert(id, written.clone());
        let lacks_key = |hashes: &Vec<u64>| hashes.binary_search(&hash).is_err();
        let in_flight = state.in_flight.iter();
        let earlier = in_flight.filter(|it| !it.hashes.as_ref().is_some_and(lacks_key));
        Watcher {
            id,
            written,
            earlier: earlier.map(|it| Arc::clone(&it.pending_append)).collect(),
        }
    }

    /// Sets the flag, because the proposal of a cancelled append can outlive its watch.
    pub(crate) fn unwatch(&self, id: WatcherId) {
        let mut state = self.0.lock();
        state.watchers.remove(&id).iter().for_each(Written::set);
    }

    /// Notes a proposed batch. The caller holds the append lock.
    pub(crate) fn begin(&self, batch: &RecordBatch, pending_append: &Arc<PendingAppend>) {
        let is_watched = !self.0.lock().watchers.is_empty();
        let hashes = is_watched.then(|| hashes_of(batch)).flatten();
        let mut state = self.0.lock();
        match &hashes {
            None => state.watchers.values().for_each(Written::set),
            Some(hashes) => {
                for &hash in hashes {
                    let id = |number| WatcherId { hash, number };
                    let watchers = state.watchers.range(id(0)..=id(u64::MAX));
                    watchers.for_each(|(_, written)| written.set());
                }
            }
        }
        state.in_flight.push_back(InFlight {
            pending_append: Arc::clone(pending_append),
            hashes,
        });
    }

    /// Forgets a batch that has its outcome. That is usually the oldest one.
    pub(crate) fn end(&self, pending_append: &PendingAppend) {
        let in_flight = &mut self.0.lock().in_flight;
        let is_it = |it: &InFlight| std::ptr::eq(&*it.pending_append, pending_append);
        if let Some(index) = in_flight.iter().position(is_it) {
            in_flight.remove(index);
        }
        if in_flight.is_empty() {
            in_flight.shrink_to(IDLE_CAPACITY);
        }
    }
}

fn hash_of(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key)
}

fn hashes_of(batch: &RecordBatch) -> Option<Vec<u64>> {
    let mut hashes = Vec::new();
    if !batch.header().is_control() {
        let visit = |key: &[u8], _| {
            let hash = hash_of(key);
            if hashes.last() != Some(&hash) {
                hashes.push(hash);
            }
        };
        batch.visit_keys(visit).ok()?;
    }
    hashes.sort_unstable();
    hashes.dedup();
    Some(hashes)
}
