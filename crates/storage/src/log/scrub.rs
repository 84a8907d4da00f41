//! Checks the sealed segments of a partition in the background.

use std::sync::Arc;

use super::{PartitionLog, segment::Segment};

impl PartitionLog {
    pub(crate) fn sealed_segments(&self) -> Vec<Arc<Segment>> {
        let inner = self.inner.lock();
        let sealed = inner.core.segments().filter(|segment| segment.is_sealed());
        sealed.cloned().collect()
    }

    /// Checks a part of a sealed segment against its seal, and returns the number of checked bytes.
    /// Returns `None` if the partition is damaged.
    pub(crate) fn scrub(&self, segment: &Arc<Segment>, position: u64, len: usize) -> Option<usize> {
        if self.damage().is_some() {
            return None;
        }
        let read = segment.scrub(position, len);
        // `read_error` records the damage.
        read.map_err(|error| self.read_error(segment, error)).ok()
    }
}
