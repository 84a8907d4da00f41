//! openraft's log store, implemented by the partition's log.
//!
//! An append queues the entries and returns. A task of `completions` reports when they
//! are durable. If this node is the only voter, the entries are then committed, and the same task
//! advances the high watermark and notifies the waiting callers. openraft's own path (I/O
//! forwarder, core and state machine worker) takes three more task switches and follows later.

#[cfg(test)]
mod tests;
mod votes;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, stream};
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader,
    entry::RaftEntry as _,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use prometheus_client::metrics::counter::Counter;
use quipu_model::{LogId, Offset, RaftIndex, Vote};
use quipu_storage::{ControlKind, LogEntry, Payload, ReadError, Reservation};
use tokio::{runtime::Handle, sync::oneshot};

use crate::{
    blocking::blocking,
    log::replica::Replica,
    node::{completions::Completions, timing::Timing},
    protocol::{
        pending_append::PendingAppend,
        type_config::{
            EntryToAppend, Membership, Proposal, RaftEntry, RaftLogId, RaftVote, TypeConfig,
            control, from_entry_info, from_log_entry, from_raft_id, from_raft_vote, is_sole_voter,
            to_log_entry, to_raft_id, to_raft_vote,
        },
    },
    runtime::Clock,
};

/// The approximate number of bytes of entries to read at once for a follower.
const MAX_READ_BYTES: usize = 1 << 20;
/// The same for a follower that is far behind. New records wait behind them, on the link and in the
/// follower's flush.
const MAX_OLD_READ_BYTES: usize = 256 << 10;
/// The number of entries to look up at once when entries are applied.
const APPLY_CHUNK_ENTRIES: u64 = 256;

#[derive(Debug)]
pub(crate) struct LogStore {
    replica: Arc<Replica>,
    /// Whether this node is the only voter according to the last appended entry.
    sole_voter: bool,
    /// The last vote that this instance has stored. It leads only by such a vote.
    vote: Option<Vote>,
    timing: Arc<Timing>,
    clock: Arc<Clock>,
    completions: Arc<Completions>,
    appends: Counter,
}

impl LogStore {
    /// Creates the log store. `membership` is the newest membership in the log.
    pub(crate) fn new(replica: Arc<Replica>, membership: &Membership) -> Self {
        let sole_voter = is_sole_voter(replica.node.get(), membership);
        Self {
            replica,
            sole_voter,
            vote: None,
            timing: Arc::default(),
            clock: Clock::new(),
            completions: Arc::default(),
            appends: Counter::default(),
        }
    }

    /// Connects the store to its node, and to the clock of its instance.
    pub(crate) fn connected_to(
        self,
        timing: Arc<Timing>,
        completions: Arc<Completions>,
        appends: Counter,
        clock: Arc<Clock>,
    ) -> Self {
        Self {
            timing,
            completions,
            appends,
            clock,
            ..self
        }
    }

    /// Checks an entry that this replica has proposed, before it follows `previous` in the log.
    fn assert_may_append(&self, previous: Option<LogId>, entry: &RaftEntry) {
        let (key, id) = (self.replica.log.key(), from_raft_id(&entry.log_id));
        let leads = self.vote == Some(votes::of_leader(self.replica.node, id.term));
        match &entry.payload {
            EntryPayload::Normal(Proposal::Batch {
                pending_append: Some(_),
                ..
            }) => {
                assert!(
                    leads,
                    "{key} appends its own batch {id} without an election: its vote is {:?}",
                    self.vote
                );
                assert!(
                    previous.is_some_and(|it| it.term == id.term),
                    "{key} appends its own batch {id} before the first entry of its term, after {previous:?}"
                );
            }
            EntryPayload::Membership(members) => assert!(
                !leads || members.voter_ids().next().is_some(),
                "{key} proposes the membership {id}, which has no voter"
            ),
            EntryPayload::Normal(_) | EntryPayload::Blank => {}
        }
    }
}

/// Entries to append, and the pending appends that wait for them.
struct PreparedAppend {
    entries: Vec<LogEntry>,
    pending_appends: Vec<Arc<PendingAppend>>,
    /// Held until the batches are appended.
    reservation: Vec<Reservation>,
    end: Offset,
}

