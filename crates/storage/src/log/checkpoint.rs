//! The part of a checkpoint that belongs to one partition.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{LogId, Offset};

use super::{
    Inner, PartitionLog,
    segment::{Segment, parse_base_offset},
    state::{EncodedState, PartitionState},
};
use crate::io::DiskFile;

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
    /// `None` if nothing has changed since the last checkpoint.
    pub(crate) state: Option<EncodedState>,
    /// The files to sync before the state is stored.
    pub(crate) unsynced: Vec<(PathBuf, Arc<dyn DiskFile>)>,
    /// The files to remove once the state is durable.
    pub(crate) obsolete: Vec<PathBuf>,
    /// The segments that were truncated since the last checkpoint.
    truncated: Vec<Arc<Segment>>,
    applied: Option<LogId>,
    /// The end of the last sealed segment.
    sealed_to: Option<Offset>,
    /// No more than the `segment.bytes` in the state.
    segment_bytes: u64,
}

impl PartitionLog {
    /// Returns the partition's state for a checkpoint. Returns `None` if the partition was removed.
    pub(crate) fn capture(&self) -> Option<CapturedPartition> {
        let mut inner = self.inner.lock();
        if inner.removed {
            return None;
        }
        // The state before a replay needs no sync, and the next replay needs all files.
        let before_replay = inner.state_before_replay();
        if before_replay.is_some() || std::mem::replace(&mut inner.is_captured, true) {
            return Some(CapturedPartition {
                state: before_replay.map(PartitionState::encoded),
                unsynced: Vec::new(),
                obsolete: Vec::new(),
                truncated: Vec::new(),
                applied: inner.applied.0,
                sealed_to: inner.checkpointed_sealed_to,
                segment_bytes: inner.replayed_segment_bytes,
            });
        }
        inner.removed_entries.capture();
        let segment_bytes = inner.core.config.segment_bytes;
        inner.replayed_segment_bytes = segment_bytes.min(inner.replayed_segment_bytes);
        let state = Some(inner.partition_state(self.key).encoded());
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
            segment_bytes,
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
        let applied = std::mem::replace(&mut inner.checkpointed_applied, captured.applied);
        inner.replayed_segment_bytes = captured.segment_bytes;
        inner.removed_entries.finish_checkpoint();
        let sealed_to = std::mem::replace(&mut inner.checkpointed_sealed_to, captured.sealed_to);
        drop(inner);
        for path in &captured.obsolete {
            self.remove_obsolete(path, start);
        }
        let has_uploads = applied != captured.applied && self.upload_purge_point().is_some();
        if sealed_to != captured.sealed_to || has_uploads {
            self.announce_purge_point();
        }
    }

    /// Tells Raft that it may be able to purge more entries.
    pub(super) fn announce_purge_point(&self) {
        if let Some(SealedHook(callback)) = self.on_sealed.get() {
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
        // No segment starts while this lock is held.
        let files = self.files.lock();
        if self.inner.lock().uses(path) {
            return;
        }
        if is_trimmed {
            drop(files);
            return self.context.remove_files_now(std::slice::from_ref(path));
        }
        // Only the rename needs the lock. The removal can take a while.
        let aside = path.with_added_extension("gone");
        let renamed = self.context.disk.rename(path, &aside);
        drop(files);
        if renamed.is_ok() {
            self.context.remove_files_now(&[aside]);
        }
    }

    /// Returns the last entry that is applied according to the last checkpoint.
    pub fn checkpointed_applied(&self) -> Option<LogId> {
        self.inner.lock().checkpointed_applied
    }

    /// Returns whether a checkpoint would remove files.
    pub fn has_obsolete_files(&self) -> bool {
        !self.inner.lock().obsolete.is_empty()
    }

    /// Discards the captured state, because its checkpoint has failed.
    pub(crate) fn discard_capture(&self) {
        self.inner.lock().is_captured = false;
    }

    /// Sets a function that is called after a checkpoint if more segments are sealed than
    /// before, or if the entries of uploads or of deleted records can be purged. It runs on a
    /// thread of the store and must not block.
    pub fn on_sealed(&self, f: Box<dyn Fn() + Send + Sync>) {
        // Only the first function is kept.
        drop(self.on_sealed.set(SealedHook(f)));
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
            controls: core.raft.controls().iter().cloned().collect(),
            segments,
            compacted_to: core.compacted_to,
            base_producer_snapshot: core.base_producer_snapshot.clone(),
            remote: Arc::clone(&core.remote),
            recollection: core.stored_recollection(),
            set_aside: None,
        }
    }
}
