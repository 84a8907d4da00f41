//! Appending entries to a partition's log.

use std::{
    collections::VecDeque,
    fmt,
    sync::{Arc, atomic::Ordering},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::MutexGuard;
use quipu_model::{LogId, NodeId, Offset, RaftIndex, RecordBatch, Term, TimestampMs, Vote};

use super::{
    AppendError, Inner, PartitionLog,
    core::LogCore,
    reference::RemovedEntries,
    segment::Segment,
    space::FilesGuard,
    tail::BATCH_OVERHEAD_BYTES,
    types::{Control, EntryInfo, EntryKind, LogEntry, Payload},
};
use crate::{
    error::StorageFailure,
    wal::{Completion, RecordKind, Tail, WalRecord},
};

/// What [`PartitionLog::try_append`] has left for [`PartitionLog::append`].
#[must_use]
pub struct UnfinishedAppend {
    /// The entries that are not appended. The first one needs space in a file.
    pub entries: Vec<LogEntry>,
    /// The callback of the whole append.
    pub done: Completion,
}

impl fmt::Debug for UnfinishedAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UnfinishedAppend")
            .field(&self.entries)
            .finish()
    }
}

/// What the caller of [`PartitionLog::append_while_space`] has prepared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prepared {
    Nothing,
    /// It holds the lock `files`.
    Files,
    /// It holds that lock, and the disk has no space for the next segment. The active one takes all
    /// that it has space for.
    FullDisk,
}

impl Inner {
    pub(super) fn check_writable(&self) -> Result<(), StorageFailure> {
        self.stop_reason.clone().map_or(Ok(()), Err)
    }
}

impl PartitionLog {
    /// Appends entries that continue the log. They can be read immediately. `done` is called once
    /// they are durable, or with an error if the store fails before that. If this function returns
    /// an error, `done` may never be called. If the space was not reserved, a full disk causes the
    /// store to fail. Blocks if a file must be created or grown.
    ///
    /// # Errors
    /// Returns an error if an entry does not continue the log, or if the partition or the store has
    /// failed.
    pub fn append(&self, entries: Vec<LogEntry>, done: Completion) -> Result<(), AppendError> {
        let mut rest = self.try_append(entries, done)?;
        while let Some(UnfinishedAppend { entries, done }) = rest {
            let files = self.lock_files()?;
            let (mut inner, prepared) = match entries.first().and_then(batch_of) {
                Some(batch) => self.lock_with_space_for(&files, batch)?,
                None => (self.inner.lock(), Prepared::Files),
            };
            rest = self.append_while_space(&mut inner, prepared, entries, done)?;
        }
        Ok(())
    }

    /// Like [`Self::append`], but returns the rest of the entries instead of blocking. This is rare
    /// if their space is reserved: they must span more than two segments, or meet another change of
    /// the files.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::append`].
    pub fn try_append(
        &self,
        entries: Vec<LogEntry>,
        done: Completion,
    ) -> Result<Option<UnfinishedAppend>, AppendError> {
        self.append_while_space(&mut self.inner.lock(), Prepared::Nothing, entries, done)
    }

    /// Returns the lock once a batch has space. Blocks.
    fn lock_with_space_for(
        &self,
        files: &FilesGuard<'_>,
        batch: &RecordBatch,
    ) -> Result<(MutexGuard<'_, Inner>, Prepared), StorageFailure> {
        let bytes = batch.bytes().len() as u64;
        let mut prepared = Prepared::Files;
        if self.inner.lock().core.needs_next_segment(batch) {
            if let Some(inner) = self.lock_with_next_space(files, bytes)? {
                return Ok((inner, prepared));
            }
            prepared = Prepared::FullDisk;
        }
        let lacks = |core: &LogCore| match core.active {
            Some(_) => core.growth_of_active(bytes),
            None => core.growth_of_spare(bytes),
        };
        let inner = self.lock_with_space(files, lacks);
        Ok((
            inner.map_err(|error| self.fail_to_allocate(error))?,
            prepared,
        ))
    }

    /// Appends entries up to the first one that needs a call to the disk.
    fn append_while_space(
        &self,
        inner: &mut Inner,
        prepared: Prepared,
        mut entries: Vec<LogEntry>,
        done: Completion,
    ) -> Result<Option<UnfinishedAppend>, AppendError> {
        self.check_undamaged()?;
        inner.check_writable()?;
        if let Some(failure) = self.context.wal.failure() {
            return Err(failure.into());
        }
        self.check_contiguous(inner, &entries)?;
        let now = self.context.clock.now();
        let bytes = batch_bytes(&entries);
        let with_references = inner.removed_entries == RemovedEntries::Checkpointed
            && self.context.wal.may_refer_to(bytes);
        let mut records = Vec::with_capacity(entries.len());
        for LogEntry { id, payload } in &entries {
            records.push(match payload {
                Payload::Control(control) => self.push_control(inner, *id, control),
                Payload::Batch(batch) | Payload::Stamped(batch) => {
                    if !self.select_segment(&mut inner.core, prepared, (*id, batch), now) {
                        break;
                    }
                    self.push_batch(inner, *id, batch, with_references, now)
                }
            });
        }
        if bytes >= self.context.config.segment_write_bytes {
            // Their flush may need the batches in the segment.
            self.context.wal.tails().write_ahead();
        }
        if records.len() == entries.len() {
            return self.submit(inner, records, done).map(|()| None);
        }
        if !records.is_empty() {
            entries.drain(..records.len());
            self.submit(inner, records, Box::new(drop))?;
        }
        Ok(Some(UnfinishedAppend { entries, done }))
    }

