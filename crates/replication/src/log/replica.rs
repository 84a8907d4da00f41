//! The state that the components of a replica share.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use quipu_model::{LogId, NodeId, Offset, RaftIndex, Term};
use quipu_storage::{
    ControlKind, EntryInfo, EntryKind, LogTransfer, PartitionLog, ReadError, Store,
};
use tokio::{
    sync::{self, oneshot},
    time::Instant,
};

use crate::{
    blocking::blocking,
    log::skips::Skips,
    producers::{key_writes::KeyWrites, sequencer::Sequencer},
    protocol::{
        members::ForcedVoters,
        pending_append::{PendingAppend, ProposalFailure},
        type_config::{
            RaftLogId, StoredMembership, UnsupportedFormat, decode_membership, decode_trim,
            from_raft_id, to_raft_id,
        },
    },
    runtime::watch,
};

/// The last applied entry, and the members as of that entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) last: Option<RaftLogId>,
    /// The view of a sleeping replica shares it.
    pub(crate) membership: Arc<StoredMembership>,
}

/// A point in the log that represents all entries before it. A follower that is behind the start of
/// the log continues from such a point.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotPoint {
    pub(crate) last: RaftLogId,
    pub(crate) membership: StoredMembership,
    /// The offset of the first record after `last`.
    pub(crate) next_offset: Offset,
}

#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The point at which the next snapshot ends: the last entry to be purged.
    pub(crate) mark: Option<Box<SnapshotPoint>>,
    pub(crate) current: Option<Box<SnapshotPoint>>,
}

/// The replica of one partition, as used by its log store, its state machine and the append path.
/// It remains the same when the Raft instance restarts.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) node: NodeId,
    pub(crate) store: Arc<Store>,
    pub(crate) log: Arc<PartitionLog>,
    /// An unfinished copy of another replica's log. See `catch_up`.
    pub(crate) log_transfer: Arc<sync::Mutex<Option<Box<LogTransfer>>>>,
    /// Notified of each checkpoint that seals segments.
    pub(crate) sealed: watch::Sender<()>,
    pub(crate) sequencer: Mutex<Sequencer<Arc<PendingAppend>>>,
    pub(crate) key_writes: KeyWrites,
    pub(crate) applied: Mutex<AppliedState>,
    pub(crate) snapshots: Mutex<Snapshots>,
    /// The offset below which records may be deleted, according to the applied trim entries. The
    /// supervisor deletes them.
    pub(crate) requested_trim: watch::Sender<Offset>,
    /// The offset up to which the supervisor has processed trims.
    pub(crate) trimmed: watch::Sender<Offset>,
    /// The last entry to purge from Raft's log so that compaction can rewrite its segment, and the
    /// offset after it. The supervisor purges it.
    pub(crate) requested_purge: watch::Sender<Option<(LogId, Offset)>>,
    /// The term of the last applied entry.
    pub(crate) applied_term: watch::Sender<Term>,
    /// Set if the group has lost its majority for good.
    pub(crate) forced_voters: watch::Sender<Option<Arc<ForcedVoters>>>,
    /// Whether the partition was created to receive the records of a restore point.
    pub(crate) awaits_restore: AtomicBool,
    /// The offset up to which a recovered partition still takes records from the bucket, or 0.
    pub(crate) refill_end: AtomicU64,
    /// The offset at which a recovered partition's records of a term end, if this log has more.
    pub(crate) term_ends: Mutex<Box<[(Term, Offset)]>>,
    pub(crate) skips: Skips,
    high_watermark: watch::Sender<Offset>,
}

/// The reason why a replica could not be loaded from its log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Unknown(#[from] UnsupportedFormat),
    #[error(transparent)]
    Purge(#[from] quipu_storage::AppendError),
}

impl Replica {
    /// Loads a replica from its recovered log. Blocks.
    pub(crate) fn load(
        node: NodeId,
        store: Arc<Store>,
        log: Arc<PartitionLog>,
    ) -> Result<Arc<Self>, LoadError> {
        let applied = recovered_state(&log)?;
        let high_watermark = offset_after(&log, applied.last.as_ref().map(from_raft_id))?;
        let replica = Self::new(node, store, log, applied, high_watermark);
        replica.finish_purge()?;
        replica.restore_snapshot()?;
        replica.restore_trim()?;
        Ok(Arc::new(replica))
    }

