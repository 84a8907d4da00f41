//! The segment that receives appends.

use std::sync::Arc;

use quipu_model::{
    Position, RaftIndex, RecordBatch,
    batch::{BatchHeader, Marker},
};

use super::{
    index::IndexEntry,
    reference::{BatchReference, SegmentName},
    segment::Segment,
    stamped::StampedBatch,
};
use crate::{
    io::{DiskFile, is_disk_full},
    wal::{Reference, ReferencedFile},
};

/// The minimum and maximum number of bytes by which a segment file grows at a time. Partitions with
/// little traffic stay small, and busy partitions rarely call the file system.
const MIN_ALLOCATION_BYTES: u64 = 64 << 10;
const MAX_ALLOCATION_BYTES: u64 = 32 << 20;

/// The block size that file systems allocate.
pub(super) const FS_BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    /// The size up to which the file has space.
    pub(super) allocated: u64,
    /// The size at which the next segment starts. This is the value of `segment.bytes` from the
    /// time when the segment was created, so that space reserved in the segment stays available.
    max_bytes: u64,
    /// Whether a recovery has chosen `max_bytes` without the settings of the topic.
    is_limit_assumed: bool,
    /// The position from which the next batch gets an index entry.
    next_index_at: u64,
    /// Created for the first reference to the segment.
    referenced: Option<Arc<ReferencedFile>>,
}

impl ActiveSegment {
    /// Continues after the existing content of `segment`, in a file with `allocated` bytes.
    pub(super) fn new(segment: Arc<Segment>, allocated: u64, max_bytes: u64) -> Self {
        let len = segment.len();
        Self {
            segment,
            allocated,
            max_bytes,
            is_limit_assumed: false,
            next_index_at: len,
            referenced: None,
        }
    }

    /// Like [`Self::new`], with a limit that lasts only until [`Self::confirm_limit`].
    pub(super) fn recovered(segment: Arc<Segment>, allocated: u64, max_bytes: u64) -> Self {
        Self {
            is_limit_assumed: true,
            ..Self::new(segment, allocated, max_bytes)
        }
    }

    /// Gives a recovered segment the limit of its topic. No space may be reserved in it.
    pub(super) fn confirm_limit(&mut self, max_bytes: u64) {
        if std::mem::take(&mut self.is_limit_assumed) {
            self.max_bytes = max_bytes;
        }
    }

    /// The number of bytes of all pushed batches, written or not.
    pub(super) fn len(&self) -> u64 {
        self.segment.len()
    }

    /// Returns whether another `bytes` bytes belong into the next segment.
    pub(super) fn is_too_full_for(&self, bytes: u64) -> bool {
        self.len() > 0 && self.len().saturating_add(bytes) > self.max_bytes
    }

    /// Returns whether the file already contains this batch at the current end of the segment.
    /// Blocks.
    pub(super) fn contains_next(&self, batch: &RecordBatch) -> bool {
        let (mut found, end) = ([0; BatchHeader::LEN], Position::new(self.len()));
        let read = self.segment.file.read_into(end, &mut found);
        read.is_ok() && batch.bytes().starts_with(&found)
    }

    /// Adds a batch to the tail. Readers see it at once.
    pub(super) fn push(&mut self, batch: &StampedBatch, index: RaftIndex, index_interval: u32) {
        self.segment.tail.push(self.len(), index, batch.clone());
        self.segment.extend_crcs(&batch.slices());
        self.publish(batch.header(), batch.marker(), index, index_interval);
    }

    fn publish(
        &mut self,
        header: &BatchHeader,
        marker: Option<Marker>,
        raft_index: RaftIndex,
        index_interval: u32,
    ) {
        let (segment, position) = (&self.segment, self.len());
        if position >= self.next_index_at {
            segment.push_index(IndexEntry {
                offset: header.base_offset,
                raft_index,
                position: Position::new(position),
                max_timestamp_before: segment.max_timestamp(),
            });
            self.next_index_at = position + u64::from(index_interval);
        }
        segment.record_transactional(header, marker, header.base_offset);
        let end = position + header.total_len() as u64;
        segment.publish(end, header.next_offset(), header.max_timestamp);
    }

    /// Returns the reference to `batch`, which was pushed last.
    pub(super) fn refer_to(&mut self, batch: &StampedBatch) -> Reference {
        let (segment, bytes) = (&self.segment, batch.len());
        let position = Position::new(segment.len() - bytes);
        let file = self.referenced.get_or_insert_with(|| {
            let file = ReferencedFile::new(
                Arc::clone(segment) as _,
                Arc::clone(&segment.file),
                segment.path.clone(),
            );
            Arc::new(file)
        });
        let (base, term) = (segment.base, segment.term);
        let payload = BatchReference::encode(SegmentName { base, term }, position, batch.slices());
        Reference::new(payload, Arc::clone(file), position, bytes)
    }

    /// Adds a batch that the file already contains. The tail must be empty. Blocks.
    pub(super) fn adopt(&mut self, header: &BatchHeader, index: RaftIndex) -> std::io::Result<()> {
        // This batch and the next one get index entries, so that the replay of a truncation reads
        // neither. Another segment with the same name may have replaced the file since.
        self.next_index_at = 0;
        self.publish(header, None, index, 0);
        // If the file has lost data, zeros replace it. The check of the segment then finds damage
        // that can be repaired.
        if self.segment.file.len()? < self.len() {
            let end = Position::new(self.len() - 1);
            self.segment.file.write_at(end, &[&[0]])?;
        }
        Ok(())
    }
}

/// Grows a file from `allocated` to at least `needed` bytes, and returns its new allocated size.
/// Adds space for later batches unless the disk is too full. Blocks.
pub(super) fn grow(file: &dyn DiskFile, allocated: u64, needed: u64) -> std::io::Result<u64> {
    let step = allocated.clamp(MIN_ALLOCATION_BYTES, MAX_ALLOCATION_BYTES);
    let generous = needed
        .max(allocated + step)
        .next_multiple_of(FS_BLOCK_BYTES);
    match file.allocate(generous) {
        Err(error) if is_disk_full(&error) => file.allocate(needed).map(|()| needed),
        grown => grown.map(|()| generous),
    }
}
