//! The segment that receives appends.

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::{
    Offset, Position, RaftIndex, TimestampMs,
    batch::{BatchHeader, Marker},
};

use super::{
    index::IndexEntry,
    reference::{BatchReference, SegmentName},
    seal::BlockCrcs,
    segment::Segment,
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

/// Writeback starts early for each full range of this size, so that the sync of a checkpoint has
/// little left to do. A flush can wait for one range, and smaller ones need more disk operations.
const WRITEBACK_BYTES: u64 = 256 << 10;

/// A batch that is ready to be written: its first bytes with the base offset and leader epoch, and
/// the unchanged rest. The replay of a reference knows only the header.
#[derive(Clone, Debug)]
pub(super) struct StampedBatch {
    pub(super) header: BatchHeader,
    pub(super) marker: Option<Marker>,
    pub(super) prefix: Bytes,
    pub(super) body: Bytes,
    pub(super) base_offset: Offset,
    pub(super) raft_index: RaftIndex,
}

impl StampedBatch {
    pub(super) fn next_offset(&self) -> Offset {
        self.base_offset
            .plus(u64::from(self.header.last_offset_delta) + 1)
    }

    pub(super) fn len(&self) -> u64 {
        self.header.total_len() as u64
    }
}

#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    allocated: u64,
    /// The size at which the next segment starts. This is the value of `segment.bytes` from the
    /// time when the segment was created, so that space reserved in the segment stays available.
    max_bytes: u64,
    /// The position from which the next batch gets an index entry.
    next_index_at: u64,
    written_back: u64,
    /// Batches that were pushed but not written yet. They start at `segment.len()`.
    pending: Vec<StampedBatch>,
    len: u64,
    max_timestamp: TimestampMs,
    /// The checksums of the segment's blocks. `None` if the segment already contained data when it
    /// was opened, or if a replay has adopted a batch.
    block_crcs: Option<BlockCrcs>,
    /// Created for the first reference to the segment.
    referenced: Option<Arc<ReferencedFile>>,
}

impl ActiveSegment {
    /// Continues after the existing content of `segment`, in a file with `allocated` bytes.
    pub(super) fn new(segment: Arc<Segment>, allocated: u64, max_bytes: u64) -> Self {
        let len = segment.len();
        let max_timestamp = segment.max_timestamp();
        Self {
            segment,
            allocated,
            max_bytes,
            next_index_at: len,
            written_back: len - len % WRITEBACK_BYTES,
            pending: Vec::new(),
            len,
            max_timestamp,
            block_crcs: (len == 0).then(BlockCrcs::default),
            referenced: None,
        }
    }

    /// Returns the segment, and the checksums of its blocks if all of its content was written
    /// through `self`.
    pub(super) fn into_parts(self) -> (Arc<Segment>, Option<Arc<[u32]>>) {
        (
            self.segment,
            self.block_crcs.map(|crcs| crcs.finish().into()),
        )
    }

    /// The number of bytes of all pushed batches, written or not.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Reserves space for another `bytes` bytes, and one more block: rounding may lose that much
    /// when the reserved space moves to another file.
    pub(super) fn reserve(&mut self, bytes: u64) -> std::io::Result<()> {
        self.allocate(bytes + FS_BLOCK_BYTES)
    }

    /// Ensures that the file has space for another `bytes` bytes. The file grows in larger steps.
    pub(super) fn allocate(&mut self, bytes: u64) -> std::io::Result<()> {
        let needed = self.len + bytes;
        if needed > self.allocated {
            self.allocated = grow(&*self.segment.file, self.allocated, needed)?;
        }
        Ok(())
    }

    /// Returns whether the file already contains this batch at the current end of the segment.
    pub(super) fn contains_next(&self, batch: &StampedBatch) -> bool {
        let mut found = vec![0; BatchHeader::LEN.min(batch.len() as usize)];
        let read = self
            .segment
            .file
            .read_into(Position::new(self.len), &mut found);
        let (prefix, rest) = found.split_at(batch.prefix.len().min(found.len()));
        read.is_ok() && prefix == batch.prefix && batch.body.starts_with(rest)
    }

    /// Adds a batch. The next [`Self::write_pending`] writes it.
    pub(super) fn push(&mut self, batch: StampedBatch, index_interval: u64) {
        if self.len >= self.next_index_at {
            self.segment.push_index(IndexEntry {
                offset: batch.base_offset,
                raft_index: batch.raft_index,
                position: Position::new(self.len),
                max_timestamp_before: self.max_timestamp,
            });
            self.next_index_at = self.len + index_interval;
        }
        if let Some(crcs) = &mut self.block_crcs {
            crcs.update(&batch.prefix);
            crcs.update(&batch.body);
        }
        self.segment
            .record_transactional(&batch.header, batch.marker, batch.base_offset);
        self.len += batch.len();
        self.max_timestamp = self.max_timestamp.max(batch.header.max_timestamp);
        self.pending.push(batch);
    }

    /// Writes the pending batches and makes them visible to readers.
    pub(super) fn write_pending(&mut self) -> std::io::Result<()> {
        let Some(last) = self.pending.last() else {
            return Ok(());
        };
        let next_offset = last.next_offset();
        let slices: Vec<&[u8]> = self
            .pending
            .iter()
            .flat_map(|batch| [&batch.prefix[..], &batch.body[..]])
            .collect();
        self.segment
            .file
            .write_at(Position::new(self.segment.len()), &slices)?;
        if let Some(referenced) = &self.referenced {
            referenced.set_written(self.len);
        }
        self.segment
            .publish(self.len, next_offset, self.max_timestamp);
        self.pending.clear();
        Ok(())
    }

    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
    }

    /// Returns the reference to `batch`, which was pushed last.
    pub(super) fn refer_to(&mut self, batch: &StampedBatch) -> Reference {
        let segment = &self.segment;
        let position = Position::new(self.len - batch.len());
        let file = self.referenced.get_or_insert_with(|| {
            let file = ReferencedFile::new(Arc::clone(&segment.file), segment.path.clone());
            Arc::new(file)
        });
        let (base, term) = (segment.base, segment.term);
        let payload = BatchReference::encode(
            SegmentName { base, term },
            position,
            [&batch.prefix, &batch.body],
        );
        Reference::new(payload, Arc::clone(file), position, batch.len())
    }

    /// Adds a batch that the file already contains. No batch may be pending.
    pub(super) fn adopt(&mut self, batch: StampedBatch) -> std::io::Result<()> {
        let next_offset = batch.next_offset();
        self.block_crcs = None;
        // This batch and the next one get index entries, so that the replay of a truncation reads
        // neither. Another segment with the same name may have replaced the file since.
        self.next_index_at = 0;
        self.push(batch, 0);
        self.pending.clear();
        // If the file has lost data, zeros replace it. The check of the segment then finds damage
        // that can be repaired.
        if self.segment.file.len()? < self.len {
            let end = Position::new(self.len - 1);
            self.segment.file.write_at(end, &[&[0]])?;
        }
        self.segment
            .publish(self.len, next_offset, self.max_timestamp);
        Ok(())
    }

    /// Returns the next full range whose writeback has not been started, if there is one.
    pub(super) fn take_writeback(&mut self) -> Option<(Position, u64)> {
        let full = (self.len - self.written_back) / WRITEBACK_BYTES * WRITEBACK_BYTES;
        let stretch = (full > 0).then_some((Position::new(self.written_back), full));
        self.written_back += full;
        stretch
    }
}

/// Grows a file from `allocated` to at least `needed` bytes, and returns its new allocated size.
/// Adds space for later batches unless the disk is too full.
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
