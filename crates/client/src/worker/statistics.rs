//! The counters of a worker.

use std::sync::Arc;

use parking_lot::Mutex;

use super::work::Failure;
use crate::PartitionProgress;

/// The counters of a [`Worker`](crate::Worker) since it was started, and its progress.
///
/// Transactions and partitions are those of a `transform`. A worker of a queue has none:
/// [`Queue::describe`](crate::Queue::describe) returns its backlog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerStatistics {
    /// The attempts that have processed their record. One that is processed again counts again.
    pub successes: u64,
    /// The attempts for a record that have failed transiently, panicked or timed out.
    pub transient_failures: u64,
    /// The attempts for a record that have failed permanently.
    pub permanent_failures: u64,
    /// The transactions that have committed.
    pub committed_transactions: u64,
    /// The transactions that were aborted, or whose outcome the worker did not learn.
    pub failed_transactions: u64,
    /// The number of keys in the committed state of the restored partitions.
    pub state_keys: u64,
    /// The number of partitions that wait for their state.
    pub restoring_partitions: u64,
    /// The records that the worker has read to restore state.
    pub restored_records: u64,
    /// The position and the lag in each assigned partition.
    pub partitions: Vec<PartitionProgress>,
}

/// The figures that the tasks of a worker share with its handles.
#[derive(Clone, Debug, Default)]
pub(super) struct Counters(Arc<Mutex<WorkerStatistics>>);

impl Counters {
    pub(super) fn get(&self) -> WorkerStatistics {
        self.0.lock().clone()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut WorkerStatistics)) {
        change(&mut self.0.lock());
    }

    pub(super) fn count_attempt<T>(&self, outcome: &Result<T, Failure>) {
        self.update(|it| match outcome {
            Ok(_) => it.successes += 1,
            Err(Failure::Transient(_)) => it.transient_failures += 1,
            Err(Failure::Permanent(_)) => it.permanent_failures += 1,
        });
    }
}
