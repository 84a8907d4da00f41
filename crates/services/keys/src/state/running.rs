//! The single commands for streams that run on this node.

use std::{
    collections::HashSet,
    hash::{BuildHasher, Hash, RandomState},
};

use parking_lot::Mutex;
use quipu_keyspace::Era;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

/// Streams share these, so that a command needs no entry of its own in a table.
const SLOTS: usize = 1024;
/// A full memory starts again, which costs each stream one more question.
const MAX_FINISHED: usize = 50_000;

/// A command counts as running until this is dropped.
#[derive(Debug)]
pub(crate) struct Entered {
    _tokens: Vec<TaskTrackerToken>,
}

pub(crate) struct Running {
    /// New commands join the last tracker of a slot. All others are closed.
    slots: Box<[Mutex<Vec<TaskTracker>>]>,
    /// The era of the last transaction that has waited for commands of this node.
    era: Mutex<Era>,
    /// The hashes of the waits that the transactions of this node need not repeat.
    finished: Mutex<HashSet<u64>>,
    hasher: RandomState,
}

impl Default for Running {
    fn default() -> Self {
        Self {
            slots: Box::from_iter((0..SLOTS).map(|_| Mutex::default())),
            era: Mutex::default(),
            finished: Mutex::default(),
            hasher: RandomState::new(),
        }
    }
}

impl Running {
    fn slot(&self, stream: &[u8]) -> &Mutex<Vec<TaskTracker>> {
        &self.slots[crc32fast::hash(stream) as usize % SLOTS]
    }

    pub(crate) fn era(&self) -> Era {
        *self.era.lock()
    }

    pub(crate) fn enter(&self, streams: &[impl AsRef<[u8]>]) -> Entered {
        let tokens = streams.iter().map(|stream| {
            let mut trackers = self.slot(stream.as_ref()).lock();
            if let Some(open) = trackers.last().filter(|it| !it.is_closed()) {
                return open.token();
            }
            trackers.retain(|it| !it.is_empty());
            trackers.push_mut(TaskTracker::new()).token()
        });
        Entered {
            _tokens: tokens.collect(),
        }
    }

    /// Returns a future that waits for the commands that run on some streams now.
    pub(crate) fn finish<K: AsRef<[u8]>>(
        &self,
        streams: &[K],
        era: Era,
    ) -> impl Future<Output = ()> + use<K> {
        *self.era.lock() = era;
        let mut earlier = Vec::new();
        for stream in streams {
            let trackers = self.slot(stream.as_ref()).lock();
            trackers.last().map(TaskTracker::close);
            earlier.extend_from_slice(&trackers);
        }
        async move {
            for tracker in earlier {
                tracker.wait().await;
            }
        }
    }

    pub(crate) fn has_finished(&self, wait: impl Hash) -> bool {
        self.finished.lock().contains(&self.hasher.hash_one(wait))
    }

    pub(crate) fn note_finished(&self, wait: impl Hash) {
        let mut finished = self.finished.lock();
        if finished.len() >= MAX_FINISHED {
            finished.clear();
        }
        finished.insert(self.hasher.hash_one(wait));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn each_wait_ends_with_all_earlier_commands_of_its_streams() {
        let running = Running::default();
        let (first, _other) = (running.enter(&["a", "b"]), running.enter(&["c"]));
        let mut for_first = pin!(running.finish(&["b"], Era(1)));
        let second = running.enter(&["b"]);
        let mut for_both = pin!(running.finish(&["b"], Era(1)));
        let _later = running.enter(&["b"]);
        drop(second);
        assert!(poll!(&mut for_first).is_pending() && poll!(&mut for_both).is_pending());
        drop(first);
        assert!(poll!(for_first).is_ready() && poll!(for_both).is_ready());
    }
}
