//! Removal of entries and records: truncation and purge for Raft, trim for retention.

use std::{path::PathBuf, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use quipu_model::{LogId, Offset};

use super::{
    AppendError, Inner, PartitionLog,
    core::{CoreError, cut_segment, next_index_after},
    producer_snapshots::ProducerSnapshots,
    raft_metadata::RaftMetadata,
    reference::RemovedEntries,
    scan::BatchScanner,
    segment::{EXTENSIONS, Segment},
};
use crate::wal::{RecordKind, WalRecord};

/// The payload of a trim that left the active segment open because the disk was full. A replay must
/// keep it open, too, because only that segment has space for the later batches.
pub(super) const TRIM_KEPT_ACTIVE: u8 = 1;

impl PartitionLog {
    /// Removes all entries after `last`. No append may run meanwhile. Blocks.
    ///
    /// Wait for a later write to become durable before you append a removed entry again, because
    /// its segment can replace the old file. Raft does: it first saves the vote of a new leader.
    ///
    /// # Errors
    /// Returns an error if the log does not contain `last`, or if the partition or the store has
    /// failed.
    pub fn truncate_after(&self, last: Option<LogId>) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let is_written = self.inner.lock().core.segments().all(|it| it.is_written());
        if !is_written {
            // A shortened segment has no tail.
            self.context.flush()?;
        }
        let files = self.lock_files()?;
        let (mut copy, raft, old_last, old_end) = {
            let inner = self.inner.lock();
            let core = &inner.core;
            if core.last == last {
                return Ok(());
            }
            self.check_contains(&inner, last)?;
            let raft = Arc::clone(&core.raft);
            (core.producer_snapshots(), raft, core.last, core.end_offset)
        };
        let end = first_offset_after(&copy, &raft, last);
        let end = end.map_err(|error| self.append_error(error))?;
        let end = end.unwrap_or(old_end);
        let shorter = cut_segment(copy.segments(), end);
        let shorter = shorter.map_err(|error| self.append_error(error))?;
        if end < old_end {
            copy.truncate_to(end, shorter.clone());
            self.move_reserved_space(&files)?;
        }
        let rebuilt = copy.rebuild(self.context.clock.now());
        let mut inner = self.inner.lock();
        assert_eq!(
            inner.core.last, old_last,
            "{} changed during a truncation",
            self.key
        );
        let removed = inner.core.truncate_to(last, end, shorter);
        inner.removed_entries = RemovedEntries::MayBeReplayed;
        let rebuilt = rebuilt.map(|rebuilt| inner.core.set_producers(rebuilt));
        let keep = last.map_or(0, |last| last.index.get() + 1);
        inner
            .recent_entries
            .retain(|entry| entry.id.index.get() < keep);
        let present = Bytes::copy_from_slice(&[u8::from(last.is_some())]);
        let record = self.record(
            RecordKind::Truncate,
            last.unwrap_or_default(),
            inner.core.end_offset,
            [present, Bytes::new()],
        );
        // The log is truncated even if the producer state could not be rebuilt.
        self.submit_truncation(&mut inner, record, &removed)?;
        rebuilt.map_err(|error| self.append_error(error))
    }

    /// Checks that `last` is an entry of the log or the last purged one.
    fn check_contains(&self, inner: &Inner, last: Option<LogId>) -> Result<(), AppendError> {
        let core = &inner.core;
        let purged = core.last_purged;
        let known = match last {
            None => purged.is_none(),
            Some(id) => {
                last == purged
                    || (purged.is_none_or(|purged| purged.index < id.index)
                        && core.last.is_some_and(|end| id.index <= end.index)
                        && core.raft.term_of(id.index) == Some(id.term))
            }
        };
        if known {
            return Ok(());
        }
        let detail =
            "the log cannot be truncated after an entry that it does not contain".to_owned();
        Err(AppendError::Discontinuous {
            key: self.key,
            id: last.unwrap_or_default(),
            detail,
        })
    }

    /// Purges the Raft entries up to and including `up_to`. Their records stay until they are
    /// trimmed.
    ///
    /// If `up_to` is beyond the end of the log, because a snapshot was installed, the log is
    /// emptied and continues at `next_offset`. The applied membership is then stored in the
    /// write-ahead log, so that a restart finds it. Only such a purge blocks.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn purge(&self, up_to: LogId, next_offset: Offset) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let mut files = None;
        if self.inner.lock().core.ends_before(up_to) {
            self.move_reserved_space(files.insert(self.lock_files()?))?;
        }
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let emptied = inner.core.ends_before(up_to);
        assert!(
            !emptied || files.is_some(),
            "{} changed during a purge",
            self.key
        );
        let membership = inner.applied.1.clone();
        let membership = membership.filter(|(id, _)| emptied && id.index <= up_to.index);
        let removed = inner.core.purge(up_to, next_offset, membership.as_ref());
        if emptied {
            self.plan_erasure(&inner.core);
            inner.removed_entries = RemovedEntries::MayBeReplayed;
        }
        inner
            .recent_entries
            .retain(|entry| entry.id.index > up_to.index);
        let payload = membership.map_or_else(Default::default, |(id, bytes)| {
            let mut head = BytesMut::new();
            head.put_u64_le(id.term.get());
            head.put_u64_le(id.index.get());
            [head.freeze(), bytes]
        });
        let record = self.record(RecordKind::Purge, up_to, next_offset, payload);
        self.submit_truncation(&mut inner, record, &removed)?;
        if inner.core.config.cleanup.compact {
            self.context.wake_compactor();
        }
        Ok(())
    }

    /// Sets the log start offset to `before`, and deletes the segments that are completely below
    /// it. If the active segment starts below `before`, closes it, so that this or a later trim can
    /// delete it. A follower may have no other reason to close the segment. The files stay until
    /// the next checkpoint. Blocks.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn trim(&self, before: Offset) -> Result<(), AppendError> {
        self.check_undamaged()?;
        {
            let inner = self.inner.lock();
            inner.check_writable()?;
            if before <= inner.core.start_offset {
                return Ok(());
            }
        }
        self.close_active_if(|inner| inner.core.active_begins_below(before))?;
        let (base, producer_snapshots) = {
            let inner = self.inner.lock();
            (
                inner.core.base_after_trim(before),
                inner.core.producer_snapshots(),
            )
        };
        let known = producer_snapshots.at(base, self.context.clock.now());
        let known = known.map_err(|(segment, error)| {
            self.append_error(CoreError::Segment(segment.path.clone(), error))
        })?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let removed = inner.core.trim(before, (base, &known));
        self.plan_erasure(&inner.core);
        let is_active_kept = inner.core.active_begins_below(inner.core.start_offset);
        let payload: &[u8] = if is_active_kept {
            &[TRIM_KEPT_ACTIVE]
        } else {
            &[]
        };
        let record = self.record(
            RecordKind::Trim,
            // A replay must know the objects that have allowed an eviction.
            LogId {
                index: inner.core.remote.index(),
                ..LogId::default()
            },
            inner.core.start_offset,
            [Bytes::from_static(payload), Bytes::new()],
        );
        self.submit_truncation(&mut inner, record, &removed)
    }

    /// Submits the record of a truncation. The next checkpoint removes the files, because a restart
    /// before that checkpoint needs them.
    fn submit_truncation(
        &self,
        inner: &mut Inner,
        record: WalRecord,
        removed: &[Arc<Segment>],
    ) -> Result<(), AppendError> {
        inner.obsolete.extend(files_of(removed));
        self.submit(inner, vec![record], Box::new(|_| ()))
    }
}

