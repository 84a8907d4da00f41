//! The state that the callers, the writer and the preallocator share.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use quipu_model::PartitionKey;

use super::{
    Completion, DIRECTORY, Lsn, Reference, Submitted, WalConfig, WalFile, WalRecord,
    format::{FILE_HEADER_LEN, FRAME_HEADER_LEN, frame_len, payload_len},
    metrics::WalMetrics,
    stale_files::StaleFiles,
    tails::{FileError, Tails},
};
use crate::{
    ReserveError,
    error::StorageFailure,
    io::{Clock, Disk, WorkerHandle},
};

/// Records that cannot be rejected have a reserve of `file_bytes / RESERVED_FRACTION` bytes. See
/// [`State::room`].
const RESERVED_FRACTION: u64 = 8;

/// A run in [`Backlog`] ends once it has this many bytes. If a checkpoint ends within a run, the
/// whole run still counts as waiting.
const BACKLOG_STEP_BYTES: u64 = 64 << 10;

/// An item of the queue: a record, or a submission without records.
pub(super) struct QueuedRecord {
    pub(super) record: Option<WalRecord>,
    pub(super) lsn: Lsn,
    /// The callback. It is set on the last item of a submission.
    pub(super) done: Option<Completion>,
}

impl QueuedRecord {
    pub(super) fn frame_len(&self) -> u64 {
        self.record
            .as_ref()
            .map_or(0, |record| frame_len(payload_len(record)))
    }

    pub(super) fn chosen_reference(&self) -> Option<&Reference> {
        self.record.as_ref()?.chosen_reference()
    }

    /// Returns the bytes that the record makes durable, in the log and in its segment.
    pub(super) fn flushed_bytes(&self) -> u64 {
        self.frame_len() + self.chosen_reference().map_or(0, |it| it.bytes)
    }
}

/// A file that contains records.
#[derive(Debug)]
pub(super) struct LiveFile {
    pub(super) file: WalFile,
    pub(super) first: Lsn,
}

/// The data that waits for a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The last LSN and the size in bytes of each run of records, oldest first.
    runs: VecDeque<(Lsn, u64)>,
    bytes: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, last: Lsn, bytes: u64) {
        self.bytes += bytes;
        match self.runs.back_mut() {
            Some(run) if run.1 < BACKLOG_STEP_BYTES => {
                run.0 = last;
                run.1 += bytes;
            }
            _ => self.runs.push_back((last, bytes)),
        }
    }

    fn drop_through(&mut self, up_to: Lsn) {
        while let Some((_, bytes)) = self.runs.pop_front_if(|(last, _)| *last <= up_to) {
            self.bytes -= bytes;
        }
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) queue: VecDeque<QueuedRecord>,
    pub(super) queued_bytes: u64,
    /// The size of records that have reserved space. The reservation may still exist shortly after
    /// its record was submitted.
    pub(super) reserved_bytes: u64,
    /// The size of all reservations that were released so far.
    pub(super) released_bytes: u64,
    /// The size of the last submission.
    pub(super) last_submitted_bytes: u64,
    /// Set while the writer waits for reserved records: the value of `released_bytes` at which they
    /// have arrived.
    pub(super) awaited_bytes: Option<u64>,
    /// An upper bound for the largest frame with a reservation. It is reset when the last
    /// reservation is released.
    pub(super) largest_frame: u64,
    /// The LSN of the next record.
    pub(super) next: Lsn,
    pub(super) last_submitted: Lsn,
    pub(super) flushed: Lsn,
    /// The files with records, oldest first. The last one is the active file.
    pub(super) live: VecDeque<LiveFile>,
    pub(super) backlog: Backlog,
    /// The number of bytes that still fit into the active file.
    pub(super) active_room: u64,
    /// Preallocated files, ordered by their sequence numbers.
    pub(super) preallocated: VecDeque<WalFile>,
    /// A preallocated file whose blocks were not all written yet.
    pub(super) unfilled: Option<WalFile>,
    /// The sequence number of the preallocated file that is being filled with zeros. The writer
    /// cannot take it at that moment.
    pub(super) filling: Option<u64>,
    /// Files whose records are no longer needed.
    pub(super) retired: Vec<WalFile>,
    pub(super) stale: StaleFiles,
    pub(super) next_sequence: u64,
    /// The error of the last attempt to preallocate a file. Cleared when an attempt succeeds.
    pub(super) disk_full: Option<String>,
    /// The partition that forbids each checkpoint, because its unreplayed records are only here.
    pub(super) held_by: Option<PartitionKey>,
    pub(super) failure: Option<StorageFailure>,
    pub(super) on_failure: Vec<Box<dyn FnOnce(StorageFailure) + Send>>,
    /// Whether the writer stops once the queue is empty.
    pub(super) closing: bool,
    /// Whether the writer waits for a preallocated file.
    pub(super) writer_needs_file: bool,
    /// Whether the threads stop as soon as possible.
    pub(super) abandoned: bool,
    /// Whether the writer has ended. Later submissions fail immediately.
    pub(super) writer_ended: bool,
}

