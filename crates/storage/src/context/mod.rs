//! The state that all partitions of a store share.

mod deletions;
mod indexing;
mod metrics;
mod removed;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::PartitionKey;

use crate::{
    config::StoreConfig,
    error::StorageFailure,
    io::{Clock, Disk, DiskFile, WorkerHandle, Workers},
    wal::{Completion, Lsn, Wal, completed_units, stopped_failure},
};

pub(crate) use self::{
    deletions::{DeletedHead, Deletions},
    indexing::Indexing,
    metrics::StoreMetrics,
    removed::RemovedDir,
    workers::{StoppableWorker, Task},
};

/// The unit in which written data is released from the page cache.
const CACHED_RANGE_BYTES: u64 = 8 << 20;

#[derive(Debug)]
pub(crate) struct Context {
    /// The partitions of compacted topics. The compactor visits no others.
    pub(crate) compacted: Mutex<BTreeSet<PartitionKey>>,
    /// The partitions whose passes fail: since when, by the monotonic clock, and the last cause.
    pub(crate) failing_compactions: Mutex<BTreeMap<PartitionKey, (Duration, String)>>,
    pub(crate) deletions: Mutex<Deletions>,
    pub(crate) indexing: Indexing,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) wal: Wal,
    pub(crate) workers: Arc<dyn Workers>,
    pub(crate) config: StoreConfig,
    /// Starts as [`StoreConfig::compaction_bytes_per_second`].
    pub(crate) compaction_rate: AtomicU64,
    pub(crate) metrics: StoreMetrics,
    /// The task queue and the worker of the housekeeper. Empty until the recovery is complete.
    pub(crate) tasks: OnceLock<(mpsc::Sender<Task>, Arc<dyn WorkerHandle>)>,
    pub(crate) compactor: OnceLock<StoppableWorker>,
    /// Whether a checkpoint was requested and has not started yet.
    pub(crate) checkpoint_requested: AtomicBool,
    /// The same for [`Task::CheckpointIfDue`].
    pub(crate) checkpoint_proposed: AtomicBool,
    /// Set by each read far from the end of a log, and reset by the housekeeper.
    pub(crate) has_lagging_reader: AtomicBool,
    /// The directories of removed partitions. Each one stays until a checkpoint includes the
    /// removal.
    pub(crate) removed: Mutex<Vec<RemovedDir>>,
    /// The removals that no checkpoint includes, also those of partitions without a directory.
    pub(crate) recent_removals: Mutex<BTreeMap<PartitionKey, Lsn>>,
    /// Topic directories that may be empty because a partition directory was deleted from them.
    pub(crate) left_topics: Mutex<BTreeSet<PathBuf>>,
    /// Held during a checkpoint. Two concurrent checkpoints could write their states in the wrong
    /// order.
    pub(crate) checkpointing: Mutex<()>,
}

impl Context {
    /// Requests a checkpoint if enough data waits for one, or if the write-ahead log runs out of
    /// space.
    pub(crate) fn checkpoint_if_due(&self) {
        if !self.checkpoint_proposed.swap(true, Ordering::AcqRel) {
            self.enqueue(Task::CheckpointIfDue);
        }
    }

    /// Returns whether a checkpoint that frees `bytes` bytes is worth its cost.
    pub(crate) fn reaches_checkpoint_threshold(&self, bytes: u64) -> bool {
        bytes >= self.config.checkpoint_bytes
    }

    /// Requests a checkpoint that need not begin at once. See
    /// [`Store::share_checkpoint`](crate::Store::share_checkpoint).
    pub(crate) fn share_checkpoint(&self, done: Completion) {
        self.enqueue(Task::SharedCheckpoint(done));
    }

    /// Requests a checkpoint without delay, because space depends on it.
    pub(crate) fn request_checkpoint(&self) {
        if !self.checkpoint_requested.swap(true, Ordering::AcqRel) {
            self.enqueue(Task::Checkpoint);
        }
    }