/// Returns the base offset of the first batch after the entry `last`, if there is one. Blocks.
fn first_offset_after(
    log: &ProducerSnapshots,
    raft: &RaftMetadata,
    last: Option<LogId>,
) -> Result<Option<Offset>, CoreError> {
    let index = raft.batch_index_from(next_index_after(last));
    let holding = log.segments().rfind(|segment| segment.first_index <= index);
    let Some(segment) = holding.or_else(|| log.segments().next()) else {
        return Ok(None);
    };
    let error = |error| CoreError::Segment(segment.path.clone(), error);
    let from = segment.search_from_raft(index).map_err(error)?;
    let mut raft_index = from.raft_index;
    let mut scan = BatchScanner::new(segment, from.position);
    while let Some((header, _)) = scan.next_header().map_err(error)? {
        if raft_index >= index {
            return Ok(Some(header.base_offset));
        }
        raft_index = raft.batch_index_from(raft_index.next());
    }
    Ok(None)
}

/// Returns the paths of all files of the segments.
pub(super) fn files_of(segments: &[Arc<Segment>]) -> Vec<PathBuf> {
    let beside = || {
        EXTENSIONS
            .iter()
            .chain(&["tmp", "log.damaged", "seal.damaged"])
    };
    segments
        .iter()
        .flat_map(|segment| beside().map(|extension| segment.path.with_extension(extension)))
        .collect()
}

/// Decodes the payload of a purge record: the membership, and the entry that set it. Returns `None`
/// if the record contains no membership.
pub(super) fn purged_membership(
    payload: &mut Bytes,
) -> Result<Option<(LogId, Bytes)>, TryGetError> {
    if payload.is_empty() {
        return Ok(None);
    }
    let id = LogId::new(payload.try_get_u64_le()?, payload.try_get_u64_le()?);
    Ok(Some((id, std::mem::take(payload))))
}
