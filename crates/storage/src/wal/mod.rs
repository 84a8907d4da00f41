//! The write-ahead log that all partitions of a data directory share.
//!
//! One worker takes all queued records, writes them with one call, syncs once, and reports
//! completion. A second one writes their batches to the segments. A third one keeps the next file
//! ready, so that switching files takes no time. To open the log, call [`UnrecoveredWal::open`],
//! [`UnrecoveredWal::replay`] and [`ReplayedWal::resume`].

mod active_file;
mod bandwidth;
mod clearing;
mod dump;
mod format;
mod long_catch_up;
mod metrics;
mod preallocated;
mod reader;
mod reference;
mod referenced;
mod scan;
mod segment_writer;
mod set_aside;
mod shared;
mod slow_syncs;
mod stale_files;
mod tails;
mod writeback;
mod writer;

pub(crate) use clearing::Clearing;
pub(crate) use dump::{FileItem, dump_file, dump_intact};
pub(crate) use format::FRAME_HEADER_LEN;
pub(crate) use metrics::WalMetrics;
pub(crate) use reader::{ReplayedRecord, ReplayedWal, UnrecoveredWal};
pub(crate) use reference::{Reference, ReferencedFile};
pub(crate) use set_aside::{SET_ASIDE_STEM, SetAsideWriter, read_set_aside, set_aside_path};
pub(crate) use shared::stopped_failure;
pub(crate) use tails::{FileError, Tail, Written};
pub(crate) use writeback::{WRITEBACK_BYTES, WrittenRange, completed_units};

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use prometheus_client::registry::Registry;
use quipu_model::{LogId, Offset, PartitionKey};
use shared::Shared;

use crate::{
    ReserveError,
    error::StorageFailure,
    io::{DiskFile, Supervised, Worker, WorkerHandle, Workers},
};

const DIRECTORY: &str = "wal";

/// A log sequence number: the position of a record in the write-ahead log. Numbers start at 1 and
/// have no gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Lsn(u64);

impl Lsn {
    /// Creates an LSN from its number. 0 is the position before the first record.
    pub(crate) const fn new(value: u64) -> Self {
        Self(value)
    }

    pub(crate) const fn get(self) -> u64 {
        self.0
    }

    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The kind of a WAL record. The numbers are stored on disk, so never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    /// A Raft entry with a record batch. Payload: the batch with its assigned offset and epoch, or
    /// a reference to it.
    Batch = 1,
    /// Any other Raft entry. Payload: one byte for the control kind, then its payload.
    Control = 2,
    /// A vote. `log_id.term` is its term, and `log_id.index` the entry that the log must reach
    /// before the replica votes. Payload: node id, committed flag.
    Vote = 3,
    /// All entries after `log_id` were removed.
    Truncate = 4,
    /// The log was purged up to `log_id`. If it did not reach that entry, it was emptied and
    /// continues at `base_offset`. Payload: the membership of an emptied log.
    Purge = 5,
    /// Records below `base_offset` were deleted. Payload: 1 if the active segment starts below it
    /// and was not closed, otherwise empty.
    Trim = 6,
    /// The partition was removed from this node. All earlier records of the partition are void.
    Removed = 7,
    /// An empty record that is written when the log becomes idle. Its header confirms that the last
    /// group commit is durable.
    Mark = 8,
    /// Another replica's log has replaced the partition's log. The new log ends at `log_id` and
    /// `base_offset`. Payload: the state's format, then the state.
    Install = 9,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Batch,
            2 => Self::Control,
            3 => Self::Vote,
            4 => Self::Truncate,
            5 => Self::Purge,
            6 => Self::Trim,
            7 => Self::Removed,
            8 => Self::Mark,
            9 => Self::Install,
            _ => return None,
        })
    }
}

/// A record to be written.
#[derive(Clone, Debug)]
pub(crate) struct WalRecord {
    pub(crate) key: PartitionKey,
    pub(crate) kind: RecordKind,
    pub(crate) log_id: LogId,
    pub(crate) base_offset: Offset,
    /// The two parts of the payload, so that a prefix needs no copy of the rest.
    pub(crate) payload: [Bytes; 2],
    /// What the writer may store instead of the payload, if that is a batch.
    pub(crate) reference: Option<Reference>,
    /// The tail that contains the batch, if it must be written before the record.
    pub(crate) tail: Option<Arc<dyn Tail>>,
}

impl WalRecord {
    fn mark() -> Self {
        Self {
            key: PartitionKey::default(),
            kind: RecordKind::Mark,
            log_id: LogId::default(),
            base_offset: Offset::ZERO,
            payload: [Bytes::new(), Bytes::new()],
            reference: None,
            tail: None,
        }
    }

