//! The requests to the workers of a store.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use quipu_model::PartitionKey;

use crate::{
    context::RemovedDir,
    io::WorkerHandle,
    wal::{Completion, WrittenRange},
};

/// A background task.
pub(crate) enum Task {
    Checkpoint,
    /// A checkpoint, unless an earlier one has relieved the write-ahead log meanwhile.
    CheckpointIfDue,
    SharedCheckpoint(Completion),
    Cached(WrittenRange),
    Uploaded(WrittenRange),
    EmptyDir(RemovedDir),
    MarkDamaged(PartitionKey),
    Stop,
}

/// The handle of a running worker, which can stop it.
#[derive(Debug)]
pub(crate) struct StoppableWorker {
    pub(crate) worker: Arc<dyn WorkerHandle>,
    pub(crate) is_stopped: Arc<AtomicBool>,
}

impl StoppableWorker {
    pub(crate) fn wake(&self) {
        self.worker.wake();
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.worker.wake();
        self.worker.join();
    }
}
