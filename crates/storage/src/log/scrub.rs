//! Checks the stored batches of a partition.

use std::sync::Arc;

use quipu_model::Offset;

use super::{PartitionLog, ReadError, check::parse_complete_batches, segment::Segment};

impl PartitionLog {
    /// Checks some batches from `from` on against their checksums, and returns the offset after
    /// them. Blocks.
    ///
    /// # Errors
    /// Returns the errors of [`Self::read`]. A wrong checksum damages the log.
    pub fn verify(&self, from: Offset, up_to: Offset) -> Result<Offset, ReadError> {
        let read = self.read_for_transfer(from, 1 << 20, up_to)?;
        let segment = self.inner.lock().core.segment_at(from).cloned();
        if let Some(segment) = segment {
            let failed = |error| self.read_error(&segment, error);
            let start = segment.search_from(|entry| entry.offset <= from);
            let near = start.map_err(failed)?.position;
            parse_complete_batches(&read.bytes, near.get()).map_err(failed)?;
        }
        Ok(read.next_offset)
    }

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