    fn chosen_reference(&self) -> Option<&Reference> {
        self.reference.as_ref().filter(|it| it.is_chosen)
    }

    /// Returns the parts of the payload that the log stores.
    fn stored_payload(&self) -> &[Bytes] {
        match self.chosen_reference() {
            Some(reference) => std::slice::from_ref(&reference.payload),
            None => &self.payload,
        }
    }
}

/// A callback for submitted records. It is called once they are durable, or with an error if the
/// log fails or stops first. After an error, a restart may still find the records. The callback
/// runs on the WAL's thread and must not block.
pub type Completion = Box<dyn FnOnce(Result<(), StorageFailure>) + Send>;

/// The settings of a write-ahead log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalConfig {
    /// The size of each file in bytes. A larger record gets a larger file of its own.
    pub(crate) file_bytes: u64,
    /// [`Wal::reserve`] returns an error if more bytes than this wait for a checkpoint.
    pub(crate) max_bytes: u64,
    /// See [`StoreConfig::min_referenced_bytes`](crate::StoreConfig::min_referenced_bytes).
    pub(crate) min_referenced_bytes: u64,
    /// See [`StoreConfig::tail_bytes`](crate::StoreConfig::tail_bytes).
    pub(crate) tail_bytes: u64,
}

/// The result of [`Wal::submit`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Submitted {
    pub(crate) last: Lsn,
    /// The highest argument for which [`Wal::needs_checkpoint`] is true.
    pub(crate) pressure: u64,
}

/// An open write-ahead log. Dropping it without [`Wal::close`] has the same effect as a crash:
/// queued records are not written, and their completions receive an error.
#[derive(Debug)]
pub(crate) struct Wal {
    shared: Arc<Shared>,
}

impl Wal {
    /// Queues records, and returns the LSN of the last one. The records get consecutive LSNs, in
    /// the order of submission. Never waits for the disk. Without records, `done` is called once
    /// all earlier records are durable.
    ///
    /// # Errors
    /// Returns the failure that stopped the log. `done` receives it, too.
    pub(crate) fn submit(
        &self,
        records: Vec<WalRecord>,
        done: Completion,
    ) -> Result<Submitted, StorageFailure> {
        self.shared.submit(records, done)
    }

    pub(crate) fn tails(&self) -> &tails::Tails {
        &self.shared.tails
    }

    /// Writes all appended batches to their segments, without a sync. Blocks.
    ///
    /// # Errors
    /// Returns the failure that stopped the log.
    pub(crate) fn write_segments(&self) -> Result<(), StorageFailure> {
        self.failure().map_or(Ok(()), Err)?;
        self.shared
            .tails
            .sweep()
            .map_err(|error| self.shared.fail_with(error))
    }

    /// Returns the LSN of the last submitted record.
    pub(crate) fn last_submitted(&self) -> Lsn {
        self.shared.state.lock().last_submitted
    }

    /// Returns the LSN of the last record that is known to be durable.
    #[cfg(test)]
    pub(crate) fn flushed(&self) -> Lsn {
        self.shared.state.lock().flushed
    }

    /// Allows files to be recycled if all of their records are at or below `up_to`. The caller must
    /// have made the data of these records durable elsewhere.
    pub(crate) fn recycle(&self, up_to: Lsn) {
        self.shared.state.lock().recycle(up_to);
        self.shared.wake_preallocator();
    }

