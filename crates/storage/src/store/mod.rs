//! A data directory: the partitions of a node and their write-ahead log.

mod ballast;
mod cache;
mod cached_ranges;
mod checkpoint;
mod compactor;
mod directories;
mod eraser;
mod file_jobs;
mod format;
mod housekeeper;
mod indexer;
mod lifecycle;
mod notes;
mod open;
mod patch;
mod peers;
mod progress;
mod revisions;
mod scrub;
mod set_aside;
mod shared_checkpoints;
mod stored_states;
mod stores;

use std::{collections::HashMap, sync::Arc};

use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use quipu_model::{NodeId, PartitionKey};

use crate::{
    Completion, LatencyCounts, PartitionLog,
    context::Context,
    error::{OpenError, StorageFailure},
};

pub(crate) use self::{
    format::{CHANGES_FILE, RAFT_STATE_FILE, read_format, read_raft_state, read_raft_state_at},
    open::LOCK_FILE,
    peers::read as read_peers,
    revisions::{REVISIONS_FILE, read as read_revisions},
};
pub use self::{
    open::{RecoveryReport, UnrecoveredStore},
    progress::RecoveryProgress,
    revisions::{Revision, Revisions},
    stores::Stores,
};

/// An open data directory.
///
/// Dropping it without [`Store::close`] has the same effect as a crash: no acknowledged data is
/// lost. Do not drop the store in a completion callback, because the drop waits for the thread that
/// runs the callback.
#[derive(Debug)]
pub struct Store {
    context: Arc<Context>,
    partitions: Partitions,
    stored: Stored,
    file_jobs: file_jobs::FileJobs,
    /// Held while a partition is created or removed.
    lifecycle: Mutex<()>,
    peers: peers::Peers,
    revisions: revisions::OwnRevisions,
    directory_id: [u8; 16],
    /// The lock of the data directory, until the store is closed or dropped.
    lock: Mutex<Option<Box<dyn std::fmt::Debug + Send + Sync>>>,
}

type Partitions = Arc<RwLock<HashMap<PartitionKey, Arc<PartitionLog>>>>;
type Stored = Arc<Mutex<stored_states::StoredStates>>;

impl Store {
    /// Returns the random id that the directory received when it was created.
    pub fn directory_id(&self) -> [u8; 16] {
        self.directory_id
    }

    /// Returns the directory id with which another node was first registered. If the node is new,
    /// registers `directory_id` durably and returns it. Blocks.
    ///
    /// # Errors
    /// Returns an error if the stored ids cannot be read or written.
    pub fn register_peer(
        &self,
        node: NodeId,
        directory_id: [u8; 16],
    ) -> Result<[u8; 16], OpenError> {
        self.peers.register(&*self.context.disk, node, directory_id)
    }

    /// Reverses [`register_peer`](Self::register_peer), durably. Blocks.
    ///
    /// # Errors
    /// Returns an error if the stored ids cannot be read or written.
    pub fn forget_peer(&self, node: NodeId) -> Result<(), OpenError> {
        self.peers.forget(&*self.context.disk, node)
    }

    /// Checks that a peer's directory includes the last revision stored for that peer, and durably
    /// stores the peer's current revision. If the directory is an older copy, returns the stored
    /// revision that it lacks. Blocks.
    ///
    /// # Errors
    /// Returns an error if the stored revisions cannot be read or written.
    pub fn check_peer_revisions(
        &self,
        node: NodeId,
        directory_id: [u8; 16],
        revisions: &Revisions,
    ) -> Result<Option<Revision>, OpenError> {
        let disk = &*self.context.disk;
        self.peers
            .check_revisions(disk, node, directory_id, revisions)
    }

    /// Starts a new revision of the directory. Other nodes use revisions to recognize older copies
    /// of the directory. A node does this before it communicates with others. On a full disk, the
    /// directory stays in its last revision. Blocks.
    ///
    /// # Errors
    /// Returns [`OpenError::OlderCopy`] if the directory was marked as an older copy, or an error
    /// if the disk fails.
    pub fn begin_revision(&self) -> Result<(), OpenError> {
        self.revisions.advance(&*self.context.disk)
    }

    /// Returns the revisions of the directory. `None` before the first
    /// [`begin_revision`](Self::begin_revision).
    pub fn revisions(&self) -> Option<Arc<Revisions>> {
        self.revisions.current()
    }

