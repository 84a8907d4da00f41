//! Checks the stored batches of a partition.

use std::sync::Arc;

use quipu_model::{Offset, Position};

use super::{
    PartitionLog, ReadError,
    segment::{Segment, SegmentError},
};

impl PartitionLog {
    /// Checks some batches from `from` on against their checksums, and returns the offset after
    /// them. Blocks.
    ///
    /// # Errors
    /// Returns the errors of [`Self::read`]. A wrong checksum damages the log.
    pub fn verify(&self, from: Offset, up_to: Offset) -> Result<Offset, ReadError> {
        Ok(self.read_for_transfer(from, 1 << 20, up_to)?.next_offset)
    }

    pub(crate) fn all_segments(&self) -> Vec<Arc<Segment>> {
        self.inner.lock().core.segments().cloned().collect()
    }

    /// Checks a part of a segment against its checksums, and returns the number of checked bytes.
    /// Returns `None` if the partition is damaged.
    pub(crate) fn scrub(&self, segment: &Arc<Segment>, position: u64, len: usize) -> Option<usize> {
        if self.damage().is_some() {
            return None;
        }
        let read = segment.read_unmapped(position, len).map(|it| it.len());
        // A segment that is neither checked nor damaged would be due again at once.
        let read = read.map_err(|error| match error {
            SegmentError::Io(error) => SegmentError::Corrupt {
                position: Position::new(position),
                detail: format!("it cannot be read: {error}"),
            },
            corrupt => corrupt,
        });
        // `read_error` records the damage.
        read.map_err(|error| self.read_error(segment, error)).ok()
    }
}
