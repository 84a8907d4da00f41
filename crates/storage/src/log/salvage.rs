//! Gives up the damaged batches of a log that has no other replica, so that it can go on.
//!
//! A new segment gets the intact batches, and a batch without records for each damaged range. It
//! has fewer batches than Raft has entries for it, so these entries are purged. An *install* record
//! makes the change atomic.
//!
//! If damage in a deleted segment has stopped the replay, the replay runs again and passes over it.

use std::{io, ops::Range, path::PathBuf, sync::Arc};

use bytes::Bytes;
use parking_lot::MutexGuard;
use quipu_model::{LogId, Offset, RaftIndex};

use super::{
    ControlKind, DamagedLog, Inner, PartitionLog, RecoveringLog, RepairError,
    compact::SegmentWriter, core::ClosedSegment, install::encode_state, reference::RemovedEntries,
    segment::Segment, state::PartitionState, summary::SUMMARY_FILE, trim_damage::TrimDamage,
    wreck::Wreck,
};
use crate::{PartitionDamage, wal::RecordKind};

/// Batches that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub offsets: Range<Offset>,
    pub bytes: u64,
}

/// What a damaged log loses if it goes on without a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SalvagePlan {
    /// The damaged segment.
    pub path: PathBuf,
    pub lost: Vec<LostRange>,
}

impl Wreck {
    fn plan(&self) -> SalvagePlan {
        let lost = self.ranges.iter().map(|it| LostRange {
            offsets: it.offsets.clone(),
            bytes: it.positions.end - it.positions.start,
        });
        SalvagePlan {
            path: self.path.clone(),
            lost: lost.collect(),
        }
    }
}

impl DamagedLog {
    /// Returns what [`Self::salvage`] would give up. Blocks while it reads the damaged segment.
    ///
    /// # Errors
    /// Returns an error if the damage is not limited to the bytes of a segment, or if the disk
    /// fails.
    pub fn plan_salvage(&self) -> Result<SalvagePlan, RepairError> {
        Ok(match self.state_to_replay()? {
            // The log has deleted the records of the damaged segment.
            Some(_) => SalvagePlan {
                path: self.damage().path.clone(),
                lost: Vec::new(),
            },
            None => self.find_wreck()?.plan(),
        })
    }

    /// Replaces the damaged segment with its intact batches, and counts their entries as committed.
    /// The log must be that of the only voter. [`Self::reopen`] follows. Blocks.
    ///
    /// # Errors
    /// Returns [`RepairError::PlanChanged`] if the loss would differ from `plan`, and the errors of
    /// [`Self::plan_salvage`].
    pub fn salvage(&self, plan: &SalvagePlan) -> Result<(), RepairError> {
        if let Some(state) = self.state_to_replay()? {
            if self.plan_salvage()? != *plan {
                return Err(RepairError::PlanChanged);
            }
            self.replay_again(state)?;
            let inner = self.log.inner.lock();
            inner.check_writable()?;
            return self.store_state(inner);
        }
        let (log, wreck) = (&*self.log, self.find_wreck()?);
        if wreck.plan() != *plan {
            return Err(RepairError::PlanChanged);
        }
        let _no_removal = log.compacting.lock();
        log.inner.lock().check_writable()?;
        let failed = |error| RepairError::io(&wreck.path, error);
        let segment = rewrite(log, &wreck).map_err(failed)?;
        let damage = PartitionDamage {
            path: segment.path.clone(),
            ..self.damage().clone()
        };
        let mut inner = log.inner.lock();
        inner.check_writable()?;
        inner.adopt_salvaged(segment);
        // If the damage named no segment of the log, a repair would examine all of them.
        log.damage.replace(Some(damage));
        self.store_state(inner)
    }

    /// Returns the state from which the replay began, if damage has stopped it.
    fn state_to_replay(&self) -> Result<Option<PartitionState>, RepairError> {
        let inner = self.log.inner.lock();
        let Some(unreplayed) = &inner.unreplayed else {
            return Ok(None);
        };
        let state = inner.state_before_replay();
        let state = state.filter(|_| unreplayed.trim_damage == TrimDamage::HasStopped);
        state.map(Some).ok_or_else(|| self.unsalvageable())
    }