    /// Reserves space for a record of `bytes` bytes, so that its submission waits neither for a
    /// checkpoint nor for disk space. Drop the reservation once the record was submitted or
    /// rejected.
    ///
    /// # Errors
    /// Returns [`ReserveError::Busy`] if a checkpoint or the next file will provide space,
    /// [`ReserveError::DiskFull`] if only more disk space can help, or the failure that stopped the
    /// log.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<WalReservation, ReserveError> {
        self.shared.reserve(bytes)?;
        Ok(WalReservation {
            shared: Arc::clone(&self.shared),
            bytes,
        })
    }

    /// Names the partition that forbids checkpoints. A log that reaches its limit meanwhile counts
    /// as a full disk, so that the node gives its leaderships away.
    pub(crate) fn set_held_by(&self, key: Option<PartitionKey>) {
        self.shared.state.lock().held_by = key;
    }

    /// Returns whether a checkpoint would free files that can be reused for the next records.
    pub(crate) fn can_recycle(&self) -> bool {
        self.shared.state.lock().live.len() > 1
    }

    /// Returns whether the records since the last [`Wal::recycle`], including queued ones, have at
    /// least `bytes` bytes, or whether only a checkpoint can provide space for more.
    pub(crate) fn needs_checkpoint(&self, bytes: u64) -> bool {
        let state = self.shared.state.lock();
        state.pressure(self.shared.config.file_bytes) >= bytes
    }

    /// Returns whether an append is large enough that the writer may choose references for it.
    pub(crate) fn may_refer_to(&self, bytes: u64) -> bool {
        bytes >= referenced::Thresholds::lowest(&self.shared.config).file_bytes
    }

    /// Counts a piece of a catch-up, which shares the bandwidth of the disk with this log.
    pub(crate) fn note_catch_up(&self) {
        self.shared.has_catch_up.store(true, Ordering::Relaxed);
    }

    /// Returns the failure that stopped the log, if there was one.
    pub(crate) fn failure(&self) -> Option<StorageFailure> {
        if !self.shared.has_failed.load(Ordering::Acquire) {
            return None;
        }
        self.shared.state.lock().failure.clone()
    }

    /// Adds a function that is called when the log fails, on the thread that detects the failure.
    /// If the log has already failed, calls it immediately. The thread that detects the failure may
    /// hold the lock of a partition, so `f` must not call the store.
    pub(crate) fn on_failure(&self, f: Box<dyn FnOnce(StorageFailure) + Send>) {
        self.shared.on_failure(f);
    }

    /// Registers the metrics of the log.
    pub(crate) fn register(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
    }

    pub(crate) fn metrics(&self) -> &WalMetrics {
        &self.shared.metrics
    }

    pub(crate) fn flush_latencies(&self) -> crate::LatencyCounts {
        self.shared.metrics.flush_seconds.counts()
    }

    /// Stops the log because of a failure outside it. Returns the first failure, which may be an
    /// earlier one.
    pub(crate) fn fail(
        &self,
        operation: &'static str,
        path: &Path,
        error: std::io::Error,
    ) -> StorageFailure {
        self.shared.fail(operation, path, error)
    }

    /// Writes and syncs all queued records and a final mark, and stops the threads. Blocks.
    ///
    /// # Errors
    /// Returns the failure that stopped the log, now or earlier.
    pub(crate) fn close(&self) -> Result<(), StorageFailure> {
        self.shared.state.lock().closing = true;
        self.join();
        self.failure().map_or(Ok(()), Err)
    }

    /// Stops the threads without writing the queued records. Their completions receive an error.
    /// Blocks.
    pub(crate) fn abandon(&self) {
        self.shared.state.lock().abandoned = true;
        self.join();
    }

    fn start(
        shared: Arc<Shared>,
        writer: writer::Writer,
        workers: &dyn Workers,
    ) -> std::io::Result<Self> {
        let preallocator = preallocated::Preallocator {
            shared: Arc::clone(&shared),
        };
        let wal = Self { shared };
        // A worker can be woken only after its handle is stored here. It misses no earlier change,
        // because it runs a step before it first waits.
        let segments = Box::new(segment_writer::SegmentWriter(Arc::clone(&wal.shared)));
        let segments = wal.start_worker(workers, "quipu-segments", segments)?;
        wal.shared.tails.writer.get_or_init(|| segments);
        let writer = wal.start_worker(workers, "wal-writer", Box::new(writer))?;
        wal.shared.writer.get_or_init(|| writer);
        let preallocator = wal.start_worker(workers, "wal-spares", Box::new(preallocator))?;
        wal.shared.preallocator.get_or_init(|| preallocator);
        Ok(wal)
    }

    /// Starts a worker of the store. Its panic stops the log, and with it the node.
    pub(crate) fn start_worker(
        &self,
        workers: &dyn Workers,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> std::io::Result<Arc<dyn WorkerHandle>> {
        let shared = Arc::clone(&self.shared);
        let on_panic = Box::new(move |message: &str| {
            let error = std::io::Error::other(format!("its thread panicked: {message}"));
            shared.fail(name, "the data directory".as_ref(), error);
        });
        workers.start(name, Box::new(Supervised { worker, on_panic }))
    }

    fn join(&self) {
        self.shared.wake_all();
        let shared = &self.shared;
        let workers = [&shared.writer, &shared.preallocator, &shared.tails.writer];
        for worker in workers.into_iter().filter_map(|it| it.get()) {
            worker.join();
        }
        shared.tails.stop();
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// Reserved space in the log for one record.
#[derive(Debug)]
pub(crate) struct WalReservation {
    shared: Arc<Shared>,
    bytes: u64,
}

impl Drop for WalReservation {
    fn drop(&mut self) {
        self.shared.release_reservation(self.bytes);
    }
}

/// An open file of the log.
#[derive(Clone, Debug)]
struct WalFile {
    sequence: u64,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    len: u64,
}

fn file_path(sequence: u64) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{sequence:020}.wal"))
}

fn parse_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let valid = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    valid.then(|| digits.parse().ok()).flatten()
}

#[cfg(test)]
mod tests;
