//! What the copies of segments to one node share.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use quipu_model::{Offset, PartitionKey};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// The requests that a node has in flight beyond one for each copy. They have about 16 MiB, which
/// fills a link of 500 MB/s with round trips of 30 ms.
pub(crate) const MAX_EXTRA_PIECES: usize = 32;
/// A leader repeats its snapshot every ten seconds. After a longer pause, a new catch-up begins.
const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Copies {
    extra_pieces: Semaphore,
    /// The end of the first snapshot of each catch-up, and the time of its last one.
    backlogs: Mutex<HashMap<PartitionKey, (Offset, Instant)>>,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            extra_pieces: Semaphore::new(MAX_EXTRA_PIECES),
            backlogs: Mutex::default(),
        }
    }
}

impl Copies {
    /// Counts a snapshot that ends at `end`. Returns the offset from which records are newer than
    /// the catch-up.
    pub(crate) fn backlog_end(&self, key: PartitionKey, end: Offset) -> Offset {
        let (mut backlogs, now) = (self.backlogs.lock(), Instant::now());
        backlogs.retain(|_, (_, seen)| now - *seen < MAX_SNAPSHOT_INTERVAL);
        let (first_end, seen) = backlogs.entry(key).or_insert((end, now));
        *seen = now;
        *first_end
    }

    pub(crate) fn try_extra_piece(&self) -> Option<SemaphorePermit<'_>> {
        self.extra_pieces.try_acquire().ok()
    }
}