    /// Replays the records that were set aside, as a start would with an intact file.
    fn replay_again(&self, state: PartitionState) -> Result<(), RepairError> {
        let (log, context) = (&*self.log, &self.log.context);
        let _no_checkpoint = context.checkpointing.lock();
        let (dir, config) = {
            let inner = log.inner.lock();
            inner.check_writable()?;
            (inner.core.dir.clone(), inner.core.config.clone())
        };
        let failed = |error| RepairError::io(&dir, error);
        let (disk, now) = (Arc::clone(&context.disk), context.clock.now());
        let mut replaying = RecoveringLog::new(disk, dir.clone(), log.key, config, now);
        replaying.trim_damage = TrimDamage::GivenUp;
        replaying.load(state).map_err(failed)?;
        let replayed = (replaying.preview_set_aside()).and_then(|()| replaying.replay_set_aside());
        replayed.map_err(|error| failed(io::Error::other(error)))?;
        if replaying.has_unreplayed_records() {
            return Err(self.unsalvageable());
        }
        // No later start replays these batches.
        for segment in replaying.core.segments().filter(|it| !it.is_sealed()) {
            let synced = segment.file.sync();
            synced.map_err(|error| log.fail("sync", segment.path.clone(), error))?;
        }
        let synced = context.disk.sync_dir(&dir);
        synced.map_err(|error| log.fail("sync", dir.clone(), error))?;
        context.remove_files_now(&[dir.join(SUMMARY_FILE)]);
        let mut replayed = replaying.verify().map_err(failed)?;
        // If the damage named no segment of the log, a repair would examine all of them.
        let newest = replayed.inner.core.segments().next_back();
        let damage = replayed.damage.unwrap_or_else(|| PartitionDamage {
            path: newest.map_or(dir.clone(), |it| it.path.clone()),
            ..self.damage().clone()
        });
        let _files = log.lock_files()?;
        let mut inner = log.inner.lock();
        // Votes are not set aside.
        replayed.inner.lsn = replayed.inner.lsn.max(inner.lsn);
        replayed.inner.core.vote = inner.core.vote;
        replayed.inner.core.min_vote_index = inner.core.min_vote_index;
        let _stopped = inner.replace_with(replayed.inner);
        log.damage.replace(Some(damage));
        drop(inner);
        Ok(())
    }

    /// Makes the salvaged state of the log durable.
    fn store_state(&self, mut inner: MutexGuard<'_, Inner>) -> Result<(), RepairError> {
        let log = &*self.log;
        let (last, end) = (inner.core.last.unwrap_or_default(), inner.core.end_offset);
        let payload = [encode_state(&inner, log.key), Bytes::new()];
        let record = log.record(RecordKind::Install, last, end, payload);
        log.submit(&mut inner, vec![record], Box::new(drop))?;
        log.plan_erasure(&inner.core);
        drop(inner);
        Ok(log.context.flush()?)
    }

    fn unsalvageable(&self) -> RepairError {
        let damage = Arc::new(self.damage().clone());
        RepairError::Unsalvageable { damage }
    }

    fn find_wreck(&self) -> Result<Wreck, RepairError> {
        let (segments, raft) = self.suspect_segments()?;
        let is_named = segments.len() == 1;
        let dir = self.log.inner.lock().core.dir.clone();
        for state in segments {
            let wreck = Wreck::examine(&*self.log.context.disk, &dir, state, &raft);
            let wreck = wreck.map_err(|error| RepairError::io(&self.damage().path, error))?;
            if is_named || !wreck.ranges.is_empty() {
                return Ok(wreck);
            }
        }
        Err(self.unsalvageable())
    }
}

fn rewrite(log: &PartitionLog, wreck: &Wreck) -> io::Result<Arc<Segment>> {
    let (dir, index_interval) = {
        let core = &log.inner.lock().core;
        (core.dir.clone(), core.config.index_interval_bytes)
    };
    let mut writer = SegmentWriter::create_in(log, &dir, wreck.state)?;
    let files = writer.files();
    let written = wreck.write_to(&mut writer, index_interval);
    let segment = written.and_then(|()| writer.finish(&*log.context.disk, &wreck.path));
    let segment = segment.inspect_err(|_| log.context.remove_files_now(&files))?;
    assert_eq!(segment.next_offset(), wreck.state.next_offset);
    segment.set_compacted(wreck.state.compacted);
    Ok(segment)
}

impl Inner {
    /// The next check of the log finds the replaced files unneeded.
    fn adopt_salvaged(&mut self, segment: Arc<Segment>) {
        let (core, base, next) = (&mut self.core, segment.base, segment.next_offset());
        self.unopened_segments.retain(|it| it.base != base);
        core.active.take_if(|it| it.segment.base == base);
        core.closed.retain(|it| it.segment.base != base);
        let at = core.closed.partition_point(|it| it.segment.base < base);
        let producers = None;
        core.closed.insert(at, ClosedSegment { segment, producers });
        self.removed_entries = RemovedEntries::MayBeReplayed;

        let opened = core.segments().map(|it| it.state());
        let segments = opened.chain(self.unopened_segments.iter().copied());
        let later = segments.filter(|it| it.base >= next);
        let end = later.map(|it| it.first.index).min();
        let last = end.unwrap_or(core.next_index()).get().saturating_sub(1);
        let index = RaftIndex::new(last);
        let is_purged = core.last_purged.is_some_and(|it| index <= it.index);
        let Some(term) = core.raft.term_of(index).filter(|_| !is_purged) else {
            return;
        };
        let id = LogId { term, index };
        if self.applied.0.is_none_or(|it| it.index < index) {
            let membership = core.raft.newest_control(ControlKind::Membership, index);
            self.applied = (Some(id), membership.or(self.applied.1.take()));
        }
        core.purge(id, next, None);
    }
}
