//! The arguments and results of the calls for a key.

use quipu_model::Offset;
use quipu_proto::v1::append_to_key_request::Condition as Encoded;

use crate::ConsumerRecord;

/// What an append requires of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key has had no record at this offset or after it. Pass the `next_offset` of a read or
    /// of an append.
    UnchangedSince(Offset),
    /// The topic holds no record of the key. Deleted records do not count.
    NoRecord,
}

impl Condition {
    pub(super) fn encode(self) -> Encoded {
        match self {
            Self::UnchangedSince(offset) => Encoded::UnchangedSince(offset.get()),
            Self::NoRecord => Encoded::NoRecord(true),
        }
    }
}

/// The place at which a page of a key's records starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStart {
    /// At this offset. The read fails if records from there on can have been deleted.
    Offset(Offset),
    /// At the first record from this offset on that the topic still holds.
    Retained(Offset),
}

/// Records of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyHistory {
    /// The records in the order of their offsets.
    pub records: Vec<ConsumerRecord>,
    /// The offset for the next read, and for [`Condition::UnchangedSince`].
    pub next_offset: Offset,
    /// Whether a page has ended before the end of the partition.
    pub has_more: bool,
}

/// The last record of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRecord {
    /// The record, which can be a tombstone. `None` if the topic holds no record of the key.
    pub record: Option<ConsumerRecord>,
    /// The offset for [`Condition::UnchangedSince`].
    pub next_offset: Offset,
}

/// The place of appended records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyAppended {
    /// The partition of the key.
    pub partition: u32,
    /// The offset of the first record. The others follow it.
    pub offset: Offset,
    /// The offset after the last record, for [`Condition::UnchangedSince`].
    pub next_offset: Offset,
    /// Whether an earlier attempt had stored the records.
    pub is_duplicate: bool,
}
