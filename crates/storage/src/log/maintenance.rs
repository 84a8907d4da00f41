//! Checkpoints, retention, and the removal of partitions.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use quipu_model::{LogId, Offset, RaftIndex, TimestampMs};

use super::{
    AppendError, Inner, PartitionLog,
    core::ClosedSegment,
    segment::{Segment, parse_base_offset},
    state::PartitionState,
    types::RetentionPolicy,
};
use crate::{
    io::DiskFile,
    wal::{Completion, RecordKind, StorageFailure, stopped_failure},
};

/// A function that is called after segments were sealed.
pub(super) struct SealedHook(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for SealedHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SealedHook")
    }
}

/// The state that a checkpoint captures from a partition.
#[derive(Debug)]
pub(crate) struct CapturedPartition {
    /// The encoded [`PartitionState`].
    pub(crate) state: Bytes,
    /// The files to sync before the state is stored.
    pub(crate) unsynced: Vec<(PathBuf, Arc<dyn DiskFile>)>,
    /// The files to remove once the state is durable.
    pub(crate) obsolete: Vec<PathBuf>,
    /// The segments that were truncated since the last checkpoint.
    truncated: Vec<Arc<Segment>>,
    applied: Option<LogId>,
    /// The end of the last sealed segment.
    sealed_to: Option<Offset>,
}

impl PartitionLog {
    pub(crate) fn sealed_segments(&self) -> Vec<Arc<Segment>> {
        let inner = self.inner.lock();
        let sealed = inner.core.segments().filter(|segment| segment.is_sealed());
        sealed.cloned().collect()
    }

    /// Checks a part of a sealed segment against its seal, and returns the number of checked bytes.
    /// Returns `None` if the partition is damaged.
    pub(crate) fn scrub(&self, segment: &Arc<Segment>, position: u64, len: usize) -> Option<usize> {
        if self.damage().is_some() {
            return None;
        }
        let read = segment.scrub(position, len);
        // `read_error` records the damage.
        read.map_err(|error| self.read_error(segment, error)).ok()
    }

    /// Returns the partition's state for a checkpoint. If nothing has changed, this is the state of
    /// the last checkpoint. Returns `None` if the partition was removed.
    pub(crate) fn capture(&self) -> Option<CapturedPartition> {
        let mut inner = self.inner.lock();
        if inner.removed {
            return None;
        }
        if let Some(state) = inner.captured.clone() {
            return Some(CapturedPartition {
                state,
                unsynced: Vec::new(),
                obsolete: Vec::new(),
                truncated: Vec::new(),
                applied: inner.applied.0,
                sealed_to: inner.checkpointed_sealed_to,
            });
        }
        inner.removed_entries.capture();
        let mut encoded = Vec::new();
        inner.partition_state(self.key).encode(&mut encoded);
        let state = Bytes::from(encoded);
        inner.captured = Some(state.clone());
        let unsealed = inner.core.segments().filter(|segment| !segment.is_sealed());
        let unsynced = unsealed
            .map(|segment| (segment.path.clone(), Arc::clone(&segment.file)))
            .collect();
        // A new segment can have the name of a removed one. This checkpoint needs its file, even if
        // the segment is removed before the checkpoint ends.
        let unused = inner.obsolete.iter().filter(|path| !inner.uses(path));
        let obsolete = unused.cloned().collect();
        let truncated = inner.core.segments().filter(|s| s.is_newly_truncated());
        let truncated = truncated.cloned().collect();
        let sealed = inner.core.segments().rfind(|s| s.is_sealed());
        let sealed_to = sealed.map(|segment| segment.next_offset());
        Some(CapturedPartition {
            state,
            unsynced,
            obsolete,
            truncated,
            applied: inner.applied.0,
            sealed_to,
        })
    }

