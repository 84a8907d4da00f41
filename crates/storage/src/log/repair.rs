//! Repair of a damaged partition. See [`DamagedLog`].

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use quipu_model::{LogId, Offset, Vote};

use super::{
    Inner, LogTransfer, Manifest, PartitionLog, ReadBatches, ReadError, RepairError, SegmentRepair,
    damage::DAMAGE_MARKER_FILE,
    raft_metadata::RaftMetadata,
    read::read_batches_with,
    recover::RecoveringLog,
    segment::Segment,
    state::{PartitionState, SegmentState},
    summary::SUMMARY_FILE,
};
use crate::PartitionDamage;

/// A damaged partition. It accepts no reads or writes until it is repaired.
///
/// To repair it, repeat these steps until [`DamagedLog::reopen`] finds no more damage:
///
/// 1. [`DamagedLog::examine`] the damaged segment.
/// 2. Complete the returned [`SegmentRepair`]s with data from other replicas.
/// 3. Reopen the log.
#[derive(Debug)]
pub struct DamagedLog {
    pub(super) log: Arc<PartitionLog>,
    damage: Arc<PartitionDamage>,
}

impl PartitionLog {
    /// Returns a handle to repair the partition, or `None` if it is not damaged.
    pub fn damaged(self: &Arc<Self>) -> Option<DamagedLog> {
        Some(DamagedLog {
            damage: self.damage()?,
            log: Arc::clone(self),
        })
    }

    /// Returns complete batches for the repair of another replica, starting with the one that
    /// contains `from`. The batches may be uncommitted. Returns at most `max_bytes`, but at least
    /// one batch if there is one. A damaged partition returns its valid batches. Blocks.
    ///
    /// # Errors
    /// Returns an error if the log does not contain the offset, is corrupt there, or cannot be
    /// read.
    pub fn read_for_repair(
        &self,
        from: Offset,
        max_bytes: usize,
    ) -> Result<ReadBatches, ReadError> {
        let nothing = ReadBatches::empty(from);
        let end = self.state().end_offset;
        let segment = self.segment_of(from, end)?;
        let Some(segment) = segment.filter(|segment| from < segment.next_offset()) else {
            return Ok(nothing);
        };
        self.prepare_index(&segment);
        let failed = |error| self.read_error(&segment, error);
        read_batches_with(
            Segment::open_window_for_repair,
            &segment,
            from,
            max_bytes,
            end,
        )
        .map_err(failed)
    }
}

impl DamagedLog {
    /// Returns the damage that has to be repaired first.
    pub fn damage(&self) -> &PartitionDamage {
        &self.damage
    }

    /// Returns the repairs that the damaged segment needs. If the damage is not in a segment, all
    /// segments are examined. Blocks while it reads the segments and copies their valid parts.
    ///
    /// # Errors
    /// Returns [`RepairError::NotRepairable`] if the damage is not limited to the bytes of
    /// segments. Another log must then [replace](Self::start_transfer) this one. Also returns an
    /// error if the disk fails or is full.
    pub fn examine(&self) -> Result<Vec<SegmentRepair>, RepairError> {
        let (segments, raft) = self.suspect_segments()?;
        let (disk, dir) = (
            &self.log.context.disk,
            self.log.inner.lock().core.dir.clone(),
        );
        let examined = segments
            .into_iter()
            .map(|segment| SegmentRepair::examine(disk, &dir, segment, &raft));
        examined.filter_map(Result::transpose).collect()
    }

    fn not_repairable(&self) -> RepairError {
        RepairError::NotRepairable {
            damage: Arc::clone(&self.damage),
        }
    }

    /// Returns the segment that the damage names or else all, and the terms of their entries.
    pub(super) fn suspect_segments(
        &self,
    ) -> Result<(Vec<SegmentState>, Arc<RaftMetadata>), RepairError> {
        let log = &self.log;
        if log.inner.lock().unreplayed.is_some() {
            return Err(self.not_repairable());
        }
        let (dir, state, raft) = {
            let inner = log.inner.lock();
            let raft = Arc::clone(&inner.core.raft);
            (inner.core.dir.clone(), inner.partition_state(log.key), raft)
        };
        // The files must have all batches that the state includes.
        log.context.flush()?;
        let path_of = |segment: &SegmentState| segment.path(&dir, "log");
        let is_named = |segment: &&SegmentState| {
            path_of(segment).with_extension("") == self.damage.path.with_extension("")
        };
        let mut segments: Vec<_> = state.segments.iter().filter(is_named).copied().collect();
        if segments.is_empty() {
            segments = state.segments;
        }
        Ok((segments, raft))
    }