    /// Marks the directory as an older copy of itself. No node can use it any more. Blocks.
    ///
    /// # Errors
    /// Returns an error if the mark cannot be written.
    pub fn mark_as_older_copy(&self) -> Result<(), OpenError> {
        self.revisions.mark_as_older_copy(&*self.context.disk)
    }

    /// Returns the log of a partition, or `None` if the store does not contain the partition.
    pub fn partition(&self, key: PartitionKey) -> Option<Arc<PartitionLog>> {
        self.partitions.read().get(&key).cloned()
    }

    /// Returns whether blocking operations have to run on the calling thread. See
    /// [`crate::io::Workers`].
    pub fn is_single_threaded(&self) -> bool {
        self.context.workers.is_single_threaded()
    }

    /// Runs blocking work on the calling thread. See [`Self::is_single_threaded`].
    pub fn run_inline<T>(&self, work: impl FnOnce() -> T) -> T {
        let (mut work, mut result) = (Some(work), None);
        let workers = &self.context.workers;
        workers.run_inline(&mut || result = work.take().map(|work| work()));
        result.unwrap_or_else(|| unreachable!("the workers have not run the work once"))
    }

    /// Runs `job` on a thread of this store's disk, after earlier jobs. It is meant for
    /// [`PartitionLog::reserve`] and [`PartitionLog::append`], after their variants that do not
    /// block have declined. If the store has stopped, `job` is dropped.
    pub fn run_file_job(&self, job: Box<dyn FnOnce() + Send>) {
        self.file_jobs.add(job);
    }

    /// Returns the keys of all partitions, in no particular order.
    pub fn partitions(&self) -> Vec<PartitionKey> {
        self.partitions.read().keys().copied().collect()
    }

    /// Makes all segments durable, and allows the write-ahead log to discard its entries. Blocks.
    ///
    /// # Errors
    /// Returns an error if the store has failed.
    pub fn checkpoint(&self) -> Result<(), StorageFailure> {
        checkpoint::run(
            &self.context,
            &self.partitions,
            &self.stored,
            checkpoint::Layout::Split,
        )
    }

    /// Calls `done` after a checkpoint that begins after this call. All callers share these
    /// checkpoints, at most one a second. If the store stops first, `done` is dropped.
    pub fn share_checkpoint(&self, done: Completion) {
        self.context.share_checkpoint(done);
    }

    /// Runs a checkpoint, stops the threads, and unlocks the data directory. The store accepts no
    /// more writes. Blocks.
    ///
    /// # Errors
    /// Returns an error if the store has failed.
    pub fn close(&self) -> Result<(), StorageFailure> {
        self.file_jobs.stop();
        self.context.stop_workers();
        let checkpointed = checkpoint::run(
            &self.context,
            &self.partitions,
            &self.stored,
            checkpoint::Layout::Whole,
        );
        self.stop_logs();
        let closed = self.context.wal.close();
        // Remaining handles cannot write any more, so another process can use the directory.
        drop(self.lock.lock().take());
        checkpointed.and(closed)
    }

    fn stop_logs(&self) {
        self.partitions.read().values().for_each(|log| log.stop());
    }

    /// Returns whether the disk has space for more than the next few batches: for another file of
    /// the write-ahead log, and the same amount for segments. Blocks.
    pub fn has_free_space(&self) -> bool {
        let free = self.context.disk.free_bytes();
        free.is_ok_and(|free| free >= 2 * self.context.config.wal_file_bytes)
    }

    /// Returns the first failed write or sync. After a failure, the node must stop.
    pub fn failure(&self) -> Option<StorageFailure> {
        self.context.wal.failure()
    }

    /// Adds a function that is called when the store fails. It runs on the thread that detects the
    /// failure.
    pub fn on_failure(&self, f: Box<dyn FnOnce(StorageFailure) + Send>) {
        self.context.wal.on_failure(f);
    }

    /// Returns the durations of all flushes of the write-ahead log.
    pub fn sync_latencies(&self) -> LatencyCounts {
        self.context.wal.flush_latencies()
    }

    /// Registers the store's metrics.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.context.wal.register(registry);
        self.context.metrics.register(registry);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.file_jobs.stop();
        self.context.stop_workers();
        // Release the lock last, so that remaining handles cannot write into a directory that
        // another process has opened.
        self.stop_logs();
        self.context.wal.abandon();
    }
}
