//! Ends the use of a partition on this node.

use std::sync::Arc;

use quipu_model::{LogId, Offset};

use super::PartitionLog;
use crate::{
    error::StorageFailure,
    wal::{Completion, RecordKind, stopped_failure},
};

impl PartitionLog {
    /// Removes the partition from this node. Later writes fail, and no checkpoint includes it.
    /// `done` is called once the removal is durable. Waits for a running step of a compaction or
    /// of the indexer, and for a file that grows, so that none writes to the directory of a later
    /// replica.
    pub(crate) fn remove(&self, done: Completion) -> Result<(), StorageFailure> {
        let _between_steps = self.compacting.lock();
        let _key_files = self.key_files.lock();
        let _files = self.files.lock();
        let mut inner = self.inner.lock();
        let record = self.record(
            RecordKind::Removed,
            LogId::default(),
            Offset::ZERO,
            Default::default(),
        );
        inner.lsn = self.context.wal.submit(vec![record], done)?.last;
        let gone = std::io::Error::other("the partition was removed from this node");
        inner.stop_reason = Some(StorageFailure {
            operation: "append",
            path: inner.core.dir.clone(),
            error: Arc::new(gone),
        });
        inner.removed = true;
        Ok(())
    }

    /// Called when the store closes. Writes through remaining handles fail from now on.
    pub(crate) fn stop(&self) {
        let _key_files = self.key_files.lock();
        let _files = self.files.lock();
        self.inner
            .lock()
            .stop_reason
            .get_or_insert_with(stopped_failure);
    }
}
