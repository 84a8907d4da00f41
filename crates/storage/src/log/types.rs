//! The types of entries, reads and states of a partition's log.

use bytes::Bytes;
use quipu_model::{
    LogId, Offset, ProducerEpoch, RecordBatch, Sequence, TimestampMs, TransactionNumber,
    batch::BatchHeader,
};
pub use quipu_remote::AbortedTransaction;

/// The kind of a Raft entry that is not a batch. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ControlKind {
    /// The first entry of a new leader.
    Blank = 1,
    /// A change of the members. The replication layer defines the payload.
    Membership = 2,
    /// Records below an offset may be deleted (retention). The replication layer defines the
    /// payload.
    Trim = 3,
    /// A change of the list of objects in the bucket: a [`quipu_remote::Change`].
    Remote = 4,
}

impl ControlKind {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::Blank, Self::Membership, Self::Trim, Self::Remote]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }
}

/// A Raft entry that is not a batch. It has a Raft index but no offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Control {
    /// The kind of the entry.
    pub kind: ControlKind,
    /// The payload, in the encoding of the replication layer.
    pub bytes: Bytes,
}

impl Control {
    /// Copies the payload. The entry stays in memory until the log is purged, and a slice would
    /// keep the whole buffer of a request or a replay.
    pub(super) fn copied(kind: ControlKind, payload: &[u8]) -> Self {
        let bytes = Bytes::copy_from_slice(payload);
        Self { kind, bytes }
    }
}

/// The payload of a Raft entry.
#[derive(Clone, Debug)]
pub enum Payload {
    /// A producer's batch. The append assigns the end of the log as its base offset.
    Batch(RecordBatch),
    /// A batch from another replica's log. The append rejects it unless its base offset is the end
    /// of this log.
    Stamped(RecordBatch),
    /// Any other entry.
    Control(Control),
}

/// A Raft entry.
#[derive(Clone, Debug)]
pub struct LogEntry {
    /// The term and index.
    pub id: LogId,
    /// The payload.
    pub payload: Payload,
}

/// An entry without the bytes of its batch. This is enough to apply it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryInfo {
    /// The term and index.
    pub id: LogId,
    /// The kind of the entry.
    pub kind: EntryKind,
}

/// The kind of an entry, without the bytes of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A batch with the offsets from `base` up to, but not including, `next`.
    Batch {
        /// The offset of the first record.
        base: Offset,
        /// The offset after the last record.
        next: Offset,
    },
    /// Any other entry.
    Control(Control),
}

/// The extent of a partition's log at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last entry that Raft has purged.
    pub last_purged: Option<LogId>,
    /// The last appended entry, or the last purged one if the log is empty.
    pub last: Option<LogId>,
    /// The log start offset.
    pub start_offset: Offset,
    /// The offset of the next record.
    pub end_offset: Offset,
    /// The size of all batches in bytes.
    pub size_bytes: u64,
    /// The number of segments.
    pub segments: u32,
}

/// A batch of an idempotent producer, as the log remembers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
    /// The sequence number of the first record.
    pub first: Sequence,
    /// The sequence number of the last record.
    pub last: Sequence,
    /// The offset of the first record.
    pub base_offset: Offset,
}

/// The state of a producer in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerEntry {
    /// The newest epoch of the producer. All batches have this epoch.
    pub epoch: ProducerEpoch,
    /// The batches, oldest first. There are at most [`crate::MAX_PRODUCER_BATCHES`].
    pub batches: Vec<ProducerBatch>,
    /// The first offset of the open transaction. Uncommitted batches and markers count.
    pub open_since: Option<Offset>,
    /// The highest transaction number in the producer's markers, or 0 if there is no marker.
    pub last_ended: TransactionNumber,
    /// The time of the last batch or marker by this node's clock. A restart or a truncation can
    /// move it forward.
    pub last_write: TimestampMs,
}

/// Consecutive batches that were read from a log.
#[derive(Clone, Debug)]
pub struct ReadBatches {
    /// The complete batches, as a slice of the memory-mapped segment. The first batch may start
    /// before the requested offset.
    pub bytes: Bytes,
    /// The offset after the last batch, from which the next read continues.
    pub next_offset: Offset,
    /// Whether one of the batches is a marker or belongs to a transaction.
    pub has_transactions: bool,
    /// Whether one of the batches has no records.
    pub has_empty_batches: bool,
    /// Whether the bytes are pages of a file, which the kernel can reclaim.
    pub is_mapped: bool,
}

impl ReadBatches {
    /// Returns the result of a read that found no batches at this offset.
    pub fn empty(next_offset: Offset) -> Self {
        Self {
            bytes: Bytes::new(),
            next_offset,
            has_transactions: false,
            has_empty_batches: false,
            is_mapped: false,
        }
    }

    /// Accounts for one more batch. The caller adds its bytes.
    pub fn include(&mut self, header: &BatchHeader) {
        self.next_offset = header.next_offset();
        self.has_transactions |= header.is_transactional();
        self.has_empty_batches |= header.record_count == 0;
    }
}

/// The result of a search by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The offset of the record.
    pub offset: Offset,
    /// The timestamp of the record.
    pub timestamp: TimestampMs,
}

/// The limits above which closed segments are deleted. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// The maximum age of a segment's newest record, in milliseconds.
    pub max_age_ms: Option<u64>,
    /// The maximum size of the partition in bytes. The oldest segments are deleted first.
    pub max_bytes: Option<u64>,
    /// The maximum number of records in the partition. The oldest segments are deleted first.
    pub max_records: Option<u64>,
}