impl PreparedAppend {
    fn add(&mut self, entry: RaftEntry) -> io::Result<()> {
        let EntryToAppend {
            mut entry,
            pending_append,
            reservation,
        } = to_log_entry(entry)?;
        self.reservation.extend(reservation);
        if let Some(pending_append) = pending_append {
            if pending_append.enter_log(self.end) {
                self.pending_appends.push(pending_append);
            } else {
                // An earlier batch of the producer failed. A blank entry replaces this one. See
                // `sequencer`.
                entry.payload = control(ControlKind::Blank, Bytes::new());
            }
        }
        if let Payload::Batch(batch) | Payload::Stamped(batch) = &entry.payload {
            let records = u64::from(batch.header().last_offset_delta) + 1;
            self.end = self.end.plus(records);
        }
        self.entries.push(entry);
        Ok(())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.replica.log.state();
        Ok(LogState {
            last_purged_log_id: state.last_purged.map(to_raft_id),
            last_log_id: state.last.map(to_raft_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader {
            replica: Arc::clone(&self.replica),
        }
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        let (log, next) = (&self.replica.log, from_raft_vote(vote));
        let stored = log.vote();
        assert!(
            stored.is_none_or(|it| votes::may_replace(it, next)),
            "{} stores {next:?} after {stored:?}",
            log.key()
        );
        self.vote = Some(next);
        let (tx, rx) = oneshot::channel();
        let done = Box::new(move |result| drop(tx.send(result)));
        log.save_vote(next, done).map_err(io::Error::other)?;
        let _timed = self.timing.time_flush();
        let is_own_campaign = !next.committed && next.node == self.replica.node;
        self.clock
            .while_storing_vote(is_own_campaign, rx)
            .await
            .map_err(|_| io::Error::other("the store was closed before the vote was durable"))?
            .map_err(io::Error::other)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter();
        let state = self.replica.log.state();
        let mut appending = PreparedAppend {
            entries: Vec::with_capacity(entries.size_hint().0),
            pending_appends: Vec::new(),
            reservation: Vec::new(),
            end: state.end_offset,
        };
        for entry in entries {
            let previous = appending.entries.last().map(|it| it.id).or(state.last);
            self.assert_may_append(previous, &entry);
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.sole_voter = is_sole_voter(self.replica.node.get(), membership);
            }
            appending.add(entry)?;
        }
        let PreparedAppend {
            entries,
            pending_appends,
            reservation,
            end,
        } = appending;
        if !reservation.is_empty() {
            self.appends.inc();
        }
        let committed_by_flush = self
            .sole_voter
            .then(|| (Arc::clone(&self.replica), pending_appends.clone()));
        let done = Box::new(move |result: Result<(), quipu_storage::StorageFailure>| {
            if result.is_ok()
                && let Some((replica, pending_appends)) = committed_by_flush
            {
                replica.advance_high_watermark(end);
                for pending_append in pending_appends {
                    replica.settle(&pending_append, None);
                }
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        let (completions, runtime) = (Arc::clone(&self.completions), Handle::current());
        let timed = self.timing.time_flush();
        let done = Box::new(move |result| {
            drop(timed);
            completions.pass(&runtime, done, result);
        });
        let appending = self.replica.append(entries, reservation, done);
        appending.await.map_err(io::Error::other)?;
        debug_assert_eq!(
            self.replica.log.state().end_offset,
            end,
            "producers learn the offsets that the log has assigned"
        );
        for pending_append in pending_appends {
            pending_append.appended();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> Result<(), io::Error> {
        let last = last.as_ref().map(from_raft_id);
        let state = self.replica.log.state();
        if last.map(|id| id.index) >= state.last.map(|id| id.index) {
            return Ok(());
        }
        let applied = self.replica.applied.lock().last.as_ref().map(from_raft_id);
        assert!(
            applied.map(|id| id.index) <= last.map(|id| id.index),
            "{} truncates its log after {last:?}, but has applied {applied:?}",
            self.replica.log.key()
        );
        // The truncated entries may include the membership that set this flag. `false` is always
        // safe, but slower.
        self.sole_voter = false;
        let log = Arc::clone(&self.replica.log);
        let truncated = blocking(&self.replica.store, move || log.truncate_after(last)).await?;
        truncated.map_err(io::Error::other)?;
        let (log, committed) = (&self.replica.log, self.replica.high_watermark());
        let end = log.state().end_offset;
        assert!(
            committed <= end,
            "{} is truncated to {end}, below its high watermark {committed}",
            log.key()
        );
        Ok(())
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        // openraft purges after it has installed a snapshot. If the snapshot ends beyond the log,
        // the log continues at the snapshot's next offset.
        let installed = self.replica.snapshots.lock().current.clone();
        let next_offset = match installed {
            Some(point) if point.last == upto => point.next_offset,
            _ => self.replica.log.state().end_offset,
        };
        let (log, upto) = (Arc::clone(&self.replica.log), from_raft_id(&upto));
        // Only a purge that empties the log changes files.
        let purged = match log
            .state()
            .last
            .is_some_and(|last| upto.index <= last.index)
        {
            true => log.purge(upto, next_offset),
            false => blocking(&self.replica.store, move || log.purge(upto, next_offset)).await?,
        };
        purged.map_err(io::Error::other)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LogReader {
    replica: Arc<Replica>,
}

impl LogReader {
    /// Returns the part of a range that the log contains, as a start and an exclusive end.
    fn clamp_to_log(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let state = self.replica.log.state();
        let first_kept = state.last_purged.map_or(0, |id| id.index.get() + 1);
        let end_kept = state.last.map_or(0, |id| id.index.get() + 1);
        let first = match range.start_bound() {
            Bound::Included(&first) => first,
            Bound::Excluded(&before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        (first.max(first_kept), end.min(end_kept))
    }

    /// Reads entries with their batches.
    async fn read(&self, first: RaftIndex, end: RaftIndex) -> Result<Vec<LogEntry>, ReadError> {
        if let Some(entries) = self.replica.log.try_entries(first, end, MAX_READ_BYTES)? {
            return Ok(entries);
        }
        let reading = self.replica.read_disk(move |log| {
            let max_bytes = match log.is_old_entry(first) {
                true => MAX_OLD_READ_BYTES,
                false => MAX_READ_BYTES,
            };
            log.entries(first, end, max_bytes)
        });
        reading.await
    }

    async fn infos(&self, first: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        if first >= end {
            return Ok(Vec::new());
        }
        self.replica
            .entry_infos(RaftIndex::new(first), RaftIndex::new(end))
            .await
            .map_err(io::Error::other)?
            .into_iter()
            .map(|info| Ok(self.replica.force_entry(from_entry_info(info)?)))
            .collect()
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    /// Returns batches without their data. openraft calls this method if it needs ids, memberships
    /// or entries to apply. For followers, it calls `limited_get_log_entries`, which returns the
    /// data.
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<RaftEntry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (first, end) = self.clamp_to_log(&range);
        self.infos(first, end).await
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.replica.log.vote().map(to_raft_vote))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let (first, end) = self.clamp_to_log(&(start..end));
        if first >= end {
            return Ok(Vec::new());
        }
        let entries = self
            .read(RaftIndex::new(first), RaftIndex::new(end))
            .await
            .map_err(io::Error::other)?;
        // An outdated replication stream may request entries that were purged in the meantime. The
        // stream must not receive later entries instead. The network turns the empty result into an
        // error (`network::Peer::needs_purged_entries`).
        if entries.first().is_some_and(|e| e.id.index.get() != start) {
            return Ok(Vec::new());
        }
        entries
            .into_iter()
            .map(|entry| Ok(self.replica.force_entry(from_log_entry(entry)?)))
            .collect()
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (first, end) = self.clamp_to_log(&range);
        let infos = EntryInfos {
            reader: self.clone(),
            chunk: Vec::new().into_iter(),
            next: first,
            end,
        };
        stream::unfold(infos, |mut infos| async move {
            Some((infos.next().await?, infos))
        })
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<RaftLogId>,
    ) -> Result<Vec<RaftLogId>, io::Error> {
        let (first, last) = (range.start().index, range.end().index);
        let ids = self
            .replica
            .log
            .key_log_ids(RaftIndex::new(first), RaftIndex::new(last));
        // The log returns the first entry of each term, but openraft needs the last one.
        let mut lasts = Vec::new();
        for pair in ids.windows(2) {
            if let [before, id] = pair
                && before.term != id.term
            {
                let end = LogId::new(before.term.get(), id.index.get() - 1);
                lasts.push(to_raft_id(end));
            }
        }
        lasts.extend(ids.last().copied().map(to_raft_id));
        Ok(lasts)
    }
}

/// Iterates over entries without their data. It looks them up in chunks.
struct EntryInfos {
    reader: LogReader,
    chunk: std::vec::IntoIter<RaftEntry>,
    next: u64,
    end: u64,
}

impl EntryInfos {
    async fn next(&mut self) -> Option<io::Result<RaftEntry>> {
        if let Some(entry) = self.chunk.next() {
            return Some(Ok(entry));
        }
        if self.next >= self.end {
            return None;
        }
        let to = self.end.min(self.next + APPLY_CHUNK_ENTRIES);
        match self.reader.infos(self.next, to).await {
            Ok(entries) => {
                self.next = entries.last().map_or(self.end, |entry| entry.index() + 1);
                self.chunk = entries.into_iter();
                self.chunk.next().map(Ok)
            }
            Err(error) => {
                self.next = self.end;
                Some(Err(error))
            }
        }
    }
}