    /// Creates a replica for a damaged log without reading the log.
    pub(crate) fn load_damaged(
        node: NodeId,
        store: Arc<Store>,
        log: Arc<PartitionLog>,
    ) -> Arc<Self> {
        let start = log.state().start_offset;
        let membership = recovered_state(&log).unwrap_or_default().membership;
        let applied = AppliedState {
            last: None,
            membership,
        };
        Arc::new(Self::new(node, store, log, applied, start))
    }

    /// Reloads the state from a log that was repaired. Blocks.
    pub(crate) fn reload(&self) -> Result<(), LoadError> {
        let applied = recovered_state(&self.log)?;
        let high_watermark = offset_after(&self.log, applied.last.as_ref().map(from_raft_id))?;
        let term = applied.last.map_or(0, |last| last.leader_id.term);
        *self.applied.lock() = applied;
        self.applied_term.set(Term::new(term));
        self.advance_high_watermark(high_watermark);
        self.finish_purge()?;
        self.restore_snapshot()?;
        Ok(self.restore_trim()?)
    }

    fn new(
        node: NodeId,
        store: Arc<Store>,
        log: Arc<PartitionLog>,
        applied: AppliedState,
        high_watermark: Offset,
    ) -> Self {
        let applied_term = applied.last.map_or(0, |last| last.leader_id.term);
        let sealed = watch::Sender::default();
        let sealed_tx = sealed.clone();
        log.on_sealed(Box::new(move || sealed_tx.notify()));
        Self {
            node,
            store,
            log,
            log_transfer: Arc::default(),
            sealed,
            sequencer: Mutex::new(Sequencer::new()),
            key_writes: KeyWrites::default(),
            applied: Mutex::new(applied),
            snapshots: Mutex::default(),
            requested_trim: watch::Sender::new(Offset::ZERO),
            trimmed: watch::Sender::new(Offset::ZERO),
            requested_purge: watch::Sender::default(),
            applied_term: watch::Sender::new(Term::new(applied_term)),
            forced_voters: watch::Sender::default(),
            awaits_restore: AtomicBool::new(false),
            refill_end: AtomicU64::new(0),
            term_ends: Mutex::default(),
            skips: Skips::default(),
            high_watermark: watch::Sender::new(high_watermark),
        }
    }

    /// Prepares the log for another Raft instance. The previous one can have postponed a purge,
    /// because it was sending those entries.
    pub(crate) async fn prepare_restart(self: &Arc<Self>) -> Result<(), String> {
        self.finish_purge().map_err(|e| e.to_string())?;
        if let Some(vote) = self.skips.missing_vote(&self.log, self.node) {
            let saving = self.log.save_vote(vote, Box::new(drop));
            saving.map_err(|e| e.to_string())?;
            self.flush().await?;
        }
        let snapshot = self.snapshots.lock().current.as_ref().map(|it| it.last);
        let lacks_snapshot = snapshot < self.log.state().last_purged.map(to_raft_id);
        // An ordinary wake reads nothing, and needs no other thread.
        if !lacks_snapshot && self.term_ends.lock().is_empty() {
            return Ok(());
        }
        let replica = Arc::clone(self);
        let preparing = blocking(&self.store, move || {
            replica.drop_replaced_records()?;
            match lacks_snapshot {
                true => replica.restore_snapshot(),
                false => Ok(()),
            }
        });
        let prepared = preparing.await.map_err(|e| e.to_string())?;
        prepared.map_err(|e| e.to_string())
    }

    /// Completes a purge that a crash interrupted after the trim. Otherwise, openraft would look
    /// for entries whose segments were deleted. These entries are known to be applied, because the
    /// supervisor makes the applied state durable before it trims.
    fn finish_purge(&self) -> Result<(), quipu_storage::AppendError> {
        let applied = self.applied.lock().last;
        match self.log.purge_point() {
            Some((last, next_offset)) if Some(to_raft_id(last)) <= applied => {
                self.log.purge(last, next_offset)
            }
            _ => Ok(()),
        }
    }

    /// Restores the snapshot that represents the purged start of the log. It needs no file, because
    /// it consists of segments. If the members as of that point are unknown, openraft requests a
    /// snapshot of the applied state instead.
    fn restore_snapshot(&self) -> Result<(), LoadError> {
        let Some(purged) = self.log.state().last_purged else {
            return Ok(());
        };
        let last = to_raft_id(purged);
        let Some(membership) = self.membership_as_of(last)? else {
            return Ok(());
        };
        let next_offset = offset_after(&self.log, Some(purged))?;
        self.snapshots.lock().current = Some(Box::new(SnapshotPoint {
            last,
            membership,
            next_offset,
        }));
        Ok(())
    }

