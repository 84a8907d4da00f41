//! Appending entries to a partition's log.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quipu_model::{LogId, NodeId, Offset, RaftIndex, RecordBatch, Term, TimestampMs, Vote};

use super::{
    AppendError, Inner, PartitionLog,
    active::ActiveSegment,
    core::CoreError,
    reference::RemovedEntries,
    types::{Control, EntryInfo, EntryKind, LogEntry, Payload},
};
use crate::{
    error::{ReserveError, StorageFailure},
    io::is_disk_full,
    wal::{Completion, RecordKind, WalRecord, WalReservation},
};

/// Disk space for a batch, reserved before the batch is proposed, so that its append cannot fail
/// because of a full disk. Drop it once the batch has been appended or rejected.
#[derive(Debug)]
pub struct Reservation {
    log: Arc<PartitionLog>,
    bytes: u64,
    _wal: WalReservation,
}

impl Inner {
    pub(super) fn check_writable(&self) -> Result<(), StorageFailure> {
        self.stop_reason.clone().map_or(Ok(()), Err)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.log.inner.lock().core.reserved_bytes -= self.bytes;
    }
}

impl PartitionLog {
    /// Reserves space for a batch of `bytes` bytes.
    ///
    /// # Errors
    /// Returns an error if the space is not available. After an error, nothing is reserved. All
    /// errors except damage and failures are temporary.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation, ReserveError> {
        self.check_undamaged()?;
        let wal = self.context.wal.reserve(bytes).inspect_err(|error| {
            let gives_files_back = || self.context.wal.can_recycle();
            match error {
                ReserveError::Busy => self.context.checkpoint_if_due(),
                ReserveError::DiskFull { .. } if gives_files_back() => {
                    self.context.request_checkpoint();
                }
                _ => {}
            }
        })?;
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        let core = &mut inner.core;
        let total_bytes = core.reserved_bytes.saturating_add(bytes);
        let fits = |active: &ActiveSegment| {
            active.len() > 0 && active.len().saturating_add(total_bytes) <= active.max_bytes()
        };
        let room = if core.active.as_ref().is_some_and(fits) {
            core.active
                .as_mut()
                .map_or(Ok(()), |active| active.reserve(total_bytes))
        } else if total_bytes == bytes || total_bytes <= core.config.segment_bytes {
            // Pending batches may go partly to the active segment and partly to the next one, so
            // both need space for all of them.
            core.ensure_spare(total_bytes).and_then(|()| {
                core.active
                    .as_mut()
                    .map_or(Ok(()), |active| active.reserve(total_bytes))
            })
        } else {
            return Err(ReserveError::Busy);
        };
        match room {
            Ok(()) => {
                core.reserved_bytes = total_bytes;
                drop(inner);
                Ok(Reservation {
                    log: Arc::clone(self),
                    bytes,
                    _wal: wal,
                })
            }
            Err(error) if is_disk_full(&error) => Err(ReserveError::DiskFull {
                path: core.dir.clone(),
                bytes,
                detail: error.to_string(),
            }),
            Err(error) => {
                let path = core.dir.clone();
                Err(self.fail("allocate", path, error).into())
            }
        }
    }

    /// Appends entries that continue the log. They can be read immediately. `done` is called once
    /// they are durable, or with an error if the store fails before that. If this function returns
    /// an error, `done` may never be called. If the space was not reserved, a full disk causes the
    /// store to fail.
    ///
    /// # Errors
    /// Returns an error if an entry does not continue the log, or if the partition or the store has
    /// failed.
    pub fn append(&self, entries: Vec<LogEntry>, done: Completion) -> Result<(), AppendError> {
        self.check_undamaged()?;
        let now = self.context.clock.now();
        let mut inner = self.inner.lock();
        inner.check_writable()?;
        if let Some(failure) = self.context.wal.failure() {
            return Err(failure.into());
        }
        self.check_contiguous(&inner, &entries)?;
        let with_references = inner.removed_entries == RemovedEntries::Checkpointed
            && self.context.wal.may_refer_to(batch_bytes(&entries));
        let mut records = Vec::with_capacity(entries.len());
        for entry in entries {
            records.push(
                self.push(&mut inner, entry, with_references, now)
                    .map_err(|error| self.append_error(error))?,
            );
        }
        let write = |inner: &mut Inner| {
            let written = inner.core.write_pending();
            written.map_err(|error| self.append_error(error))
        };
        if with_references {
            write(&mut inner)?;
            self.submit(&mut inner, records, done)?;
        } else {
            // The WAL write and the segment write run concurrently. Readers need the lock to find
            // the segment, so they see the entries only after both steps.
            self.submit(&mut inner, records, done)?;
            write(&mut inner)?;
        }
        self.queue_writeback(&mut inner);
        Ok(())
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
        }
    }

    /// Queues records for the write-ahead log, in the order in which they changed this log.
    pub(super) fn submit(
        &self,
        inner: &mut Inner,
        records: Vec<WalRecord>,
        done: Completion,
    ) -> Result<(), AppendError> {
        inner.captured = None;
        // The high watermark can pass the records as soon as they are submitted.
        self.publish_first_unstable(inner);
        inner.lsn = self.context.wal.submit(records, done)?;
        self.context.checkpoint_if_due();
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

    fn push(
        &self,
        inner: &mut Inner,
        entry: LogEntry,
        with_references: bool,
        now: TimestampMs,
    ) -> Result<WalRecord, CoreError> {
        match entry.payload {
            Payload::Batch(batch) | Payload::Stamped(batch) => {
                self.push_batch(inner, entry.id, &batch, with_references, now)
            }
            Payload::Control(control) => Ok(self.push_control(inner, entry.id, control)),
        }
    }

    fn push_batch(
        &self,
        inner: &mut Inner,
        id: LogId,
        batch: &RecordBatch,
        with_references: bool,
        now: TimestampMs,
    ) -> Result<WalRecord, CoreError> {
        let stamped = inner.core.push_batch(id, batch, now)?;
        let kind = EntryKind::Batch {
            base: stamped.base_offset,
            next: stamped.next_offset(),
        };
        push_recent_entry(&mut inner.recent_entries, EntryInfo { id, kind });
        let reference = match &mut inner.core.active {
            // A replay needs the content of a marker.
            Some(active) if with_references && stamped.marker.is_none() => {
                Some(active.refer_to(&stamped))
            }
            _ => None,
        };
        let payload = [stamped.prefix, stamped.body];
        Ok(WalRecord {
            reference,
            ..self.record(RecordKind::Batch, id, stamped.base_offset, payload)
        })
    }

    fn push_control(&self, inner: &mut Inner, id: LogId, control: Control) -> WalRecord {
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

    fn queue_writeback(&self, inner: &mut Inner) {
        if let Some(active) = &mut inner.core.active
            && let Some((position, len)) = active.take_writeback()
        {
            self.context
                .queue_writeback(&active.segment.file, position, len);
        }
    }
}

fn batch_bytes(entries: &[LogEntry]) -> u64 {
    let bytes = |entry: &LogEntry| match &entry.payload {
        Payload::Batch(batch) | Payload::Stamped(batch) => batch.bytes().len() as u64,
        Payload::Control(_) => 0,
    };
    entries.iter().map(bytes).sum()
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
