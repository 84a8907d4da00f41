//! Entries for a replica that is far behind. The page cache may not have them.

use quipu_model::RaftIndex;

use super::PartitionLog;

/// The part at the end of the active segment that the page cache is likely to have.
const CACHED_BYTES: u64 = 4 << 20;

impl PartitionLog {
    /// Returns whether an entry is too far from the end of the log to expect it in the page cache.
    pub fn is_old_entry(&self, index: RaftIndex) -> bool {
        let inner = self.inner.lock();
        let core = &inner.core;
        let Some(active) = core
            .active
            .as_ref()
            .filter(|it| it.segment.first_index <= index)
        else {
            return !core.closed.is_empty();
        };
        let (first, end) = (active.segment.first_index.get(), core.next_index().get());
        // An estimate, because a search could have to read the index from the disk.
        let later_share =
            end.saturating_sub(index.get()) as f64 / end.saturating_sub(first).max(1) as f64;
        active.len() as f64 * later_share > CACHED_BYTES as f64
    }
}