impl State {
    pub(super) fn has_stopped(&self) -> bool {
        self.abandoned || self.writer_ended || self.failure.is_some()
    }

    pub(super) fn recycle(&mut self, up_to: Lsn) {
        self.backlog.drop_through(up_to);
        // Keep a file until its successor contains a durable record. Otherwise, a crash could leave
        // no file that shows how far the log had advanced.
        let flushed = self.flushed;
        let covered_by_successor =
            |successor: &LiveFile| successor.first <= up_to.next() && successor.first <= flushed;
        while self.live.get(1).is_some_and(covered_by_successor) {
            self.retired
                .extend(self.live.pop_front().map(|live| live.file));
        }
    }

    /// Returns whether records with a reservation are about to be submitted, and arranges that the
    /// writer is woken when they have arrived. A request for several partitions reserves space for
    /// all of them first. Without this wait, its first batch would be synced alone.
    pub(super) fn await_reserved(&mut self) -> bool {
        // The last submission may still hold its own reservation.
        let are_more_coming = self.reserved_bytes > self.last_submitted_bytes && !self.closing;
        self.awaited_bytes = are_more_coming.then_some(self.released_bytes + self.reserved_bytes);
        are_more_coming
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.backlog.bytes + self.queued_bytes
    }

    /// Returns the number of bytes that can be reserved without another file. This excludes the
    /// reserve for votes and other records that cannot be rejected. It also excludes one frame for
    /// each preallocated file, because the end of a file stays unused if the next frame does not
    /// fit.
    fn room(&self, file_bytes: u64) -> u64 {
        let preallocated = self.preallocated.iter().map(|spare| room(spare.len, 0));
        let room = self.active_room + preallocated.sum::<u64>();
        let unused = self.preallocated.len() as u64 * self.largest_frame;
        room.saturating_sub(file_bytes / RESERVED_FRACTION + unused)
    }

    /// Records that the disk has no space for the next file. Logs only the first failure, because
    /// the preallocator tries again twice a second.
    pub(super) fn record_disk_full(&mut self, error: &io::Error) {
        if self.disk_full.replace(error.to_string()).is_none() {
            tracing::warn!(%error, "no disk space for the next file of the write-ahead log");
        }
    }

    /// Returns the bytes that wait for a checkpoint, or the maximum if only a checkpoint can
    /// provide space for more.
    pub(super) fn pressure(&self, file_bytes: u64) -> u64 {
        match self.is_running_out(file_bytes) {
            true => u64::MAX,
            false => self.live_bytes(),
        }
    }

    /// Returns whether the disk is full and the last file almost full. The rest of the file is
    /// reserved for the records that the next checkpoint waits for.
    fn is_running_out(&self, file_bytes: u64) -> bool {
        self.disk_full.is_some()
            && self.preallocated.is_empty()
            && self.live.len() > 1
            && self.active_room < file_bytes / RESERVED_FRACTION + self.queued_bytes
    }

    pub(super) fn allocate_sequence(&mut self) -> u64 {
        self.next_sequence += 1;
        self.next_sequence - 1
    }
}

pub(super) struct Shared {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) config: WalConfig,
    pub(super) metrics: WalMetrics,
    pub(super) state: Mutex<State>,
    /// Whether `state` has a failure. Each append asks.
    pub(super) has_failed: AtomicBool,
    /// Set by each piece of a catch-up, and reset by each flush.
    pub(super) has_catch_up: AtomicBool,
    pub(super) tails: Arc<Tails>,
    pub(super) writer: OnceLock<Arc<dyn WorkerHandle>>,
    /// The worker that keeps a file ready.
    pub(super) preallocator: OnceLock<Arc<dyn WorkerHandle>>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("config", &self.config).finish()
    }
}

impl Shared {
    pub(super) fn wake_writer(&self) {
        if let Some(writer) = self.writer.get() {
            writer.wake();
        }
    }

    pub(super) fn wake_preallocator(&self) {
        if let Some(preallocator) = self.preallocator.get() {
            preallocator.wake();
        }
    }

    pub(super) fn wake_all(&self) {
        self.wake_writer();
        self.wake_preallocator();
        self.tails.wake_writer();
    }

