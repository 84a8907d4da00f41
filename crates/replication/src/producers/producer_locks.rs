//! Keeps the batches of a transactional producer in order while one waits for the coordinator.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use quipu_model::ProducerId;
use tokio::sync::Mutex;

/// One fair lock for each producer that is appending.
#[derive(Debug, Default)]
pub(crate) struct ProducerLocks(parking_lot::Mutex<HashMap<ProducerId, Weak<Mutex<()>>>>);

impl ProducerLocks {
    pub(crate) fn of(&self, producer: ProducerId) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&producer).and_then(Weak::upgrade) {
            return lock;
        }
        // The map grows only if all of its locks are in use.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        locks.insert(producer, Arc::downgrade(&lock));
        lock
    }
}