    /// Starts the next segment if a batch belongs there. Returns whether the active segment can
    /// then take the batch.
    fn select_segment(
        &self,
        core: &mut LogCore,
        prepared: Prepared,
        (id, batch): (LogId, &RecordBatch),
        now: TimestampMs,
    ) -> bool {
        let bytes = batch.bytes().len() as u64;
        let stays_open = prepared == Prepared::FullDisk && core.active.is_some();
        if stays_open || !core.needs_next_segment(batch) {
            return core.growth_of_active(bytes).is_none();
        }
        // A thread that takes `files` from now on finds the new segment.
        let is_contended = prepared == Prepared::Nothing && self.files.is_locked();
        let is_ready = !is_contended && core.growth_of_spare(bytes).is_none();
        if let Some(spare) = core.spare.take_if(|_| is_ready) {
            if core.active_has_many_controls() {
                // Their purge needs a seal, and a quiet node has no other checkpoints.
                self.context.share_checkpoint(Box::new(drop));
            }
            core.continue_in(spare, id, now);
        }
        is_ready
    }

    /// Stores a vote. `done` is called once the vote and all earlier records are durable.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn save_vote(&self, vote: Vote, done: Completion) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        self.write_vote(&mut inner, vote, done)
    }

    /// Initializes an empty log for a replica that returns to this node after it had been removed.
    /// The log starts with `vote`. The replica must neither vote nor campaign until its log reaches
    /// the entry `min_vote_index`. `done` is called once this is durable.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn reset_with_vote(
        &self,
        vote: Vote,
        min_vote_index: RaftIndex,
        done: Completion,
    ) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        inner.core.min_vote_index = min_vote_index;
        self.write_vote(&mut inner, vote, done)
    }

    /// Sets the entry that the log must reach before its replica votes or campaigns. `done` is
    /// called once this is durable. A log without a vote stays as it is, and drops `done`.
    ///
    /// # Errors
    /// Returns an error if the partition or the store has failed.
    pub fn set_min_vote_index(
        &self,
        index: RaftIndex,
        done: Completion,
    ) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let Some(vote) = inner.core.vote else {
            return Ok(());
        };
        inner.core.min_vote_index = index;
        self.write_vote(&mut inner, vote, done)
    }

    /// Adopts the vote of a leader, unless the log already has the same or a newer vote. Works for
    /// a damaged log, too.
    pub(super) fn adopt_leader_vote(&self, leader: Vote) -> Result<(), AppendError> {
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let follows =
            |vote: Vote| vote.term > leader.term || (vote.term == leader.term && vote.committed);
        if inner.core.vote.is_some_and(follows) {
            return Ok(());
        }
        self.write_vote(&mut inner, leader, Box::new(drop))
    }

    fn write_vote(
        &self,
        inner: &mut Inner,
        vote: Vote,
        done: Completion,
    ) -> Result<(), AppendError> {
        inner.core.vote = Some(vote);
        let mut payload = BytesMut::with_capacity(9);
        payload.put_u64_le(vote.node.get());
        payload.put_u8(u8::from(vote.committed));
        let id = LogId {
            term: vote.term,
            index: inner.core.min_vote_index,
        };
        let record = self.record(
            RecordKind::Vote,
            id,
            Offset::ZERO,
            [payload.freeze(), Bytes::new()],
        );
        self.submit(inner, vec![record], done)
    }

    pub(super) fn record(
        &self,
        kind: RecordKind,
        log_id: LogId,
        base_offset: Offset,
        payload: [Bytes; 2],
    ) -> WalRecord {
        WalRecord {
            key: self.key,
            kind,
            log_id,
            base_offset,
            payload,
            reference: None,
            tail: None,
        }
    }

    /// Queues records for the write-ahead log, in the order in which they changed this log.
    pub(super) fn submit(
        &self,
        inner: &mut Inner,
        records: Vec<WalRecord>,
        done: Completion,
    ) -> Result<(), AppendError> {
        inner.is_captured = false;
        // The high watermark can pass the records as soon as they are submitted.
        self.publish_first_unstable(inner);
        let submitted = self.context.wal.submit(records, done)?;
        inner.lsn = submitted.last;
        if self
            .context
            .reaches_checkpoint_threshold(submitted.pressure)
        {
            self.context.checkpoint_if_due();
        }
        Ok(())
    }

    /// Checks all entries before any of them is appended, so a rejected append leaves the log
    /// unchanged.
    fn check_contiguous(&self, inner: &Inner, entries: &[LogEntry]) -> Result<(), AppendError> {
        let refuse = |id, detail: String| {
            Err(AppendError::Discontinuous {
                key: self.key,
                id,
                detail,
            })
        };
        let (mut index, mut end) = (inner.core.next_index(), inner.core.end_offset);
        let mut term = inner.core.last.map(|last| last.term).unwrap_or_default();
        for entry in entries {
            let id = entry.id;
            if id.index != index || id.term < term {
                return refuse(id, format!("expected index {index}, term {term} or later"));
            }
            if let Payload::Stamped(batch) = &entry.payload
                && batch.header().base_offset != end
            {
                return refuse(
                    id,
                    format!(
                        "its base offset is {}, but this log ends at {end}",
                        batch.header().base_offset
                    ),
                );
            }
            if let Payload::Stamped(batch) | Payload::Batch(batch) = &entry.payload {
                end = end.plus(u64::from(batch.header().last_offset_delta) + 1);
            }
            (index, term) = (index.next(), id.term);
        }
        Ok(())
    }

    fn push_batch(
        &self,
        inner: &mut Inner,
        id: LogId,
        batch: &RecordBatch,
        with_references: bool,
        now: TimestampMs,
    ) -> WalRecord {
        if inner.core.config.has_key_index {
            self.index_appended(&mut inner.core, batch);
        }
        let batch = inner
            .core
            .stamp_or_borrow(id, batch, self.context.config.segment_write_bytes);
        let (base, next) = (batch.header().base_offset, batch.header().next_offset());
        let kind = EntryKind::Batch { base, next };
        push_recent_entry(&mut inner.recent_entries, EntryInfo { id, kind });
        let active = inner.core.push_batch(id, &batch, now);
        let appended = active.len() - batch.len()..active.len();
        self.queue_write(&active.segment, batch.len());
        // A replay finds the segment of these batches by the files.
        let precedes_record = appended.start == 0 || appended.end > inner.replayed_segment_bytes;
        self.context.queue_release(&active.segment.file, &appended);
        // A replay needs the content of a marker.
        let is_referable = with_references && !batch.header().is_control();
        WalRecord {
            reference: is_referable.then(|| active.refer_to(&batch)),
            tail: precedes_record.then(|| Arc::clone(&active.segment) as Arc<dyn Tail>),
            ..self.record(RecordKind::Batch, id, base, batch.into_parts())
        }
    }

    /// Arranges the write of the last batch of a segment, which has `bytes` bytes.
    fn queue_write(&self, segment: &Arc<Segment>, bytes: u64) {
        let (tails, unit) = (
            self.context.wal.tails(),
            self.context.config.segment_write_bytes.max(1),
        );
        tails.count_unwritten(bytes + BATCH_OVERHEAD_BYTES);
        if !segment.is_listed.swap(true, Ordering::SeqCst) {
            tails.list(Arc::clone(segment) as _);
        }
        // A piece ends with a batch, so that the file of a killed node has no part of one.
        let end = segment.len();
        if end % unit < bytes {
            tails.queue_piece(Arc::clone(segment) as _, end);
        }
    }

    fn push_control(&self, inner: &mut Inner, id: LogId, control: &Control) -> WalRecord {
        let control = Control::copied(control.kind, &control.bytes);
        let kind = Bytes::copy_from_slice(&[control.kind as u8]);
        let record = self.record(
            RecordKind::Control,
            id,
            inner.core.end_offset,
            [kind, control.bytes.clone()],
        );
        inner.core.push_control(id, control.clone());
        push_recent_entry(
            &mut inner.recent_entries,
            EntryInfo {
                id,
                kind: EntryKind::Control(control),
            },
        );
        record
    }
}

fn batch_of(entry: &LogEntry) -> Option<&RecordBatch> {
    match &entry.payload {
        Payload::Batch(batch) | Payload::Stamped(batch) => Some(batch),
        Payload::Control(_) => None,
    }
}

fn batch_bytes(entries: &[LogEntry]) -> u64 {
    let batches = entries.iter().filter_map(batch_of);
    batches.map(|batch| batch.bytes().len() as u64).sum()
}

/// The maximum number of entries kept in memory until they are applied. If a stalled follower has
/// more, the older ones are read from the segments.
const MAX_RECENT_ENTRIES: usize = 4096;

fn push_recent_entry(recent_entries: &mut VecDeque<EntryInfo>, entry: EntryInfo) {
    if recent_entries.len() == MAX_RECENT_ENTRIES {
        recent_entries.pop_front();
    }
    recent_entries.push_back(entry);
}

pub(super) fn decode_vote(term: Term, mut payload: Bytes) -> Option<Vote> {
    let node = NodeId::new(payload.try_get_u64_le().ok()?);
    Some(Vote {
        term,
        node,
        committed: payload.try_get_u8().ok()? == 1,
    })
}
