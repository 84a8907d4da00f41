//! What the copies of segments to one node share.

use tokio::sync::{Semaphore, SemaphorePermit};

/// The requests that a node has in flight beyond one for each copy. They have about 16 MiB, which
/// fills a link of 500 MB/s with round trips of 30 ms.
pub(crate) const MAX_EXTRA_PIECES: usize = 32;

#[derive(Debug)]
pub(crate) struct Copies {
    extra_pieces: Semaphore,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            extra_pieces: Semaphore::new(MAX_EXTRA_PIECES),
        }
    }
}

impl Copies {
    pub(crate) fn try_extra_piece(&self) -> Option<SemaphorePermit<'_>> {
        self.extra_pieces.try_acquire().ok()
    }
}