    /// Requests the last applied trim again, because a crash may have interrupted it.
    fn restore_trim(&self) -> Result<(), UnsupportedFormat> {
        let Some(applied) = self.applied.lock().last else {
            return Ok(());
        };
        let index = RaftIndex::new(applied.index);
        if let Some((_, before)) = self.log.newest_control(ControlKind::Trim, index) {
            self.request_trim(decode_trim(&before)?);
        }
        self.trim_to_objects();
        Ok(())
    }

    /// Waits until all changes of the log are durable.
    pub(crate) async fn flush(&self) -> Result<(), String> {
        let (tx, flushed) = oneshot::channel();
        let barrier = Box::new(move |result| drop(tx.send(result)));
        self.log
            .append(Vec::new(), barrier)
            .map_err(|e| e.to_string())?;
        let result = flushed.await.map_err(|e| e.to_string())?;
        result.map_err(|e| e.to_string())
    }

    /// Lets the supervisor remove the records below a committed offset from the disk.
    pub(crate) fn request_trim(&self, before: Offset) {
        self.requested_trim.send_if_modified(|wanted| {
            let further = before > *wanted;
            *wanted = before.max(*wanted);
            further
        });
    }

    /// Applies the entries up to `last` to the list of objects.
    pub(crate) fn apply_remote(&self, last: RaftIndex) {
        self.log.apply_remote(last);
        self.trim_to_objects();
        if self.awaits_restore.load(Relaxed) {
            // The supervisor then reports the leader as ready.
            self.awaits_restore.store(self.lacks_list(), Relaxed);
            self.applied_term.notify();
        }
    }

    /// Removes the batches with which a restored log skips offsets.
    fn trim_to_objects(&self) {
        let list = self.log.remote();
        if list.is_restored() {
            self.request_trim(
                list.start()
                    .max(list.adopted_end())
                    .min(self.high_watermark()),
            );
        }
    }

    /// Returns whether the partition serves nothing, because its restore is not complete.
    pub(crate) fn is_restoring(&self) -> bool {
        self.lacks_list() || self.refill_end.load(Relaxed) > 0
    }

    /// Returns whether a leader must add to its log before it serves.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.is_restoring() || self.skips.awaited_end().is_some()
    }

    fn lacks_list(&self) -> bool {
        self.awaits_restore.load(Relaxed) && !self.log.remote().is_restored()
    }

    /// Lets the supervisor report the leader as ready if `committed` completes a refill.
    pub(crate) fn end_refill_at(&self, committed: Offset) {
        if (1..=committed.get()).contains(&self.refill_end.load(Relaxed)) {
            self.refill_end.store(0, Relaxed);
            self.applied_term.notify();
        }
    }

    /// Returns the members as of an applied entry, or `None` if they are no longer known.
    fn membership_as_of(
        &self,
        last: RaftLogId,
    ) -> Result<Option<StoredMembership>, UnsupportedFormat> {
        let applied = self.applied.lock().membership.clone();
        if *applied.log_id() <= Some(last) {
            return Ok(Some(Arc::unwrap_or_clone(applied)));
        }
        if let Some((id, bytes)) = self
            .log
            .newest_control(ControlKind::Membership, RaftIndex::new(last.index))
        {
            let members = decode_membership(&bytes)?;
            return Ok(Some(StoredMembership::new(Some(to_raft_id(id)), members)));
        }
        let snapshots = self.snapshots.lock();
        let current = snapshots
            .current
            .as_ref()
            .filter(|current| current.last <= last);
        Ok(current.map(|current| current.membership.clone()))
    }

    /// Returns whether this log contains an entry, and therefore all entries before it.
    pub(crate) fn contains_entry(&self, id: LogId) -> bool {
        self.log.term_of(id.index) == Some(id.term)
            || self
                .log
                .state()
                .last_purged
                .is_some_and(|purged| id <= purged)
    }

    pub(crate) fn watch_high_watermark(&self) -> watch::Receiver<Offset> {
        self.high_watermark.subscribe()
    }

    pub(crate) fn high_watermark(&self) -> Offset {
        *self.high_watermark.borrow()
    }

    /// Raises the high watermark to `to`. Does nothing if it is already higher.
    pub(crate) fn advance_high_watermark(&self, to: Offset) {
        self.high_watermark.send_if_modified(|mark| {
            let further = to > *mark;
            if further {
                *mark = to;
            }
            further
        });
        self.end_refill_at(to);
        if self.skips.pass(to) {
            // The supervisor then reports the leader as ready.
            self.applied_term.notify();
        }
        if cfg!(debug_assertions) {
            self.assert_positions();
        }
    }

    /// Checks that the committed records are in the log. It takes the lock of the log, so only a
    /// debug build calls it.
    fn assert_positions(&self) {
        let high_watermark = self.high_watermark();
        let (stable, state) = (self.log.stable_offset(high_watermark), self.log.state());
        let positions = [state.start_offset, stable, high_watermark, state.end_offset];
        assert!(
            positions.is_sorted() || self.log.damage().is_some(),
            "the start, the stable offset, the high watermark and the end of {} are {positions:?}",
            self.log.key()
        );
    }

    /// Sets the outcome of a pending append and notifies its waiters. Only the first call has an
    /// effect.
    pub(crate) fn settle(&self, pending_append: &PendingAppend, failure: Option<ProposalFailure>) {
        let Some(outcome) = pending_append.settle(failure) else {
            return;
        };
        self.key_writes.end(pending_append);
        if let Some((producer, number)) = pending_append.sequencer_entry() {
            match outcome {
                Ok(base) => self.sequencer.lock().complete(producer, number, base),
                Err(failure) => {
                    let behind = self.sequencer.lock().fail(producer, number, Instant::now());
                    for pending_append in behind {
                        pending_append.cancel(failure);
                    }
                }
            }
        }
        pending_append.notify_waiters();
    }

    /// Marks an entry as the end of the next snapshot. Records continue at `next_offset`. Returns
    /// `false` if the members as of that entry are no longer known.
    pub(crate) fn mark_snapshot(&self, last: RaftLogId, next_offset: Offset) -> bool {
        let Ok(Some(membership)) = self.membership_as_of(last) else {
            return false;
        };
        self.snapshots.lock().mark = Some(Box::new(SnapshotPoint {
            last,
            membership,
            next_offset,
        }));
        true
    }

    /// Returns the point up to which all entries were applied.
    pub(crate) async fn applied_point(&self) -> Result<Option<SnapshotPoint>, ReadError> {
        let applied = self.applied.lock().clone();
        let Some(last) = applied.last else {
            return Ok(None);
        };
        let next_offset = self.offset_after(from_raft_id(&last)).await?;
        Ok(Some(SnapshotPoint {
            last,
            membership: Arc::unwrap_or_clone(applied.membership),
            next_offset,
        }))
    }
}

