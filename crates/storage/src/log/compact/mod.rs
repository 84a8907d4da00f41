//! Compaction. It keeps only the newest record of each key in closed segments.
//!
//! A [`CompactionPlan`] selects the segments, and a [`CompactionPass`] compacts them in steps. The
//! pass first reads the segments that were not compacted yet and records the newest offset of each
//! key ([`offset_map`]). It then goes through all segments, oldest first, and rewrites those that
//! lose records. Offsets never change. A batch without remaining records is kept as an empty batch
//! if readers or producers need it ([`filter`]).
//!
//! A new segment is written beside the segments that it replaces, under its own name. It is sealed
//! before it replaces them in memory. A checkpoint makes the change durable atomically, and only
//! then are the old files removed. A crash at any point leaves either the old or the new segments.
//! The checkpoint also records when each segment was compacted, so a tombstone is never removed
//! before the records that it deletes. An interrupted pass continues from its [`progress`].
//!
//! Compaction stops at the last stable offset. Aborted records are removed and replace no other
//! record. A marker that is no longer needed ([`markers`]) is treated like a tombstone.
//!
//! Only entries that Raft has purged are compacted. A replica that lacks them receives records, not
//! Raft entries.

mod filter;
mod head;
mod markers;
mod offset_map;
mod pass;
mod plan;
mod progress;
mod reader;
mod turn;
mod writer;

pub use self::turn::RewriteTurn;
pub(crate) use self::{
    head::{HeadErasure, HeadStatus},
    pass::{CompactionError, CompactionPass},
    plan::CompactionPlan,
};
pub(super) use self::{progress::PROGRESS_FILE, writer::SegmentWriter};