    pub(super) fn submit(
        &self,
        records: Vec<WalRecord>,
        done: Completion,
    ) -> Result<Submitted, StorageFailure> {
        let mut state = self.state.lock();
        if state.writer_ended {
            let failure = state.failure.clone().unwrap_or_else(stopped_failure);
            drop(state);
            done(Err(failure.clone()));
            return Err(failure);
        }
        // With records in the queue, the writer is awake or waits for something else.
        let needs_wake = state.queue.is_empty();
        let (mut done, count) = (Some(done), records.len());
        state.last_submitted_bytes = 0;
        for (at, record) in records.into_iter().enumerate() {
            let item = QueuedRecord {
                record: Some(record),
                lsn: state.next,
                done: done.take_if(|_| at + 1 == count),
            };
            state.next = item.lsn.next();
            state.last_submitted = item.lsn;
            state.last_submitted_bytes += item.frame_len();
            state.queue.push_back(item);
        }
        if done.is_some() {
            let (record, lsn) = (None, state.next.previous());
            state.queue.push_back(QueuedRecord { record, lsn, done });
        }
        state.queued_bytes += state.last_submitted_bytes;
        let failed = state.failure.clone();
        let submitted = Submitted {
            last: state.last_submitted,
            pressure: state.pressure(self.config.file_bytes),
        };
        drop(state);
        if needs_wake {
            self.wake_writer();
        }
        failed.map_or(Ok(submitted), Err)
    }

    pub(super) fn reserve(&self, bytes: u64) -> Result<(), ReserveError> {
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone().into());
        }
        let reserved = state.reserved_bytes + frame_len(bytes);
        if state.live_bytes().saturating_add(reserved) > self.config.max_bytes {
            return Err(state
                .held_by
                .map_or(ReserveError::Busy, |key| ReserveError::DiskFull {
                    path: PathBuf::from(DIRECTORY),
                    bytes,
                    detail: format!(
                        "it keeps records of the damaged partition {key}, because the disk was \
                         full at the start; free space on the disk and restart the node, start \
                         the other replicas of that partition, or delete its topic"
                    ),
                }));
        }
        let largest = state.largest_frame.max(frame_len(bytes));
        let before = std::mem::replace(&mut state.largest_frame, largest);
        let room = state.room(self.config.file_bytes);
        // A single record always fits into an empty file, which grows if necessary.
        let is_alone =
            state.queued_bytes + state.reserved_bytes == 0 && !state.preallocated.is_empty();
        if state.queued_bytes + reserved <= room || is_alone {
            state.reserved_bytes = reserved;
            return Ok(());
        }
        state.largest_frame = before;
        match &state.disk_full {
            Some(error) => Err(ReserveError::disk_full(DIRECTORY.into(), bytes, error)),
            None => Err(ReserveError::Busy),
        }
    }

    pub(super) fn release_reservation(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.reserved_bytes -= frame_len(bytes);
        if state.reserved_bytes == 0 {
            state.largest_frame = 0;
        }
        state.released_bytes += frame_len(bytes);
        let released = state.released_bytes;
        let have_arrived = state.awaited_bytes.take_if(|awaited| *awaited <= released);
        drop(state);
        if have_arrived.is_some() {
            self.wake_writer();
        }
    }

    pub(super) fn on_failure(&self, f: Box<dyn FnOnce(StorageFailure) + Send>) {
        let mut state = self.state.lock();
        match state.failure.clone() {
            Some(failure) => {
                drop(state);
                f(failure);
            }
            None => state.on_failure.push(f),
        }
    }

    pub(super) fn fail_with(&self, (operation, path, error): FileError) -> StorageFailure {
        self.fail(operation, &path, error)
    }

    /// Stops the log because of a failure. Only the first failure is kept.
    pub(super) fn fail(
        &self,
        operation: &'static str,
        path: &Path,
        error: io::Error,
    ) -> StorageFailure {
        let mut state = self.state.lock();
        if let Some(first) = &state.failure {
            return first.clone();
        }
        let failure = StorageFailure {
            operation,
            path: path.to_path_buf(),
            error: Arc::new(error),
        };
        tracing::error!(error = %failure, "the write-ahead log stops");
        state.failure = Some(failure.clone());
        self.has_failed.store(true, Ordering::Release);
        let listeners = std::mem::take(&mut state.on_failure);
        drop(state);
        self.wake_all();
        for listener in listeners {
            listener(failure.clone());
        }
        failure
    }
}

/// Returns the error for records that are submitted to a stopped log, or still queued when it
/// stops.
pub(crate) fn stopped_failure() -> StorageFailure {
    StorageFailure {
        operation: "append",
        path: PathBuf::from(DIRECTORY),
        error: Arc::new(io::Error::other("the write-ahead log was stopped")),
    }
}

/// Returns the number of bytes that fit into a file of `len` bytes after `position`, leaving space
/// for a mark.
pub(super) fn room(len: u64, position: u64) -> u64 {
    len.saturating_sub(position.max(FILE_HEADER_LEN as u64) + FRAME_HEADER_LEN as u64)
}

#[cfg(test)]
mod tests {
    use super::State;

    #[test]
    fn group_waits_only_for_the_reservations_of_other_records() {
        let mut state = State {
            released_bytes: 1000,
            reserved_bytes: 100,
            last_submitted_bytes: 100,
            ..State::default()
        };
        assert!(!state.await_reserved());
        state.reserved_bytes = 300;
        assert!(state.await_reserved());
        assert_eq!(state.awaited_bytes, Some(1300));
    }
}