    /// Starts to copy the log of another replica, which then replaces this one. This is needed if
    /// no replica has the original data, because all of them have deleted or compacted it. Valid
    /// segments that both logs contain are not copied. Blocks.
    ///
    /// # Errors
    /// Returns [`RepairError::SourceBehind`] if the other log does not include the end of this one,
    /// or an error if the disk fails or is full.
    pub fn start_transfer(&self, manifest: Manifest) -> Result<LogTransfer, RepairError> {
        self.check_source_reaches_end(&manifest)?;
        Ok(LogTransfer::begin(Arc::clone(&self.log), manifest)?)
    }

    /// Checks that the other log contains every entry that this replica has acknowledged and that
    /// can be committed. This is the case if the last committed entry of the other log is not older
    /// than the last entry of this log.
    fn check_source_reaches_end(&self, manifest: &Manifest) -> Result<(), RepairError> {
        let unreplayed_to = self
            .log
            .inner
            .lock()
            .unreplayed
            .as_ref()
            .map(|it| it.newest);
        match self.log.state().last.max(unreplayed_to) {
            Some(last) if manifest.last < last => Err(RepairError::SourceBehind {
                source_last: manifest.last,
                last,
            }),
            _ => Ok(()),
        }
    }

    /// Replaces this log with a completely transferred one, like [`PartitionLog::install`], and
    /// [reopens](Self::reopen) it. The replica adopts the vote of `leader` unless its own vote is
    /// newer, so it cannot elect an outdated candidate. Blocks.
    ///
    /// # Errors
    /// Returns an error if parts of the other log are missing, and the errors of
    /// [`Self::start_transfer`] and [`Self::reopen`].
    pub fn replace(
        self,
        transfer: &LogTransfer,
        membership: Option<(LogId, Bytes)>,
        leader: Vote,
    ) -> Result<Option<Self>, RepairError> {
        self.check_source_reaches_end(transfer.manifest())?;
        self.log.adopt_leader_vote(leader)?;
        // `reopen` waits until the change is durable.
        self.log
            .install_unchecked(transfer, membership, Box::new(drop))?;
        self.reopen()
    }

    /// Opens and checks the log again. Returns `None` if it is valid; it is then served again.
    /// Otherwise, returns the remaining damage. Blocks while it reads all unsealed segments.
    ///
    /// # Errors
    /// Returns an error if the disk fails, the partition was removed, or the store was closed.
    pub fn reopen(self) -> Result<Option<Self>, RepairError> {
        let log = self.log;
        let context = &log.context;
        // The new state includes all submitted records, so they must be durable.
        context.flush()?;
        let _no_checkpoint = context.checkpointing.lock();
        let (state, config, truncated, dir) = {
            let inner = log.inner.lock();
            inner.check_writable()?;
            let truncated = inner.core.segments().filter(|s| s.is_newly_truncated());
            let truncated: Vec<PathBuf> = truncated.map(|segment| segment.path.clone()).collect();
            let state: PartitionState = inner.partition_state(log.key);
            (
                state,
                inner.core.config.clone(),
                truncated,
                inner.core.dir.clone(),
            )
        };
        let failed = |error| RepairError::io(&dir, error);
        // The check must read each batch, because the summary can be the cause of the damage.
        context.remove_files_now(&[dir.join(SUMMARY_FILE)]);
        let (disk, now) = (Arc::clone(&context.disk), context.clock.now());
        let mut recovering = RecoveringLog::new(disk, dir.clone(), log.key, config, now);
        recovering.load(state).map_err(failed)?;
        recovering.mark_newly_truncated(&truncated);
        let recovered = recovering.verify().map_err(failed)?;
        if let Some(damage) = recovered.damage {
            log.damage.replace(Some(damage));
            return Ok(log.damaged());
        }
        let marker = dir.join(DAMAGE_MARKER_FILE);
        if context.disk.exists(&marker) {
            context.disk.remove_file(&marker).map_err(failed)?;
            context.disk.sync_dir(&dir).map_err(failed)?;
        }
        let _files = log.lock_files()?;
        let mut inner = log.inner.lock();
        // Dropping the old state closes files.
        let _damaged = inner.replace_with(recovered.inner);
        log.publish_first_unstable(&inner);
        // Clear the damage under the lock, so that the new state and the cleared damage become
        // visible together.
        log.damage.replace(None);
        drop(inner);
        Ok(None)
    }
}

impl Inner {
    /// Replaces the state with one that was opened without the lock, and returns the old one.
    pub(super) fn replace_with(&mut self, mut new: Self) -> Self {
        // The fields below may have changed meanwhile.
        new.core.config = self.core.config.clone();
        new.replayed_segment_bytes = self.replayed_segment_bytes;
        new.core.reserved_bytes = self.core.reserved_bytes;
        // A compaction that is running must not replace segments of the reopened log.
        new.core.install_count = self.core.install_count + 1;
        std::mem::replace(self, new)
    }
}