    /// Removes the files that only earlier checkpoints refer to. Called once the checkpoint with
    /// the captured state is durable.
    pub(crate) fn finish_checkpoint(&self, captured: &CapturedPartition) {
        captured
            .truncated
            .iter()
            .for_each(|truncated| truncated.clear_newly_truncated());
        let removed: HashSet<_> = captured.obsolete.iter().collect();
        let mut inner = self.inner.lock();
        inner.obsolete.retain(|path| !removed.contains(path));
        let start = inner.core.start_offset;
        inner.checkpointed_applied = captured.applied;
        inner.removed_entries.finish_checkpoint();
        let sealed_to = std::mem::replace(&mut inner.checkpointed_sealed_to, captured.sealed_to);
        drop(inner);
        for path in &captured.obsolete {
            self.remove_obsolete(path, start);
        }
        if sealed_to != captured.sealed_to
            && let Some(SealedHook(callback)) = self.on_sealed.get()
        {
            callback();
        }
    }

    /// Removes a file, unless a new segment has taken its name.
    fn remove_obsolete(&self, path: &PathBuf, log_start: Offset) {
        if !self.context.disk.exists(path) {
            return;
        }
        // Appends start no segment below the log start offset. The names of copied and compacted
        // segments have a new generation.
        let is_trimmed = base_of(path).is_some_and(|base| base < log_start);
        let inner = self.inner.lock();
        if inner.uses(path) {
            return;
        }
        if is_trimmed {
            drop(inner);
            return self.context.remove_files_now(std::slice::from_ref(path));
        }
        // Only the rename needs the lock. The removal can take a while.
        let aside = path.with_added_extension("gone");
        let renamed = self.context.disk.rename(path, &aside);
        drop(inner);
        if renamed.is_ok() {
            self.context.remove_files_now(&[aside]);
        }
    }

    /// Discards the captured state, because its checkpoint has failed.
    pub(crate) fn discard_capture(&self) {
        self.inner.lock().captured = None;
    }

    /// Removes the partition from this node. Later writes fail, and no checkpoint includes it.
    /// `done` is called once the removal is durable.
    pub(crate) fn remove(&self, done: Completion) -> Result<(), StorageFailure> {
        let mut inner = self.inner.lock();
        let record = self.record(
            RecordKind::Removed,
            LogId::default(),
            Offset::ZERO,
            Default::default(),
        );
        inner.lsn = self.context.wal.submit(vec![record], done)?;
        let gone = std::io::Error::other("the partition was removed from this node");
        inner.stop_reason = Some(StorageFailure {
            operation: "append",
            path: inner.core.dir.clone(),
            error: Arc::new(gone),
        });
        inner.removed = true;
        Ok(())
    }

    /// Called when the store closes. Writes through remaining handles fail from now on.
    pub(crate) fn stop(&self) {
        self.inner
            .lock()
            .stop_reason
            .get_or_insert_with(stopped_failure);
    }

    /// Returns the offset up to which the policy allows records to be deleted. This is always the
    /// end of a closed segment, and never beyond the [last stable offset](Self::set_committed).
    /// Returns `None` if all segments must be retained.
    pub fn retention_point(&self, policy: RetentionPolicy, now: TimestampMs) -> Option<Offset> {
        let inner = self.inner.lock();
        let mut bytes = inner.core.size_bytes();
        let mut point = None;
        let unstable = inner.core.producers.unstable();
        for (at, ClosedSegment { segment, .. }) in inner.core.closed.iter().enumerate() {
            let age_ms = now
                .get()
                .saturating_sub(inner.core.max_timestamp_ms(at, now));
            let too_old = policy
                .max_age_ms
                .is_some_and(|most| age_ms > 0 && age_ms as u64 > most);
            let too_large = policy
                .max_bytes
                .is_some_and(|most| bytes - segment.len() >= most);
            let too_many = policy
                .max_records
                .is_some_and(|most| inner.core.end_offset.since(segment.next_offset()) >= most);
            if !(too_old || too_large || too_many) || unstable.any_below(segment.next_offset()) {
                break;
            }
            bytes -= segment.len();
            point = Some(segment.next_offset());
        }
        point
    }