    /// Queues an appended range for its later release from the page cache.
    pub(crate) fn queue_release(&self, file: &Arc<dyn DiskFile>, appended: &Range<u64>) {
        if let Some((position, len)) = completed_units(appended, CACHED_RANGE_BYTES) {
            self.enqueue(Task::Cached((Arc::downgrade(file), position, len)));
        }
    }

    /// Queues an uploaded range for its release from the page cache, unless it is a recent one.
    pub(crate) fn release_uploaded(&self, file: &Arc<dyn DiskFile>, uploaded: &Range<u64>) {
        if let Some((position, len)) = completed_units(uploaded, CACHED_RANGE_BYTES) {
            self.enqueue(Task::Uploaded((Arc::downgrade(file), position, len)));
        }
    }

    /// Counts a piece of a replica's catch-up on this disk.
    pub(crate) fn note_catch_up(&self) {
        self.disk.note_catch_up();
        self.wal.note_catch_up();
    }

    /// Counts a read of a file, `lag_bytes` before the end of its log.
    pub(crate) fn note_read(&self, lag_bytes: u64) {
        if lag_bytes > CACHED_RANGE_BYTES {
            self.has_lagging_reader.store(true, Ordering::Relaxed);
        }
    }

    /// Records the damage of a partition in a file, so that it is known after a restart.
    pub(crate) fn mark_damaged(&self, key: PartitionKey) {
        self.enqueue(Task::MarkDamaged(key));
    }

    /// Deletes the files of a removed partition in the background.
    pub(crate) fn empty_dir(&self, removed: RemovedDir) {
        self.enqueue(Task::EmptyDir(removed));
    }

    /// Removes files, if they exist. If this fails, the next start removes them.
    pub(crate) fn remove_files_now(&self, paths: &[PathBuf]) {
        for path in paths.iter().filter(|path| self.disk.exists(path)) {
            if let Err(error) = self.disk.discard_file(path) {
                tracing::warn!(path = %path.display(), %error, "could not remove a file that is no longer needed");
            }
        }
    }

    pub(crate) fn remove_dir_now(&self, dir: &Path) {
        if let Err(error) = self.disk.remove_dir_all(dir) {
            tracing::warn!(path = %dir.display(), %error, "could not remove a directory that is no longer needed");
        }
    }

    fn enqueue(&self, task: Task) {
        if let Some((tasks, housekeeper)) = self.tasks.get() {
            // After the housekeeper has stopped, the next start does the remaining work.
            let _ = tasks.send(task);
            housekeeper.wake();
        }
    }

    pub(crate) fn wake_compactor(&self) {
        if let Some(compactor) = self.compactor.get() {
            compactor.wake();
        }
    }

    /// Stops the compactor and the indexer, and the housekeeper after it has finished its queue.
    pub(crate) fn stop_workers(&self) {
        let workers = [&self.compactor, &self.indexing.worker];
        for worker in workers.into_iter().filter_map(OnceLock::get) {
            worker.stop();
        }
        self.enqueue(Task::Stop);
        if let Some((_, housekeeper)) = self.tasks.get() {
            housekeeper.join();
        }
    }

    /// Waits until all submitted records of the write-ahead log are durable, and their batches are
    /// written to the segments.
    pub(crate) fn flush(&self) -> Result<(), StorageFailure> {
        self.wal.write_segments()?;
        let (sender, flushed) = mpsc::sync_channel(1);
        let done = move |result| {
            let _ = sender.send(result);
        };
        self.wal.submit(Vec::new(), Box::new(done))?;
        self.wait_flushed(&flushed)
    }

    /// Waits until a completion of the write-ahead log sends its result to `flushed`.
    pub(crate) fn wait_flushed(
        &self,
        flushed: &mpsc::Receiver<Result<(), StorageFailure>>,
    ) -> Result<(), StorageFailure> {
        let mut result = None;
        self.workers.before_blocking(&mut || {
            result = result.take().or_else(|| flushed.try_recv().ok());
            result.is_some()
        });
        // The writer calls every completion, even when it stops.
        result.unwrap_or_else(|| flushed.recv().unwrap_or_else(|_| Err(stopped_failure())))
    }
}
