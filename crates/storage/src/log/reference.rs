//! References: records of the write-ahead log that point to a batch instead of containing it.
//!
//! A referenced batch is written only to its segment. The write-ahead log syncs the segment first
//! and writes the references afterwards. A reference therefore proves that its batch is durable, as
//! a checkpoint does. After a restart, the check of the unsealed segments verifies the batch.
//!
//! ```text
//! 0xFF | base offset of the segment u64 | term of the segment u64 | position u64 | batch header
//! ```
//!
//! The numbers are little-endian. The first byte would give a batch a negative base offset, so a
//! version without references refuses to replay the record.

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quipu_model::{Offset, Position, Term, batch::BatchHeader};

use super::{PartitionLog, segment::segment_path};

const TAG: u8 = 0xFF;
const LEN: usize = 1 + 3 * 8 + BatchHeader::LEN;

/// The parts of the file name of a segment that receives appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentName {
    pub(super) base: Offset,
    pub(super) term: Term,
}

impl SegmentName {
    /// Returns the path of the segment in the directory of its partition.
    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        segment_path(dir, self.base, self.term, "log")
    }
}

/// The location and the header of a batch in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchReference {
    pub(crate) segment: SegmentName,
    pub(crate) position: Position,
    pub(crate) header: BatchHeader,
    /// The header as it is stored.
    pub(crate) header_bytes: Bytes,
}

impl BatchReference {
    /// Encodes the reference to a batch.
    pub(super) fn encode(
        segment: SegmentName,
        position: Position,
        [prefix, rest]: [&[u8]; 2],
    ) -> Bytes {
        let mut out = BytesMut::with_capacity(LEN);
        out.put_u8(TAG);
        out.put_u64_le(segment.base.get());
        out.put_u64_le(segment.term.get());
        out.put_u64_le(position.get());
        out.put_slice(prefix);
        out.put_slice(&rest[..BatchHeader::LEN - prefix.len()]);
        out.freeze()
    }

    /// Decodes the payload of a batch record. Returns `None` if it is not a reference.
    pub(crate) fn decode(payload: &Bytes) -> Option<Self> {
        if payload.len() != LEN || payload[0] != TAG {
            return None;
        }
        let mut rest = payload.slice(1..);
        Some(Self {
            segment: SegmentName {
                base: Offset::new(rest.get_u64_le()),
                term: Term::new(rest.get_u64_le()),
            },
            position: Position::new(rest.get_u64_le()),
            header: BatchHeader::parse(&rest).ok()?,
            header_bytes: rest,
        })
    }
}

/// Whether a replay can write batches that are no longer part of the log.
///
/// After a truncation, an old and a new batch can have the same position in a file with the same
/// name. A replay writes the old one there, which destroys the new one unless the write-ahead log
/// contains it, too. A log therefore uses references only if a checkpoint covers all removed
/// entries. A log that was recovered, or whose predecessor was just removed, waits for one too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovedEntries {
    MayBeReplayed,
    /// A checkpoint that covers them has started.
    Captured,
    Checkpointed,
}

impl PartitionLog {
    /// Allows references in a new log, because no replay finds earlier records with its key.
    pub(crate) fn mark_without_history(&self) {
        let mut inner = self.inner.lock();
        assert_eq!(inner.core.last, None, "partition {} is not new", self.key);
        inner.removed_entries = RemovedEntries::Checkpointed;
    }
}

impl RemovedEntries {
    pub(super) fn capture(&mut self) {
        if *self == Self::MayBeReplayed {
            *self = Self::Captured;
        }
    }

    pub(super) fn finish_checkpoint(&mut self) {
        if *self == Self::Captured {
            *self = Self::Checkpointed;
        }
    }
}