/// Returns the applied state that was recovered with the log.
fn recovered_state(log: &PartitionLog) -> Result<AppliedState, UnsupportedFormat> {
    let (last, membership) = log.recovered_applied();
    let membership = match membership {
        Some((id, bytes)) => {
            StoredMembership::new(Some(to_raft_id(id)), decode_membership(&bytes)?)
        }
        None => StoredMembership::default(),
    };
    Ok(AppliedState {
        last: last.map(to_raft_id),
        membership: Arc::new(membership),
    })
}

/// Returns the offset of the first record after an entry, or of the first record if `id` is `None`.
/// Blocks.
pub(crate) fn offset_after(log: &PartitionLog, id: Option<LogId>) -> Result<Offset, ReadError> {
    find_offset_after(log, id, |first, end| log.entry_infos(first, end))
}

/// Like [`offset_after`], but returns `None` instead of blocking or failing.
pub(crate) fn try_offset_after(log: &PartitionLog, id: LogId) -> Option<Offset> {
    let infos = |first, end| log.try_entry_infos(first, end).ok().flatten().ok_or(());
    find_offset_after(log, Some(id), infos).ok()
}

fn find_offset_after<E>(
    log: &PartitionLog,
    id: Option<LogId>,
    infos: impl Fn(RaftIndex, RaftIndex) -> Result<Vec<EntryInfo>, E>,
) -> Result<Offset, E> {
    const CHUNK: u64 = 64;
    let state = log.state();
    let end = state.last.map_or(0, |last| last.index.get() + 1);
    let first_kept = state.last_purged.map_or(0, |purged| purged.index.get() + 1);
    let mut from = id.map_or(0, |id| id.index.get() + 1).max(first_kept);
    while from < end {
        let to = end.min(from + CHUNK);
        let infos = infos(RaftIndex::new(from), RaftIndex::new(to))?;
        let base = infos.iter().find_map(|info| match info.kind {
            EntryKind::Batch { base, .. } => Some(base),
            EntryKind::Control(_) => None,
        });
        if let Some(base) = base {
            return Ok(base);
        }
        from = to;
    }
    Ok(state.end_offset)
}
