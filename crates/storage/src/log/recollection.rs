//! What a partition remembers so that a reader gets its whole range or an error: the records that
//! it no longer has, and the order of the timestamps. It also has the one time of the segments that
//! their states lack.
//!
//! ```text
//! format u8 = 1 | tombstones before u64 | unknown before u64 | deleted before u64
//! | newest gone i64 | spans: count u32, each start u64, end u64, oldest i64, newest i64, lateness u64
//! | closed at i64, if it is known
//! ```

use bytes::{Buf, BufMut, Bytes, TryGetError};
use quipu_model::{Offset, TimestampMs};

use super::time_spans::TimeSpans;

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recollection {
    /// The offset after the last tombstone that compaction has removed.
    pub(super) tombstones_before: Offset,
    /// Before this offset, tombstones can have been removed without a note.
    pub(super) unknown_before: Offset,
    /// The end of the deleted records that `newest_gone` includes.
    pub(super) deleted_before: Offset,
    /// No deleted record and no removed tombstone is newer.
    pub(super) newest_gone: TimestampMs,
    pub(super) spans: TimeSpans,
    /// A time by which the last segment was closed, if no further one has begun.
    pub(super) closed_at: Option<TimestampMs>,
}

impl Default for Recollection {
    fn default() -> Self {
        Self {
            tombstones_before: Offset::ZERO,
            unknown_before: Offset::ZERO,
            deleted_before: Offset::ZERO,
            newest_gone: TimestampMs::new(i64::MIN),
            spans: TimeSpans::default(),
            closed_at: None,
        }
    }
}

/// The last of some tombstones that compaction removes.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovedTombstone {
    pub(super) offset: Offset,
    /// None of the tombstones is newer.
    pub(super) newest: TimestampMs,
}

impl RemovedTombstone {
    pub(super) fn after(self, earlier: Option<Self>) -> Self {
        let newest = earlier.map_or(self.newest, |it| it.newest.max(self.newest));
        Self { newest, ..self }
    }
}

/// What compaction has done to the tombstones of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tombstones {
    /// The tombstones before this offset have no older record of their key left.
    pub applied_before: Offset,
    /// The offset after the last tombstone that was removed.
    pub removed_before: Offset,
    /// Before this offset, any missing record can have been a tombstone. Such data comes from
    /// release 0.6 or earlier, or from a restore.
    pub unknown_before: Offset,
}

/// What a replica knows about the timestamps of the records that it no longer serves.
#[derive(Clone, Copy, Debug)]
pub struct GoneTimes {
    /// No removed tombstone, and no record of a deleted segment or object, is newer.
    pub newest: TimestampMs,
    /// The start of the first segment or object. The records from there up to the log start offset
    /// are deleted, but can still be searched.
    pub stored_from: Offset,
    /// Whether `newest` lacks the last records that were deleted.
    pub is_incomplete: bool,
}

impl Recollection {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT];
        out.put_u64_le(self.tombstones_before.get());
        out.put_u64_le(self.unknown_before.get());
        out.put_u64_le(self.deleted_before.get());
        out.put_i64_le(self.newest_gone.get());
        self.spans.encode(&mut out);
        if let Some(closed_at) = self.closed_at {
            out.put_i64_le(closed_at.get());
        }
        out.into()
    }

    /// Decodes a recollection. Without one, nothing is known about the tombstones before
    /// `rewritten_before`.
    pub(super) fn decode(bytes: &[u8], rewritten_before: Offset) -> Self {
        let fields = bytes.strip_prefix(&[FORMAT]);
        let known = fields.and_then(|mut it| Self::decode_fields(&mut it).ok());
        known.unwrap_or_else(|| Self {
            unknown_before: rewritten_before,
            ..Self::default()
        })
    }

    fn decode_fields(bytes: &mut &[u8]) -> Result<Self, TryGetError> {
        Ok(Self {
            tombstones_before: Offset::new(bytes.try_get_u64_le()?),
            unknown_before: Offset::new(bytes.try_get_u64_le()?),
            deleted_before: Offset::new(bytes.try_get_u64_le()?),
            newest_gone: TimestampMs::new(bytes.try_get_i64_le()?),
            spans: TimeSpans::decode(bytes)?,
            closed_at: bytes.try_get_i64_le().ok().map(TimestampMs::new),
        })
    }

    /// Takes the recollection of the log that replaces this one, and keeps the known losses.
    pub(super) fn adopt(&mut self, other: Self) {
        *self = Self {
            tombstones_before: self.tombstones_before.max(other.tombstones_before),
            unknown_before: self.unknown_before.max(other.unknown_before),
            deleted_before: self.deleted_before.max(other.deleted_before),
            newest_gone: self.newest_gone.max(other.newest_gone),
            spans: other.spans,
            // The copy can include records of a segment that the other replica has not closed.
            closed_at: None,
        };
    }

    pub(super) fn note_tombstones(&mut self, removed: RemovedTombstone) {
        self.tombstones_before = self.tombstones_before.max(removed.offset.plus(1));
        self.newest_gone = self.newest_gone.max(removed.newest);
    }

    /// Notes the deletion of a segment or an object that ends at `next`.
    pub(super) fn note_deleted(&mut self, next: Offset, newest: TimestampMs) {
        self.deleted_before = self.deleted_before.max(next);
        self.newest_gone = self.newest_gone.max(newest);
    }
}
