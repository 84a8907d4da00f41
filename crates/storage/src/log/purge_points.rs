//! Finds the entries up to which the Raft log can be purged.

use quipu_model::{LogId, Offset, RaftIndex};

use super::{ControlKind, PartitionLog, core::LogCore, raft_metadata::MAX_SEGMENT_CONTROLS};

/// Raft keeps the entries of this many uploads for followers, and purges at twice as many.
const KEPT_UPLOADS: usize = 16;

impl LogCore {
    /// Returns the entry of the last batch before `end`, unless it is purged.
    pub(super) fn last_unpurged_batch(&self, end: RaftIndex) -> Option<RaftIndex> {
        let first = self.last_purged.map_or(0, |id| id.index.next().get());
        let mut unpurged = (first..end.get()).rev().map(RaftIndex::new);
        unpurged.find(|index| self.raft.control(*index).is_none())
    }

    /// Returns the entry up to which a log with many uploads up to `applied` can be purged.
    pub(super) fn upload_purge_point(&self, applied: RaftIndex) -> Option<LogId> {
        let purged = self.last_purged.map_or(RaftIndex::default(), |id| id.index);
        let controls = self.raft.controls_between(purged, applied).iter().rev();
        let uploads = controls.filter(|(_, control)| control.kind == ControlKind::Remote);
        let mut older = uploads.skip(KEPT_UPLOADS);
        let index = older.next()?.0;
        older.nth(KEPT_UPLOADS - 2)?;
        let term = self.raft.term_of(index)?;
        Some(LogId { term, index })
    }
}

impl PartitionLog {
    /// Returns an entry up to which the Raft log can be purged because many uploads follow it. The
    /// last checkpoint shows that the entry was applied.
    pub fn upload_purge_point(&self) -> Option<LogId> {
        let inner = self.inner.lock();
        let applied = inner.checkpointed_applied?;
        inner.core.upload_purge_point(applied.index)
    }

    /// Returns an entry up to which the Raft log can be purged, and the offset after that entry.
    /// Followers may still lack purged entries. They then copy segments instead.
    ///
    /// The entry is the last one of a sealed segment. At least one more closed segment follows it,
    /// and `keep_bytes` of data or many control entries. The last checkpoint shows that the entry
    /// was applied. Returns `None` if there is nothing more to purge.
    pub fn transfer_purge_point(&self, keep_bytes: u64) -> Option<(LogId, Offset)> {
        let inner = self.inner.lock();
        let core = &inner.core;
        let applied = inner.checkpointed_applied?;
        let mut kept = core.active.as_ref().map_or(0, |active| active.len());
        let mut at = core.closed.len();
        let keeps_enough = |at: usize, kept: u64| {
            core.closed.get(at).is_some_and(|next| {
                let controls = core.raft.controls_from(next.segment.first_index);
                kept >= keep_bytes || controls >= MAX_SEGMENT_CONTROLS
            })
        };
        while at > 1 && !keeps_enough(at, kept) {
            at -= 1;
            kept += core.closed.get(at)?.segment.len();
        }
        let (before, next) = (core.closed.get(at.checked_sub(1)?)?, core.closed.get(at)?);
        let index = RaftIndex::new(next.segment.first_index.get().checked_sub(1)?);
        let purged = core.last_purged;
        let possible = keeps_enough(at, kept)
            && before.segment.is_sealed()
            && index <= applied.index
            && purged.is_none_or(|purged| purged.index < index);
        let term = core.raft.term_of(index)?;
        possible.then_some((LogId { term, index }, next.segment.base))
    }

    /// Returns the entry of the last trimmed batch, and the offset after it. The Raft log can be
    /// purged up to this entry. Returns `None` if nothing was trimmed since the last purge.
    pub fn purge_point(&self) -> Option<(LogId, Offset)> {
        let inner = self.inner.lock();
        let core = &inner.core;
        let (next_index, next_offset) = match core.segments().next() {
            Some(first) => (first.first_index, first.base),
            None => (core.next_index(), core.end_offset),
        };
        // Control entries after that batch may not be committed yet.
        let index = core.last_unpurged_batch(next_index)?;
        let term = core.raft.term_of(index)?;
        Some((LogId { term, index }, next_offset))
    }
}