    /// Closes the active segment if it is old enough (`segment.ms`, `retention.ms`,
    /// `max.compaction.lag.ms`) or if it reaches a retention limit by itself. Retention and
    /// compaction can then process its records, even if no new records arrive.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn roll_if_due(&self, now: TimestampMs) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let core = &inner.core;
        let is_old = core.active.as_ref().is_some_and(|active| {
            let age_ms = now.get().saturating_sub(active.segment.created.get());
            age_ms > 0 && age_ms as u64 >= core.segment_lifetime_ms()
        });
        if is_old || core.active_exceeds_retention() {
            self.close_active(&mut inner)?;
        }
        Ok(())
    }

    /// Closes the active segment. If the disk has no space for the reserved bytes in the next
    /// segment, the active segment stays open.
    pub(super) fn close_active(&self, inner: &mut Inner) -> Result<(), AppendError> {
        match inner.core.has_space_in_next(0) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                let path = inner.core.dir.clone();
                return Err(self.fail("allocate", path, error).into());
            }
        }
        let base = inner.core.active.as_ref().map(|active| active.segment.base);
        let closed = inner.core.close_active();
        closed.map_err(|error| self.append_error(error))?;
        inner.core.last_closed_at = base.map(|base| (base, self.context.clock.now()));
        inner.captured = None;
        Ok(())
    }

    /// Returns an entry up to which the Raft log can be purged, and the offset after that entry.
    /// Followers may still lack purged entries. They then copy segments instead.
    ///
    /// The entry is the last one of a sealed segment. At least one more closed segment and at least
    /// `keep_bytes` of data follow it. The last checkpoint shows that the entry was applied.
    /// Returns `None` if there is nothing more to purge.
    pub fn transfer_purge_point(&self, keep_bytes: u64) -> Option<(LogId, Offset)> {
        let inner = self.inner.lock();
        let core = &inner.core;
        let applied = inner.checkpointed_applied?;
        let mut kept = core.active.as_ref().map_or(0, |active| active.len());
        let mut at = core.closed.len();
        while at > 1 && (kept < keep_bytes || at == core.closed.len()) {
            at -= 1;
            kept += core.closed.get(at)?.segment.len();
        }
        let (before, next) = (core.closed.get(at.checked_sub(1)?)?, core.closed.get(at)?);
        let index = RaftIndex::new(next.segment.first_index.get().checked_sub(1)?);
        let purged = core.last_purged;
        let possible = kept >= keep_bytes
            && before.segment.is_sealed()
            && index <= applied.index
            && purged.is_none_or(|purged| purged.index < index);
        let term = core.raft.term_of(index)?;
        possible.then_some((LogId { term, index }, next.segment.base))
    }

    /// Sets a function that is called after a checkpoint if more segments are sealed than
    /// before. It runs on the thread of the checkpoint and must not block.
    pub fn on_sealed(&self, f: Box<dyn Fn() + Send + Sync>) {
        // Only the first function is kept.
        drop(self.on_sealed.set(SealedHook(f)));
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
        let purged = core
            .last_purged
            .map_or(0, |purged| purged.index.next().get());
        // Control entries after that batch may not be committed yet.
        let mut unpurged = (purged..next_index.get()).rev().map(RaftIndex::new);
        let index = unpurged.find(|index| core.raft.control(*index).is_none())?;
        let term = core.raft.term_of(index)?;
        Some((LogId { term, index }, next_offset))
    }
}

fn base_of(path: &Path) -> Option<Offset> {
    parse_base_offset(path.file_name()?.to_str()?)
}

impl Inner {
    /// Returns whether a file belongs to a segment of the log.
    fn uses(&self, path: &Path) -> bool {
        base_of(path).is_some_and(|base| {
            let mut segments = self.core.starting_at(base);
            segments.any(|segment| segment.path.file_stem() == path.file_stem())
        })
    }

    pub(super) fn partition_state(&self, key: quipu_model::PartitionKey) -> PartitionState {
        let core = &self.core;
        let mut segments: Vec<_> = core.segments().map(|segment| segment.state()).collect();
        segments.extend(&self.unopened_segments);
        segments.sort_by_key(|segment| segment.base);
        PartitionState {
            key,
            lsn: self.lsn,
            segment_bytes: core.config.segment_bytes,
            start_offset: core.start_offset,
            end_offset: core.end_offset,
            last_purged: core.last_purged,
            last: core.last,
            applied: self.applied.0,
            vote: core.vote,
            min_vote_index: core.min_vote_index,
            membership: self.applied.1.clone(),
            terms: core.raft.terms().to_vec(),
            controls: core.raft.controls().clone(),
            segments,
            compacted_to: core.compacted_to,
            base_producer_snapshot: core.base_producer_snapshot.clone(),
        }
    }
}
