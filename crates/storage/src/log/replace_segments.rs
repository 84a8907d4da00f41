//! Replacement of segments with compacted ones.

use std::sync::Arc;

use quipu_model::Offset;

use super::{
    Inner, PartitionLog, compact::CompactionError, core::ClosedSegment,
    recollection::RemovedTombstone, segment::Segment, state::CompactionInfo, truncation::files_of,
};

/// Checks that a compaction may still change the log.
///
/// # Errors
/// Returns an error if the log accepts no more writes, or if another log has replaced it. The
/// result of a compaction does not apply to a different log.
fn check_not_reinstalled(inner: &Inner, install_count: u64) -> Result<(), CompactionError> {
    inner.check_writable()?;
    match inner.core.install_count == install_count {
        true => Ok(()),
        false => Err(CompactionError::Changed),
    }
}

impl PartitionLog {
    /// Replaces consecutive closed segments with one sealed segment. Readers that use the old
    /// segments can continue. The next checkpoint makes the change durable and removes the old
    /// files.
    pub(super) fn replace_segments(
        &self,
        install_count: u64,
        members: &[Arc<Segment>],
        segment: Arc<Segment>,
        removed: Option<RemovedTombstone>,
    ) -> Result<(), CompactionError> {
        let mut inner = self.inner.lock();
        check_not_reinstalled(&inner, install_count)?;
        let closed = &mut inner.core.closed;
        let start = members.first().and_then(|first| closed.position(first));
        let start = start.ok_or(CompactionError::Changed)?;
        let range = start..start + members.len();
        let there = closed.get(range.clone()).ok_or(CompactionError::Changed)?;
        let same = there
            .iter()
            .zip(members)
            .all(|(closed, member)| Arc::ptr_eq(&closed.segment, member));
        if !same {
            return Err(CompactionError::Changed);
        }
        let base = segment.base;
        let switched = ClosedSegment {
            segment,
            producers: None,
        };
        closed.splice(range, [switched]);
        if inner.core.keys.is_some() {
            inner.core.mark_keys_stale(base);
            self.context.indexing.request(self.key);
        }
        if let Some(removed) = removed {
            inner.core.recollection.note_tombstones(removed);
        }
        inner.obsolete.extend(files_of(members));
        inner.is_captured = false;
        Ok(())
    }

    /// Records that a segment is compacted and that nothing had to be removed from it.
    pub(super) fn mark_compacted(
        &self,
        install_count: u64,
        segment: &Arc<Segment>,
        compacted: CompactionInfo,
    ) -> Result<(), CompactionError> {
        let mut inner = self.inner.lock();
        check_not_reinstalled(&inner, install_count)?;
        if inner.core.closed.position(segment).is_none() {
            return Err(CompactionError::Changed);
        }
        segment.set_compacted(Some(compacted));
        inner.is_captured = false;
        Ok(())
    }

    /// Records the offset up to which a completed compaction has processed the log.
    pub(super) fn set_compacted_to(
        &self,
        install_count: u64,
        to: Offset,
    ) -> Result<(), CompactionError> {
        let mut inner = self.inner.lock();
        check_not_reinstalled(&inner, install_count)?;
        inner.core.compacted_to = inner.core.compacted_to.max(to);
        inner.is_captured = false;
        Ok(())
    }
}
